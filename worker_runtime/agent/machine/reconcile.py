"""Reconciles one slot with the desired state (`Directive`). Pure.

The slot records what has been done, so `reconcile_slot` is idempotent and can be called after every event.
"""

from dataclasses import dataclass

import msgspec

from ....protocol.messages.agent_rank import (
    CancelSaves,
    Enter,
    Finish,
    HoldSteps,
    Interrupt,
    SaveVerdict,
    SpillSaves,
    StopAt,
    TrainOn,
)
from ....protocol.messages.controller_agent import Directive, Phase, Report, SlotAssignment, Stage
from ....protocol.reports.rescue import RescueOrder
from ....protocol.settings import Settings
from .actions import Action, LocateRank, SendToRank
from .slot import LocalSlot


@dataclass(slots=True)
class JobTerms:
    """The fields that are the same in every `Enter` message of this agent."""

    job: str
    settings: Settings
    node: str = ""
    keys: str = ""


def reconcile_slot(local: LocalSlot, directive: Directive, terms: JobTerms) -> list[Action]:
    """Return the actions that move the live process in `local` toward the desired state `directive`."""
    actions: list[Action] = []
    for kill in directive.kill:
        if kill.slot == local.slot and kill.generation == local.generation:
            actions += local.kill(kill.why, hangs=not kill.planned, logs=not kill.planned)
    actions += _pass_on_orders(local, directive)  # first, because an order may name the directory for a rescue
    if local.state.rescue is not None:
        actions += _answer_offer(local, local.state.rescue.round, directive)
    if directive.phase is Phase.END:
        return [*actions, *_finish(local, directive)]
    if _may_leave_function(local, directive):
        return [*actions, *_release(local, directive)]
    match directive.phase:
        case Phase.RUN:
            actions += _leave_round(
                local, directive.round - 1, "the round is over and this process has no rank in the next one"
            )
            actions += _enter_round(local, directive, terms)
            actions += _stop_round(local, directive)
            actions += _cancel_checkpoints(local, directive)
            actions += _spill_checkpoints(local, directive)
            actions += _answer_repeated_save(local, directive)
        case Phase.ABORT:
            actions += _leave_round(local, directive.round, directive.cause)
            actions += _skip_round(local, directive.round)
        case Phase.RELEASE:
            actions += _leave_round(local, directive.round - 1, "the job's round is complete")
        case Phase.HOLD:
            pass
    return actions


def position_actions(local: LocalSlot, directive: Directive) -> list[Action]:
    """Return the actions for the controller's unanswered requests for a rank's position and stacks in a hung round."""
    position = local.state.position
    if directive.locate and local.stage is Stage.RUNNING and local.state.round == directive.round > local.located:
        local.located = directive.round
        return [LocateRank(local.slot, local.generation, directive.round)]
    if local.slot in directive.show and position is not None and not position.stacks and local.stacks:
        local.change(position=msgspec.structs.replace(position, stacks=local.stacks))
        return [Report((local.state,))]
    return []


def _answer_offer(local: LocalSlot, round: int, directive: Directive) -> list[Action]:
    """Send the controller's order to a rank that has offered a rescue, or decline if the job is past its round."""
    is_current = directive.round == round and directive.phase in (Phase.RUN, Phase.ABORT)
    order = directive.rescue if is_current else RescueOrder(round)
    if order is None or local.rescued >= round:
        return []
    local.rescued = round
    return [SendToRank(local.slot, local.generation, order)]


def _may_leave_function(local: LocalSlot, directive: Directive) -> bool:
    """Whether the process may leave its resilient function because the job has completed that function."""
    if local.state.functions >= directive.completed:
        return False
    if local.stage is Stage.RETURNED:
        return directive.phase is Phase.RELEASE and local.state.round == directive.round
    return local.stage is Stage.GATE and local.entering is None


def _release(local: LocalSlot, directive: Directive) -> list[Action]:
    local.check_at = None
    local.change(stage=Stage.OUTSIDE, functions=local.state.functions + 1)
    return [SendToRank(local.slot, local.generation, Finish(0, "complete", directive.exits)), Report((local.state,))]


def _leave_round(local: LocalSlot, last: int, cause: str) -> list[Action]:
    """Interrupt a process that is in round `last` or an earlier one, or about to enter it."""
    current = local.entering
    if current is None and local.stage in (Stage.RUNNING, Stage.RETURNED):
        current = local.state.round
    if current is None or current > last or local.interrupted >= current:
        return []
    local.interrupted = current
    return [SendToRank(local.slot, local.generation, Interrupt(current, cause))]


