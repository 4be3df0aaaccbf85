"""Reconciles one slot with the desired state (`Directive`). Pure.

The slot records what has been done, so `reconcile_slot` is idempotent and can be called after every event.
"""

from dataclasses import dataclass

from msgspec.structs import replace

from ....protocol.messages.agent_rank import (
    CancelSaves,
    Enter,
    Finish,
    HoldSteps,
    Interrupt,
    LocalTierCondition,
    SaveReply,
    StopAt,
    ToRank,
    TrainOn,
)
from ....protocol.messages.controller_agent import Directive, Phase, Report, SlotAssignment, SlotPhase
from ....protocol.names import RESERVE
from ....protocol.reports.rescue import AskRescuable, RescueOffer, RescueOrder
from ....protocol.reports.spares import SpareMode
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
    assert local.alive, "a dead process gets no orders: `SlotTable` replaces it"
    actions: list[Action] = []
    # A directive may be older than the slot's process, and its kill must not hit the replacement of its target.
    for kill in directive.kill:
        if kill.slot == local.slot and kill.generation == local.generation:
            actions += local.kill(kill.why, hangs=not kill.planned, logs=not kill.planned, timeout=kill.timeout)
    # An operator's orders come first, because they may name the directory for a rescue.
    if directive.orders is not None and _is_in_round_of(local, directive):
        actions += _send_if_new(local, directive.orders)
    if local.state.rescue is not None:
        actions += _answer_offer(local, local.state.rescue, directive)
    if directive.phase is Phase.END:
        return [*actions, *_finish(local, directive)]
    if may_leave_function(local, directive):
        return [*actions, *_release(local, directive)]
    match directive.phase:
        case Phase.RUN:
            cause = "the round is over and this process has no rank in the next one"
            actions += _leave_round(local, directive.round - 1, cause)
            actions += _enter_round(local, directive, terms)
            actions += _notify_spare(local, directive, terms)
            actions += _steer_round(local, directive)
        case Phase.ABORT:
            actions += _leave_round(local, directive.round, directive.cause)
            actions += skip_round(local, directive.round)
        case Phase.RELEASE:
            actions += _leave_round(local, directive.round - 1, "the job's round is complete")
        case Phase.HOLD:
            pass
    return actions


def note_role(local: LocalSlot, directive: Directive) -> None:
    """Record whether the slot's process is a hot spare. Between two rounds, it keeps its role."""
    if directive.phase is Phase.RUN:
        local.is_spare = all(assignment.slot != local.slot for assignment in directive.assignments)
    elif directive.phase is Phase.RELEASE and local.is_at_barrier and local.state.functions < directive.completed:
        local.is_spare = True


def has_read_others_rank(local: LocalSlot, directive: Directive) -> bool:
    """Whether the script of a hot spare would act as another process, because it has read the RANK of that one."""
    return local.state.fixed_rank is not None and local.poses_as_rank(directive.world_size)


def position_actions(local: LocalSlot, directive: Directive) -> list[Action]:
    """Return the actions for the controller's unanswered requests for a rank's position and stacks in a hung round."""
    is_running = local.phase is SlotPhase.RUNNING and local.state.round == directive.round
    if directive.locate and is_running and local.located < directive.round:
        local.located = directive.round
        return [LocateRank(local.slot, local.generation, directive.round)]
    position = local.state.position
    # Stacks are large, so the agent keeps them until the controller asks for those of this rank.
    if local.slot in directive.show and position is not None and not position.stacks and local.stacks:
        return local.report_change(position=replace(position, stacks=local.stacks))
    return []


def _answer_offer(local: LocalSlot, offer: RescueOffer, directive: Directive) -> list[Action]:
    """Send the controller's order to a rank that has offered a rescue, or decline if the job is past its round."""
    if directive.round == offer.round and directive.phase in (Phase.RUN, Phase.ABORT):
        order = directive.rescue
    else:
        order = RescueOrder(offer.round, attempt=offer.attempt)
    # An order for an earlier attempt does not answer this offer, and each offer is answered once.
    if order is None or order.attempt < offer.attempt or local.rescued >= (offer.round, offer.attempt):
        return []
    local.rescued = (offer.round, offer.attempt)
    return [_send(local, order)]


