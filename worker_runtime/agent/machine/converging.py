"""Reconciles one slot with the desired state (`Directive`). Pure.

The slot records what has been done, so `converge` is idempotent and can be called after every event.
"""

from dataclasses import dataclass

from ....protocol.messages.agent_rank import CancelSaves, Enter, Finish, HoldSteps, Interrupt, StopAt
from ....protocol.messages.controller_agent import Directive, Phase, Report, Seat, Stage
from ....protocol.settings import Settings
from .actions import Action, Say
from .slot import LocalSlot


@dataclass(slots=True)
class JobTerms:
    """The fields that are the same in every `Enter` message of this agent."""

    job: str
    settings: Settings
    node: str = ""
    keys: str = ""


def converge(local: LocalSlot, order: Directive, terms: JobTerms) -> list[Action]:
    """Return the actions that move the live process in `local` toward the desired state `order`."""
    actions: list[Action] = []
    for kill in order.kill:
        if kill.slot == local.slot and kill.generation == local.generation:
            actions += local.kill(kill.why, hangs=not kill.planned, tells=not kill.planned)
    if order.phase is Phase.END:
        return [*actions, *_finish(local, order)]
    if _is_through(local, order):
        return [*actions, *_let_through(local, order)]
    match order.phase:
        case Phase.RUN:
            actions += _leave_round(
                local, order.round - 1, "the round is over and this process has no rank in the next one"
            )
            actions += _take_seat(local, order, terms)
            actions += _stop_round(local, order)
            actions += _give_up_saves(local, order)
        case Phase.ABORT:
            actions += _leave_round(local, order.round, order.cause)
            actions += _skip_round(local, order.round)
        case Phase.RELEASE:
            actions += _leave_round(local, order.round - 1, "the job's round is complete")
        case Phase.HOLD:
            pass
    return actions


def _is_through(local: LocalSlot, order: Directive) -> bool:
    """Whether the process may leave its resilient function because the job has completed that function."""
    if local.state.functions >= order.completed:
        return False
    if local.stage is Stage.RETURNED:
        return order.phase is Phase.RELEASE and local.state.round == order.round
    return local.stage is Stage.GATE and local.entering is None


def _let_through(local: LocalSlot, order: Directive) -> list[Action]:
    local.look_at = None
    local.change(stage=Stage.OUTSIDE, functions=local.state.functions + 1)
    return [Say(local.slot, local.generation, Finish(0, "complete", order.exits)), Report((local.state,))]


def _leave_round(local: LocalSlot, last: int, cause: str) -> list[Action]:
    """Interrupt a process that is in round `last` or an earlier one, or about to enter it."""
    current = local.entering
    if current is None and local.stage in (Stage.RUNNING, Stage.RETURNED):
        current = local.state.round
    if current is None or current > last or local.interrupted >= current:
        return []
    local.interrupted = current
    return [Say(local.slot, local.generation, Interrupt(current, cause))]


def _skip_round(local: LocalSlot, round: int) -> list[Action]:
    """Report that an idle process is past a round that ended without it. The controller waits for this report."""
    if local.stage is not Stage.GATE or local.entering is not None or local.state.round >= round:
        return []
    local.change(round=round)
    return [Report((local.state,))]


def _take_seat(local: LocalSlot, order: Directive, terms: JobTerms) -> list[Action]:
    seat = seat_of(local, order)
    if seat is None or local.stage is not Stage.GATE or local.entering is not None or local.state.round >= order.round:
        return []
    local.entering = order.round
    return [Say(local.slot, local.generation, enter_message(local, seat, order, terms))]


def _stop_round(local: LocalSlot, order: Directive) -> list[Action]:
    """An orderly stop: have the rank hold and report its last step, then send it the step after which to leave."""
    if not _runs(local, order):
        return []
    actions: list[Action] = []
    if order.hold and local.held != (hold := HoldSteps(order.round, not order.ends)):
        local.held = hold
        actions.append(Say(local.slot, local.generation, hold))
    if order.stop_step >= 0 and local.stop_at != (stop := StopAt(order.round, order.stop_step, order.stop_repeats)):
        local.stop_at = stop
        actions.append(Say(local.slot, local.generation, stop))
    return actions


def _give_up_saves(local: LocalSlot, order: Directive) -> list[Action]:
    if order.cancelled == local.cancelled or not _runs(local, order):
        return []
    news = tuple(save for save in order.cancelled if save not in local.cancelled)
    local.cancelled = order.cancelled
    return [Say(local.slot, local.generation, CancelSaves(news))] if news else []


def _runs(local: LocalSlot, order: Directive) -> bool:
    return local.stage in (Stage.RUNNING, Stage.RETURNED) and local.state.round == order.round


def seat_of(local: LocalSlot, order: Directive) -> Seat | None:
    return next((s for s in order.seats if s.slot == local.slot and s.generation == local.generation), None)


def enter_message(local: LocalSlot, seat: Seat, order: Directive, terms: JobTerms) -> Enter:
    return Enter(
        round=order.round,
        rank=seat.rank,
        world_size=order.world_size,
        local_rank=local.state.index,
        local_world_size=order.local_world_size,
        master_addr=order.master_addr,
        master_port=order.master_port,
        job=terms.job,
        epoch=order.epoch,
        resume=order.resume,
        settings=terms.settings,
        node=terms.node,
        keys=terms.keys,
        function=order.completed,
        doubted=order.doubted,
        chaos=tuple(fault for fault in order.chaos if fault.rank_in(order.world_size) == seat.rank),
        faults=order.faults,
        group_rank=order.group_rank,
        group_world_size=order.group_world_size or 1,
    )


def _finish(local: LocalSlot, order: Directive) -> list[Action]:
    if local.finish_told or not local.state.pid:
        return []  # a process that is still being spawned is notified later
    local.finish_told = True
    local.look_at = None
    return [Say(local.slot, local.generation, Finish(order.code, order.cause))]
