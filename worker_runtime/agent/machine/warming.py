"""Starts and ends the warm-ups of an agent's hot spares (`rank/warm_up/`). Pure.

1. A warm-up begins once the round trains, so that it takes no CPU time from a recovery.
2. Meanwhile the slot is reported as starting, so it gets no rank.
3. When the round ends, the warm-up is interrupted. A process that does not leave the function at once is killed.
4. A process that fails, hangs or dies is replaced by one that does not warm up. Its death is no fault.
"""

from collections.abc import Iterable, Mapping
from math import inf

import msgspec

from ....protocol.log_events.processes import WarmUpEvent
from ....protocol.messages.agent_rank import Enter, Interrupt, WarmUpEnded
from ....protocol.messages.controller_agent import Directive, ExitRecord, Report, SlotAssignment, Stage
from ....protocol.messages.log_line import LogLine
from ....protocol.names import Slot
from ....protocol.warm_up import pretended_rank
from .actions import Action, KillProcess, SendToRank
from .hang import RankProgress
from .reconcile import JobTerms, assignment_of, enter_message
from .slot import LocalSlot, WarmUpStage

LEAVE_LIMIT_S = 1.0
"""How long an interrupted warm-up may take to leave the training function."""
SETUP_LIMIT_S = 120.0
"""A round that has run for this long counts as training, because a function need not ping."""


def report_training(
    slots: Iterable[LocalSlot], pages: Mapping[Slot, RankProgress], directive: Directive, now: float
) -> list[Action]:
    """Report once in each round that rank 0 trains, if this agent has that rank."""
    for local in slots:
        assignment = assignment_of(local, directive)
        if assignment is None or assignment.rank != 0 or local.stage is not Stage.RUNNING or local.state.trains:
            continue
        local.sampled_since = local.sampled_since or now
        has_pinged = local.slot in pages and pages[local.slot].step >= 0
        if has_pinged or now - local.sampled_since > SETUP_LIMIT_S:
            local.change(trains=True)
            return [Report((local.state,))]
    return []


def reconcile(local: LocalSlot, directive: Directive, terms: JobTerms, now: float) -> list[Action]:
    """Start or interrupt the warm-up of the live process in `local`."""
    is_spare = assignment_of(local, directive) is None and local.state.functions == directive.completed
    is_wanted = directive.warms_spares and is_spare
    if local.killing:
        return []
    if local.warm_up is WarmUpStage.DUE and is_wanted and local.is_at_barrier and not local.rounds:
        enter = _enter_message(local, directive, terms)
        local.warm_up = WarmUpStage.RUNNING
        local.warm_up_round = enter.round
        local.warm_up_until = inf
        local.spawned = now  # `startup_timeout` applies again
        local.change(stage=Stage.STARTING, has_warmed_up=True)
        return [Report((local.state,)), SendToRank(local.slot, local.generation, enter)]
    if local.warm_up is WarmUpStage.RUNNING and not is_wanted:
        local.warm_up = WarmUpStage.INTERRUPTED
        local.warm_up_until = now + LEAVE_LIMIT_S
        return [SendToRank(local.slot, local.generation, Interrupt(local.warm_up_round, "the warm-up is called off"))]
    if local.warm_up is WarmUpStage.CLEANING_UP and not is_wanted:
        local.warm_up_until = min(local.warm_up_until, now + terms.settings.recovery_timeout)
    return []


def _enter_message(local: LocalSlot, directive: Directive, terms: JobTerms) -> Enter:
    """Return the order to warm up. It names neither the job's store nor a checkpoint."""
    rank = pretended_rank(directive.world_size)
    enter = enter_message(local, SlotAssignment(local.slot, local.generation, rank), directive, terms)
    per_node = max(directive.world_size // enter.group_world_size, 1)
    return msgspec.structs.replace(
        enter,
        warms_up=True,
        round=directive.round + 1,
        local_world_size=directive.local_world_size or per_node,
        group_rank=rank // per_node,
        master_addr="127.0.0.1",
        master_port=0,
        resume=None,
        chaos=(),
    )


def record_end(local: LocalSlot, message: WarmUpEnded, terms: JobTerms, now: float) -> list[Action]:
    """Handle a process that has left the function of its warm-up, or has given up."""
    if message.failure:
        return give_up(local, message.failure)
    if local.warm_up is WarmUpStage.INTERRUPTED:
        local.warm_up_until = now + terms.settings.recovery_timeout
    else:
        local.warm_up = WarmUpStage.CLEANING_UP
    return []


def record_ready(local: LocalSlot) -> None:
    """Handle a process that is back at the restart barrier. An interrupted warm-up is repeated in the next round."""
    if local.warm_up is WarmUpStage.INTERRUPTED:
        local.warm_up = WarmUpStage.DUE
    elif local.is_warming_up:
        local.warm_up = WarmUpStage.OVER


def deadline(local: LocalSlot, directive: Directive) -> float | None:
    """Return when an interrupted warm-up must have ended."""
    if local.is_warming_up and assignment_of(local, directive) is not None:
        return None  # the assignment has crossed the report of the warm-up, and a kill would end the new round
    if local.is_warming_up and local.warm_up_until < inf and local.alive and not local.killing:
        return local.warm_up_until
    return None


def give_up(local: LocalSlot, reason: str) -> list[Action]:
    """Kill a process that is warming up, and log why its slot gets a cold spare."""
    if local.killing:
        return []
    local.killing = reason
    return [_cold_line(local, reason), KillProcess(local.slot, local.generation, reason, at_once=True, logs=False)]


def record_exit(local: LocalSlot, record: ExitRecord) -> list[Action]:
    """Handle the exit of a process. If a warm-up has caused it, the exit counts as intended."""
    if not local.is_warming_up or local.killing:
        return []
    local.killing = f"its process has ended with code {record.code} during the warm-up"
    return [_cold_line(local, local.killing)]


def first_stage(predecessor: LocalSlot) -> WarmUpStage:
    """Return whether a new process warms up. It does not if a warm-up alone may have ended the previous one."""
    state = predecessor.state
    if not state.has_warmed_up or predecessor.rounds or predecessor.warm_up is WarmUpStage.INTERRUPTED:
        return WarmUpStage.DUE
    if predecessor.is_warming_up and predecessor.warm_up_until < inf:  # the round has ended during the cleanup
        return WarmUpStage.DUE
    if predecessor.killing and not predecessor.is_warming_up:  # the controller has replaced it
        return WarmUpStage.DUE
    return WarmUpStage.OVER


def _cold_line(local: LocalSlot, reason: str) -> LogLine:
    return LogLine.of(WarmUpEvent(f"the spare stays cold, because {reason}", level="warning", slot=local.slot))