def may_leave_function(local: LocalSlot, directive: Directive) -> bool:
    """Whether the process may leave its resilient function because the job has completed that function."""
    if local.state.functions >= directive.completed:
        return False
    # A return counts only in the round that has completed the function. An earlier round was aborted.
    if local.phase is SlotPhase.RETURNED:
        return directive.phase is Phase.RELEASE and local.state.round == directive.round
    if local.state.spare_mode is SpareMode.WAITS and directive.phase is Phase.RELEASE:
        return False  # the ranks may be running the end of the script
    # A hot spare, or a process that has started late, skips the function.
    return local.is_at_barrier


def _release(local: LocalSlot, directive: Directive) -> list[Action]:
    """Let the process return from its resilient function."""
    world = None
    for function, size, nodes in directive.last_worlds:
        if function <= local.state.functions:
            world = size, nodes
    is_latest = local.state.functions + 1 == directive.completed
    exits = directive.exits and (is_latest or directive.phase is Phase.RELEASE)
    order = Finish(0, "complete", exits, world, _take_rank_back(local, directive))
    local.check_at = None
    local.change(phase=SlotPhase.OUTSIDE, functions=local.state.functions + 1)
    return [_send(local, order), Report((local.state,))]


def _take_rank_back(local: LocalSlot, directive: Directive) -> int | None:
    """Return the new RANK of a hot spare that leaves its function; None if the process keeps its value."""
    if local.state.spare_mode is SpareMode.RETURNS_NONE or not local.poses_as_rank(directive.world_size):
        return None
    local.rank_variable = RESERVE
    return directive.world_size + local.state.index


def _leave_round(local: LocalSlot, last: int, cause: str) -> list[Action]:
    """Interrupt a process that is in round `last` or an earlier one, or about to enter it."""
    current = local.current_round
    if current is None or current > last or local.interrupted >= current:
        return []
    local.interrupted = current
    return [_send(local, Interrupt(current, cause))]


def skip_round(local: LocalSlot, round: int) -> list[Action]:
    """Report that an idle process is past a round that ended without it. The controller waits for this report."""
    if not local.is_at_barrier or local.state.round >= round:
        return []
    return local.report_change(round=round)


def _enter_round(local: LocalSlot, directive: Directive, terms: JobTerms) -> list[Action]:
    """Order a process at the restart barrier to enter the directive's round, if it has a rank assignment."""
    assignment = assignment_of(local, directive)
    # A process that is back from this round must not enter it again while the directive still says RUN.
    if assignment is None or not local.is_at_barrier or local.state.round >= directive.round:
        return []
    local.entering = directive.round
    local.rank_variable = assignment.rank
    local.sent.clear()
    return [_send(local, enter_message(local, assignment, directive, terms))]


def _notify_spare(local: LocalSlot, directive: Directive, terms: JobTerms) -> list[Action]:
    """Notify a new process that another has taken its rank, so that it prepares as a hot spare does."""
    is_waiting = local.expects_rank and local.is_at_barrier and not local.rounds
    if not is_waiting or assignment_of(local, directive) is not None:
        return []
    local.expects_rank = False
    assignment = SlotAssignment(local.slot, local.generation, RESERVE)
    return [_send(local, enter_message(local, assignment, directive, terms))]


