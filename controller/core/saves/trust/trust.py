"""Judges whether the training state of a failed round may be wrong, in which case it is not saved.

Evidence of wrong results forbids a rescue and a standby checkpoint alike.

A rank whose GPU has failed counts as dead, and nothing is read from it. The other ranks' state stays valid: that GPU's
wrong gradients of step N + 1 cannot reach the state of step N before the barrier, which it cannot pass any more. Its
own copies of step N exist only if it had finished that step. Corruption before the error can be in any checkpoint.

Neither kind of checkpoint is progress (`saves/ledger.py`) or displaces another one (`saves/retention.py`). After a
failure that bad state can cause, a step is also not rescued if it was reached before, or if the step before it failed
in the same way. So a job cannot evade quarantine and the restart budget by advancing one step in each round. In these
two cases the decision waits for the signal of a dying rank, which distinguishes a crash from a SIGKILL. A standby
checkpoint is refused if the same failure recurs at most one step later.
"""

from .....protocol.faults import DEVICE_FAULT, LINK_FLAP, Fault, FaultKind
from .....protocol.reports.checked_step import PEER_REJECTED, REJECTED
from ...state import node_checks
from ...state.blame import is_bare_death
from ...state.job_state import JobState
from ...state.phase import Timer
from ...state.roster import SlotStatus
from ...state.round import RoundState
from ...state.script_errors import is_unrelated_to_state
from . import quarantine

_FAILED_CHECKS = {
    "StepsDiffer": "the ranks are at different steps",
    "ValuesDiffer": "a checked value differs between the ranks",
    REJECTED: "a result was rejected",
    PEER_REJECTED: "a rank has failed a check",
}
"""The reason for each exception of a check. Of several, the first one counts."""


def may_be_corrupted(job: JobState) -> bool:
    """Whether a faulty device has taken part in the training, replicas differ, or the round's resume was wrong."""
    return job.saves.doubted or job.round.validation.dispute is not None or job.round.resume.is_discarded


def ranks_with_failed_device(round: RoundState) -> set[int]:
    """Return the ranks from whose GPUs nothing may be read."""
    ranks = {report.rank for report in round.faults.reports.values() if report.fault.has_failed_device}
    ranks.update(rank for rank, record in round.assignments.items() if record.has_broken_gpu)
    return ranks


def _refusing_rank(round: RoundState) -> int | None:
    """Return the lowest rank with a working GPU that refuses to save its state."""
    refusing = {rank for rank, offer in round.rescue.offers.items() if offer.refusal}
    return min(refusing - ranks_with_failed_device(round), default=None)


def is_objection_nan(job: JobState) -> bool:
    """Whether the reason that `objection_to_rescue` gives is NaN in a rank's state."""
    if wrong_results(job) or failed_health_check(job):
        return False
    rank = _refusing_rank(job.round)
    return rank is not None and job.round.rescue.offers[rank].has_nan


def objection_to_rescue(job: JobState, step: int) -> str | None:
    """Return why the survivors' state after `step` must not be saved, or None."""
    round = job.round
    if why := wrong_results(job) or failed_health_check(job):
        return why
    if (rank := _refusing_rank(round)) is not None:
        return f"rank {rank} {round.rescue.offers[rank].refusal}"
    if round.faults.reports and not round.rescue.attempts:
        cause = round.faults.attribute().cause.fault
        if _may_come_from_state(cause):
            return _repetition(job, step, cause)
    return None


def objection_to_standbys(job: JobState) -> str | None:
    """Return why the round's standby checkpoints must not be kept."""
    round = job.round
    # Closing the round adds its own failure to the streak.
    if round.standbys.is_checked:
        return round.standbys.objection
    if why := wrong_results(job):
        return why
    # A node's check may yet find a broken GPU, which the state cannot have caused.
    if not round.faults.reports or (Timer.BARRIER in job.timers and node_checks.awaits_checks(job)):
        return None
    cause = round.faults.attribute().cause.fault
    if cause.origin is not None or is_unrelated_to_state(cause):
        return None  # the same command continues from these steps after a fix
    streak = job.budget.streak
    if _may_come_from_state(cause) and streak.is_continued_by(cause) and cause.step <= streak.step + 1:
        return "the same failure has recurred without progress, so the state may be its cause"
    return None


def depends_on_signal(job: JobState, step: int) -> bool:
    """Whether the rescue of `step` depends on the signal of a dying rank. `barrier_timeout` bounds the wait for it."""
    round = job.round
    if step < 0 or not round.faults.reports or round.rescue.attempts:
        return False
    if job.stop.request is not None or Timer.BARRIER not in job.timers:
        return False
    cause = round.faults.attribute().cause
    is_dying = is_bare_death(cause.fault) and round.assignments[cause.rank].standing is SlotStatus.DYING
    return is_dying and _repetition(job, step, cause.fault) is not None


def failed_health_check(job: JobState) -> str | None:
    """Return why a rank whose state the rescue has read turns out to be unhealthy, or None."""
    round = job.round
    failed = ranks_with_failed_device(round)
    faults = {report.rank: report.fault for report in round.faults.reports.values()}
    for rank in sorted(_ranks_read(job)):
        if rank in failed:
            return f"the device of rank {rank} has failed"
        if _is_unhealthy(faults.get(rank)) or _is_unhealthy(round.assignments[rank].state.fault):
            return f"rank {rank} has failed its health check"
    return None


def _ranks_read(job: JobState) -> set[int]:
    """Return the ranks that the rescue has ordered to read their tensors. A standby checkpoint was read before."""
    round = job.round
    ranks: set[int] = set()
    for order in round.rescue.attempts:
        staged = round.standbys.ranks.get(job.save_id(order.step), set[int]())
        if order.attempt or order.starts_over:  # the write of the standby checkpoint may have failed
            staged = set[int]()
        ranks |= round.assignments.keys() - staged - set(order.absent)
        ranks.update(replica for _, replica in order.stand_ins)
    return ranks


def _is_unhealthy(fault: Fault | None) -> bool:
    # A flap corrupts no data.
    return fault is not None and fault.kind is FaultKind.HEALTH_CHECK and fault.error != LINK_FLAP


def wrong_results(job: JobState) -> str | None:
    """Return the evidence that the round has computed a wrong state."""
    for report in job.round.faults.reports.values():
        fault = report.fault
        if fault.kind is FaultKind.WRONG_PARAMETERS:
            return "the parameters of replicas differ"
        if fault.kind is FaultKind.RESUME_DIFFERS:
            return "the resume is repeated"
    errors = {report.fault.error for report in job.round.faults.reports.values()}
    for error, reason in _FAILED_CHECKS.items():
        if error in errors:
            return reason
    if may_be_corrupted(job) or job.round.validation.unaccepted:
        return "a device may have computed wrong results"
    return None


def _may_come_from_state(cause: Fault) -> bool:
    # A broken GPU is excluded, so that failure cannot keep recurring.
    return cause.error != DEVICE_FAULT and quarantine.may_come_from_state(cause)


def _repetition(job: JobState, step: int, cause: Fault) -> str | None:
    """Return how a failure after `step` repeats an earlier one, or None."""
    if (job.completed, step) <= job.saves.furthest_offer:
        return "the job has reached that step before, and its state may be the cause of the failure"
    if (job.completed, step - 1) == job.saves.furthest_offer and job.budget.streak.is_continued_by(cause):
        return "the step before ended with the same failure, so the state may be its cause"
    return None