def _skip_round(local: LocalSlot, round: int) -> list[Action]:
    """Report that an idle process is past a round that ended without it. The controller waits for this report."""
    if local.stage is not Stage.GATE or local.entering is not None or local.state.round >= round:
        return []
    local.change(round=round)
    return [Report((local.state,))]


def _enter_round(local: LocalSlot, directive: Directive, terms: JobTerms) -> list[Action]:
    seat = assignment_of(local, directive)
    if (
        seat is None
        or local.stage is not Stage.GATE
        or local.entering is not None
        or local.state.round >= directive.round
    ):
        return []
    local.entering = directive.round
    return [SendToRank(local.slot, local.generation, enter_message(local, seat, directive, terms))]


def _stop_round(local: LocalSlot, directive: Directive) -> list[Action]:
    """An orderly stop: have the rank hold and report its last step, then send it the step after which to leave."""
    if not _runs(local, directive):
        return []
    actions: list[Action] = []
    if directive.called_off and local.train_on != (train_on := TrainOn(directive.round, directive.called_off)):
        local.train_on, local.held, local.stop_at = train_on, None, None
        actions.append(SendToRank(local.slot, local.generation, train_on))
    if directive.hold and local.held != (
        hold := HoldSteps(directive.round, not directive.ends, directive.tentative, directive.needed_bytes)
    ):
        local.held = hold
        actions.append(SendToRank(local.slot, local.generation, hold))
    if directive.stop_step >= 0 and local.stop_at != (
        stop := StopAt(
            directive.round, directive.stop_step, directive.stop_repeats, directive.tentative, directive.own_handlers
        )
    ):
        local.stop_at = stop
        actions.append(SendToRank(local.slot, local.generation, stop))
    return actions


def _cancel_checkpoints(local: LocalSlot, directive: Directive) -> list[Action]:
    if directive.cancelled == local.cancelled or not _runs(local, directive):
        return []
    added = tuple(save for save in directive.cancelled if save not in local.cancelled)
    local.cancelled = directive.cancelled
    return [SendToRank(local.slot, local.generation, CancelSaves(added))] if added else []


def _spill_checkpoints(local: LocalSlot, directive: Directive) -> list[Action]:
    if not directive.spills or not _runs(local, directive):
        return []
    sent, local.spills = local.spills, SpillSaves(directive.round, directive.spills)
    return [] if sent == local.spills else [SendToRank(local.slot, local.generation, local.spills)]


def _pass_on_orders(local: LocalSlot, directive: Directive) -> list[Action]:
    if directive.orders is None or directive.orders == local.orders or not _runs(local, directive):
        return []
    local.orders = directive.orders
    return [SendToRank(local.slot, local.generation, directive.orders)]


def _answer_repeated_save(local: LocalSlot, directive: Directive) -> list[Action]:
    if directive.save_verdict is None or not _runs(local, directive):
        return []
    sent, local.verdict = local.verdict, SaveVerdict(directive.round, *directive.save_verdict)
    return [] if sent == local.verdict else [SendToRank(local.slot, local.generation, local.verdict)]


def _runs(local: LocalSlot, directive: Directive) -> bool:
    return local.stage in (Stage.RUNNING, Stage.RETURNED) and local.state.round == directive.round


def assignment_of(local: LocalSlot, directive: Directive) -> SlotAssignment | None:
    return next((s for s in directive.seats if s.slot == local.slot and s.generation == local.generation), None)


def enter_message(local: LocalSlot, seat: SlotAssignment, directive: Directive, terms: JobTerms) -> Enter:
    return Enter(
        round=directive.round,
        rank=seat.rank,
        world_size=directive.world_size,
        local_rank=local.state.index,
        local_world_size=directive.local_world_size,
        master_addr=directive.master_addr,
        master_port=directive.master_port,
        job=terms.job,
        epoch=directive.epoch,
        first_round=directive.first_round,
        first_epoch=directive.first_epoch,
        resume=directive.resume,
        settings=terms.settings,
        node=terms.node,
        keys=terms.keys,
        function=directive.completed,
        doubted=directive.doubted,
        chaos=tuple(fault for fault in directive.chaos if fault.rank_in(directive.world_size) == seat.rank),
        faults=directive.faults,
        group_rank=directive.group_rank,
        group_world_size=directive.group_world_size or 1,
    )


def _finish(local: LocalSlot, directive: Directive) -> list[Action]:
    if local.finish_sent or not local.state.pid:
        return []  # a process that is still being spawned is notified later
    local.finish_sent = True
    local.check_at = None
    return [SendToRank(local.slot, local.generation, Finish(directive.code, directive.cause))]