def _steer_round(local: LocalSlot, directive: Directive) -> list[Action]:
    """Send a process in the directive's round the new orders about the round's stop and checkpoints."""
    if not _is_in_round_of(local, directive):
        return []
    round = directive.round
    actions: list[Action] = []
    if directive.called_off:
        actions += _send_if_new(local, TrainOn(round, directive.called_off))
        if actions:
            # Forget the stop that was called off, so that the next one is sent even if its messages are equal.
            local.sent.pop(HoldSteps, None)
            local.sent.pop(StopAt, None)

    # An orderly stop: the rank holds and reports its last step, and then gets the step after which to leave.
    if directive.hold:
        hold = HoldSteps(
            round, planned=not directive.ends, tentative=directive.tentative, needed_bytes=directive.needed_bytes
        )
        actions += _send_if_new(local, hold)
    if directive.stop_step >= 0:
        stop_at = StopAt(
            round,
            step=directive.stop_step,
            repeats=directive.stop_repeats,
            tentative=directive.tentative,
            own_handlers=directive.own_handlers,
        )
        actions += _send_if_new(local, stop_at)
    if directive.asks_rescuable:
        actions += _send_if_new(local, AskRescuable(round))

    if added := tuple(save for save in directive.cancelled if save not in local.cancelled):
        actions.append(_send(local, CancelSaves(added)))
    local.cancelled = directive.cancelled
    # A rank starts each round without spills, so an empty order is needed only to withdraw an earlier one.
    spills = LocalTierCondition(
        round,
        directive.spills,
        directive.is_local_failing,
        directive.replication_s,
        directive.is_local_off,
        directive.room_after,
    )
    if spills != LocalTierCondition(round, ()) or LocalTierCondition in local.sent:
        actions += _send_if_new(local, spills)
    if directive.save_reply is not None:
        actions += _send_if_new(local, SaveReply(round, *directive.save_reply))
    return actions


def _send_if_new(local: LocalSlot, order: ToRank) -> list[Action]:
    """Send `order`, unless it equals the latest order of its type that the process has got in this round."""
    if local.sent.get(type(order)) == order:
        return []
    local.sent[type(order)] = order
    return [_send(local, order)]


def _is_in_round_of(local: LocalSlot, directive: Directive) -> bool:
    return local.is_in_round and local.state.round == directive.round


def _send(local: LocalSlot, message: ToRank) -> SendToRank:
    return SendToRank(local.slot, local.generation, message)


def assignment_of(local: LocalSlot, directive: Directive) -> SlotAssignment | None:
    """Return the rank assignment that `directive` has for the slot's current process, if any."""
    for assignment in directive.assignments:
        if assignment.slot == local.slot and assignment.generation == local.generation:
            return assignment
    return None


def enter_message(local: LocalSlot, assignment: SlotAssignment, directive: Directive, terms: JobTerms) -> Enter:
    """Return the message that starts the directive's round in the slot's process."""
    return Enter(
        round=directive.round,
        rank=assignment.rank,
        world_size=directive.world_size,
        local_rank=local.state.index,
        local_world_size=directive.local_world_size,
        master_addr=directive.master_addr,
        master_port=directive.master_port,
        job=terms.job,
        attempt_id=directive.attempt_id,
        longest_setup_s=directive.longest_setup_s,
        other_options=directive.other_options,
        compares_rates=directive.compares_rates,
        is_elastic=directive.is_elastic,
        first_round=directive.first_round,
        first_attempt_id=directive.first_attempt_id,
        resume=directive.resume,
        settings=terms.settings,
        node=terms.node,
        keys=terms.keys,
        function=directive.completed,
        doubted=directive.doubted,
        skips=directive.skips,
        skip_ranges=directive.skip_ranges,
        rollback_base=directive.orders.rollback.base if directive.orders else None,
        chaos=tuple(fault for fault in directive.chaos if fault.rank_in(directive.world_size) == assignment.rank),
        given=directive.given,
        standby_history=directive.standby_history,
        parts_off=directive.parts_off,
        interval_is_off=directive.interval_is_off,
        group_rank=directive.group_rank,
        group_world_size=directive.group_world_size or 1,
    )


def _finish(local: LocalSlot, directive: Directive) -> list[Action]:
    """Notify the process, once, that the job is over."""
    if local.finish_sent or not local.state.pid:
        return []  # a process that is still being spawned is notified later
    local.finish_sent = True
    local.check_at = None
    if has_read_others_rank(local, directive):  # even its `finally` blocks would act as that rank
        return local.kill("the job is over", hangs=False, logs=False)
    order = Finish(directive.code, directive.cause, spare_rank=_take_rank_back(local, directive))
    # At code 0, a process at the restart barrier would otherwise return from its function.
    may_wait = local.state.spare_mode is SpareMode.WAITS or local.phase is SlotPhase.STARTING
    if may_wait and (local.is_spare or directive.code == 0):
        order = replace(order, dismisses=True)
    return [_send(local, order)]
