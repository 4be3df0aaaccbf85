"""Checks the warnings about lost work against what really happened: each needs true figures and a true reason."""

from __future__ import annotations

from typing import TYPE_CHECKING

from perdure.controller.core.state.commands import Log
from perdure.protocol.lost_work import LossReason

from .rules import Rule, require

if TYPE_CHECKING:
    from .attempt import Attempt

COSTLY_WRITE_S = 1.0
"""A write of this duration takes as long as a whole `save_interval`."""
UNCONFIRMED_S = 0.6
"""The controller takes a disconnected node for lost within this time."""


def check_loss(attempt: Attempt, line: Log) -> None:
    reason = LossReason(line.fields["reason"])
    attempt.covers(f"lost work: {reason}")
    finished_step = line.fields["finished_step"]
    involved = []
    for each in reversed(attempt.training.attempts):
        involved.append(each)
        if any(round.step >= finished_step and round.has_stated_risk for round in each.rounds):
            break
    else:
        require(False, Rule.VERIFIED, f"no round has finished that step: {line.text}")
    require(any(_has_cause(each, reason) for each in involved), Rule.VERIFIED, f"{reason}: {line.text}")


def _has_cause(attempt: Attempt, reason: LossReason) -> bool:
    """Whether anything has happened in `attempt` that can lose work for this reason."""
    has_script_fault = any(round.faults or round.was_unreadable for round in attempt.rounds)
    match reason:
        case LossReason.SUSPECT_STATE:
            return has_script_fault
        case LossReason.DAMAGED_CHECKPOINT:
            return any(each.is_damaged for each in attempt.training.disks.checkpoints.values())
        case LossReason.FAILING_STORAGE:
            return attempt.had_storage_fault
        case LossReason.NO_RESCUE:
            return attempt.disturbances > 1 or has_script_fault or attempt.had_storage_fault
        case LossReason.SECOND_FAULT:
            return attempt.disturbances > 1 or has_script_fault
        case LossReason.LATE_CHECKPOINT:
            return attempt.slow_write_s is not None or _has_inherited_failed_saves(attempt)
        case LossReason.TOO_COSTLY:
            is_slow = attempt.slow_write_s is not None or attempt.write_s >= COSTLY_WRITE_S
            return is_slow or "death in a hand-over" in attempt.covered
        case LossReason.ABRUPT_END:
            return bool(attempt.stop_codes) or attempt.unsteady_at >= 0
        case LossReason.MISSING_CHECKPOINT:
            # A job passes on its expected step when it begins to end, and may learn only later that a node is lost.
            was_lost_at_end = attempt.unsteady_at >= attempt.ending_at - UNCONFIRMED_S
            return attempt.training.directory is None or attempt.had_storage_fault or was_lost_at_end
        case LossReason.UNEXPLAINED:
            return False


def _has_inherited_failed_saves(attempt: Attempt) -> bool:
    """Whether `attempt` has lost a node after resuming from a step that an earlier attempt could not store."""
    attempts = attempt.training.attempts
    if attempt.unsteady_at < 0 or not any(each.had_storage_fault for each in attempts[: attempts.index(attempt)]):
        return False
    stored_step = max((checkpoint.step for checkpoint in attempt.training.stored()), default=0)
    return any(round.resume is not None and round.resume.step > stored_step for round in attempt.rounds[:1])
