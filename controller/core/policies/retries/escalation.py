"""Decides what to try when the same failure repeats without progress, and ends the job when nothing is left.

The remedies, from the least harmful on:

1. *Retry*, with the backoff of `budget.py`. An exception or an exit may come from the outage of a service, and short
   rounds can fail many times within a second. So the later remedies also wait until the failure has lasted some time.
2. *New processes*, because an in-process restart may have left something behind. One process that fails alone is
   replaced earlier, and alone (`process_replacement.py`).
3. *A hot spare*, if the failure always comes from one node or slot (`suspect_nodes.py`).
4. *The checkpoint's other tier, then one older checkpoint*, if the failure followed a restore
   (`saves/trust/quarantine.py`).

If the older checkpoint fails in the same way, the program is the cause. No remedy resets `num_in_job_restarts`. Instead
the retries are cut short when the remaining restarts are needed for the other remedies.

An error in the code (`code_errors.py`) gets only one retry, in new processes.
"""

from collections.abc import Callable
from typing import NamedTuple

from .....protocol.exit_codes import ExitCode
from .....protocol.faults import ExpiredTimeout, Fault, FaultKind
from .....protocol.host.text import counted
from .....protocol.log_events.faults import RestartModeEvent
from ...saves.resume import resumable
from ...saves.trust import quarantine
from ...state import script_errors, wording
from ...state.blame import RootCause
from ...state.budget import SAME_FAILURE_LIMIT
from ...state.job_state import JobState
from ..nodes import suspect_nodes
from ..processes.process_replacement import may_replace_processes
from ..results import skips
from .code_errors import is_code_error

RETRY_S = 5.0
"""How long a possible outage is retried before the processes are replaced."""

OUTAGE_S = 15.0
"""How long a possible outage is retried before a slot, a checkpoint or the program is blamed."""

SETUP_OUTAGE_S = 45.0
"""How long a failure before the restore and the first step is retried. Scripts contact hubs and trackers there."""


class _Remedy(NamedTuple):
    """Something to try, and how long a possible outage must have lasted before that."""

    after_s: float
    apply: Callable[[JobState, RootCause], None]


def escalate(job: JobState, blame: RootCause) -> bool:
    """Choose the remedy for the round that has just failed, or end the job. Return whether the job ends."""
    budget = job.budget
    streak = budget.streak
    cause = blame.cause.fault
    if not streak.is_continued_by(cause):  # the first loss of an agent is not part of the earlier failures
        return end_if_out_of_restarts(job, blame)
    quarantine.note_error(job, cause)
    suspect_nodes.note_failure(job, blame)
    if (step := quarantine.refuted_at(job, cause)) is not None:
        quarantine.lift_refuted(job)
        is_reproduced = step == streak.step and not script_errors.may_come_from_node(cause)
        text = "the same failure with an older checkpoint, so the checkpoint is not the cause"
        text += f": {wording.root_cause(blame)}"
        return _end(job, text, cause.timeout, retry=not is_reproduced and _may_be_one_node(job, blame))
    if is_code_error(job, blame) and not _may_progress_unseen(job):
        if streak.count > 1 and not cause.reused:
            return _end_loop(job, blame)
        # The usual remedies find out whether an earlier round has left something behind (`state/recovery.py`).
        may_come_from_reuse = streak.all_reused and (streak.count == 1 or cause.step < 0)
        if not may_come_from_reuse and may_replace_processes(job):
            return _retry_in_new_processes(job, blame)
    left = budget.restarts_left(job.settings)
    if quarantine.is_unreadable(job, cause) and (left <= 0 or quarantine.is_damaged(job) or cause.is_permanent):
        _skip_unreadable(job, blame)
    elif left > 0 and _has_varying_failures(job) and suspect_nodes.replaceable_slots(job, blame):
        suspect_nodes.replace_suspects(job, blame)
    elif streak.count > 1 and left > 0 and (remedies := _remedies(job, blame)):
        is_repeated = _is_loop(job, cause) or (streak.count >= SAME_FAILURE_LIMIT and quarantine.is_suspect(job, cause))
        # Each remedy needs a restart of its own, so further retries would leave one untried.
        is_urgent = left <= len(remedies)
        if is_urgent or (is_repeated and _has_outlasted(job, cause, remedies[0].after_s)):
            remedies[0].apply(job, blame)
    elif _is_loop(job, cause) and not _may_progress_unseen(job):
        is_setup = cause.step < 0 and not quarantine.follows_restore(job.round, cause)
        if left <= 0 or _has_outlasted(job, cause, SETUP_OUTAGE_S if is_setup else OUTAGE_S):
            return _end_loop(job, blame)
    return end_if_out_of_restarts(job, blame)


def end_if_out_of_restarts(job: JobState, blame: RootCause) -> bool:
    """End the job if `num_in_job_restarts` is exceeded. Return whether it ends."""
    text = job.budget.out_of_restarts(job.settings)
    if not text:
        return False
    return _end(job, text, job.budget.most_frequent_timeout(), retry=not _is_script_error(job, blame))


def _is_loop(job: JobState, cause: Fault) -> bool:
    """Whether the same failure has recurred too often. A requeued job may have reported no step before it."""
    if job.budget.loops():
        return True
    return job.budget.streak.count >= SAME_FAILURE_LIMIT and quarantine.predates_restore(job, cause)


def _has_varying_failures(job: JobState) -> bool:
    """Whether a symptom has recurred too often, although the failures differ in their details."""
    count = job.budget.node_streak.count
    return count >= SAME_FAILURE_LIMIT and count > job.budget.streak.count


def _has_outlasted(job: JobState, cause: Fault, outage_s: float) -> bool:
    """Whether the failure does not look like an outage, or has lasted for longer than one of `outage_s`.

    A job without a checkpoint that always fails at its furthest step has nothing to lose, so it reports its error soon.
    """
    furthest = job.budget.furthest_step
    has_passed_before = cause.step < 0 <= furthest or cause.step + 1 < furthest  # another rank may be one step ahead
    has_worked = job.round.resumes_from is not None or job.completed > 0 or has_passed_before
    may_be_outage = has_worked and cause.kind in (FaultKind.EXCEPTION, FaultKind.EXIT)
    return not may_be_outage or job.budget.streak.lasted_s >= outage_s


# ---- the remedies ---------------------------------------------------------------------------------------------


def _remedies(job: JobState, blame: RootCause) -> list[_Remedy]:
    """Return the remedies that are left for the round's failure, in order."""
    cause = blame.cause.fault
    remedies = [_Remedy(RETRY_S, _renew_processes)] if _may_need_new_processes(job) else []
    if quarantine.is_unreadable(job, cause):
        return [*remedies, _Remedy(OUTAGE_S, _skip_unreadable)]
    if suspect_nodes.replaceable_slots(job, blame):
        remedies.append(_Remedy(OUTAGE_S, suspect_nodes.replace_suspects))
    if quarantine.is_suspect(job, cause):
        remedies += [_Remedy(OUTAGE_S, _fall_back)] * quarantine.count_fallbacks(job)
    return remedies


def _may_need_new_processes(job: JobState) -> bool:
    """Whether the processes can be replaced, and new ones have not had this failure yet."""
    round = job.round
    streak = job.budget.streak
    if not may_replace_processes(job):
        return False
    # The first round's processes were new, so they have had this failure already.
    repeats_first_round = streak.first_round == 0 and streak.same_step and round.resumes_from is None
    return not repeats_first_round and job.budget.recovery.renewed_after < streak.first_round


def _renew_processes(job: JobState, _: RootCause) -> None:
    job.budget.recovery.renew_after(job.round.index)
    times = counted(job.budget.streak.count, "time")
    job.log(RestartModeEvent(f"the same failure {times} in a row: restarting all processes once", level="warning"))


def _retry_in_new_processes(job: JobState, blame: RootCause) -> bool:
    """Give an error in the code its one retry, if a restart is left. Return whether the job ends."""
    if end_if_out_of_restarts(job, blame):
        return True
    job.budget.recovery.renew_after(job.round.index)
    text = f"{blame.cause.fault.error} points to an error in the code: retrying once, in new processes"
    job.log(RestartModeEvent(text, level="warning"))
    return False


def _fall_back(job: JobState, blame: RootCause) -> None:
    if job.budget.streak.after_restore > 1:
        quarantine.fall_back(job, blame.cause.fault)
        job.budget.skip_backoff()  # an outage that ended during a backoff would seem to confirm the quarantine


def _skip_unreadable(job: JobState, blame: RootCause) -> None:
    quarantine.skip_unreadable(job, blame.cause.fault)
    job.budget.refund()


# ---- the end --------------------------------------------------------------------------------------------------


def _may_progress_unseen(job: JobState) -> bool:
    """Whether an unmodified script gets all the restarts that the user has set, as under torchrun."""
    is_limit_set = "num_in_job_restarts" in job.sources and job.settings.num_in_job_restarts is not None
    return job.round.is_unmodified_script and job.budget.furthest_step < 0 and is_limit_set


def _end_loop(job: JobState, blame: RootCause) -> bool:
    step = job.budget.furthest_step
    progress = "" if job.round.is_unmodified_script else " without any reported step"
    if step >= 0:
        progress = f" without progress beyond step {step}"
    text = (
        f"the same failure {counted(job.budget.streak.count, 'time')} in a row{progress}: {wording.root_cause(blame)}"
    )
    return _end(job, text, blame.cause.fault.timeout, retry=_may_be_one_node(job, blame))


def _end(job: JobState, reason: str, timeout: ExpiredTimeout | None, *, retry: bool) -> bool:
    """End a job that makes no progress. timeout, retry: as in `JobState.end`."""
    blame = job.round.faults.attribute()
    if retry:
        suspect_nodes.avoid_suspect(job, blame)
    is_error = blame.cause.fault.kind in (FaultKind.EXCEPTION, FaultKind.EXIT)
    has_checkpoint = job.round.resumes_from is not None or resumable.last_step(job) >= 0
    if is_error and has_checkpoint:
        reason += "; after a fix, the same command continues from the latest checkpoint"
    reason += skips.advice_for_fault(job, blame.cause.fault)
    return job.end(ExitCode.NO_PROGRESS, reason, retry=retry, timeout=timeout)


def _may_be_one_node(job: JobState, blame: RootCause) -> bool:
    """Whether a faulty node may explain a repeated failure. If several nodes fail, the program is the cause."""
    if _is_script_error(job, blame):
        return False
    is_one_slot = job.budget.streak.same_slot and not blame.companions
    return is_one_slot or suspect_nodes.node_to_avoid(job, blame) is not None


def _is_script_error(job: JobState, blame: RootCause) -> bool:
    """Whether the failure would recur on other nodes, by its type or because it recurs at one step or on many ranks."""
    streak = job.budget.streak
    cause = blame.cause.fault
    if script_errors.is_bug(cause, repeated=job.budget.has_recurred(cause)):
        return True
    if cause.kind is FaultKind.EXIT and quarantine.predates_restore(job, cause):
        return True
    if streak.count < 2 or cause.kind is not FaultKind.EXCEPTION or cause.peer_error:
        return False
    is_widespread = bool(blame.companions) and suspect_nodes.node_to_avoid(job, blame) is None
    is_reproduced = is_widespread or (streak.same_step and streak.after_restore > 0)
    return is_reproduced and not script_errors.may_come_from_node(cause)
