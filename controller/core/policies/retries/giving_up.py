"""Ends a job for which `escalation.py` has no remedy left: words the reason, and decides whether a requeue may help."""

from .....protocol.exit_codes import ExitCode
from .....protocol.faults import ExpiredTimeout, FaultKind
from .....protocol.host.text import counted, lasting
from ...saves.resume import reached
from ...saves.safety import Loss, safe_step
from ...saves.trust import quarantine
from ...state import script_errors, wording
from ...state.blame import RootCause
from ...state.job_state import JobState
from ..nodes import bad_ports, sit_outs, suspect_nodes
from ..results import skips
from . import bad_steps, infrastructure


def end_for_infrastructure(job: JobState, blame: RootCause) -> bool:
    """End the job after failures that point away from the program. Another allocation or a later start may work."""
    streak = job.budget.infrastructure
    cause = blame.cause.fault
    if not bad_ports.failed_nodes(job) and not infrastructure.may_be_outage_of_files(job, blame):
        sit_outs.avoid_suspects(job)
    failures = f"{counted(streak.count, 'failure')} in a row within {lasting(infrastructure.lasted_s(job))}"
    reason = f"{failures} point to {streak.component.value}{_describe_progress(job)}"
    if job.budget.restarts_left(job.settings) <= 0:
        reason += f", and no restart is left (num_in_job_restarts={job.settings.num_in_job_restarts})"
    reason += f": {wording.root_cause(blame)}"
    code = ExitCode.NO_PROGRESS
    if quarantine.is_unreadable(job, cause):
        code = ExitCode.CHECKPOINTS_SPENT
    return job.end(code, reason, retry=True, timeout=cause.timeout)


def end_if_out_of_restarts(job: JobState, blame: RootCause) -> bool:
    """End the job if `num_in_job_restarts` is exceeded. Return whether it ends."""
    text = job.budget.out_of_restarts(job.settings, reached.highest_step(job))
    if not text:
        return False
    return _end(job, blame, text, job.budget.most_frequent_timeout(), retry=not _is_script_error(job, blame))


def end_loop(job: JobState, blame: RootCause) -> bool:
    """End the job, because the same failure keeps recurring."""
    times = counted(job.budget.streak.count, "time")
    text = f"the same failure {times} in a row{_describe_progress(job)}: {wording.root_cause(blame)}"
    return _end(job, blame, text, blame.cause.fault.timeout, retry=_may_be_one_node(job, blame))


def end_after_older_checkpoint(job: JobState, blame: RootCause, *, first_step: int) -> bool:
    """End the job, because a quarantine has not helped. first_step: where the failure had occurred before that."""
    cause = blame.cause.fault
    is_reproduced = first_step == job.budget.streak.step and not script_errors.may_come_from_node(cause)
    text = "the same failure with an older checkpoint, so the checkpoint is not the cause"
    text += f": {wording.root_cause(blame)}"
    return _end(job, blame, text, cause.timeout, retry=not is_reproduced and _may_be_one_node(job, blame))


def _describe_progress(job: JobState) -> str:
    step = reached.highest_step(job)
    if step >= 0:
        return f" without progress beyond step {step}"
    return "" if job.round.is_unmodified_script else " without any reported step"


def _end(job: JobState, blame: RootCause, reason: str, timeout: ExpiredTimeout | None, *, retry: bool) -> bool:
    """End a job whose program may be the cause. timeout, retry: as in `JobState.end`."""
    if not _is_script_error(job, blame) and bad_ports.failed_nodes(job):
        retry = True
    elif _is_killed_on_several_nodes(job, blame):
        retry = _take_retry_for_memory(job)
    elif retry:
        suspect_nodes.avoid_suspect(job, blame)
    else:
        retry = _has_missed_trial(job, blame)
    is_error = blame.cause.fault.kind in (FaultKind.EXCEPTION, FaultKind.EXIT)
    has_checkpoint = job.round.resumes_from is not None or safe_step(job, Loss.JOB) >= 0
    if blame.cause.fault.is_end_of_data:
        reason += "; the data has ended before the last step"
    if is_error and has_checkpoint:
        reason += "; after a fix, the same command continues from the latest checkpoint"
    reason += skips.advice_for_fault(job, blame.cause.fault)
    reason += bad_steps.advice_for_assert(job, blame)
    return job.end(ExitCode.NO_PROGRESS, reason, retry=retry, timeout=timeout)


def _has_missed_trial(job: JobState, blame: RootCause) -> bool:
    """Whether a hot spare could have tried the failing ranks, but other faults have used up the spares or restarts."""
    budget = job.budget
    cause = blame.cause.fault
    if script_errors.is_bug(cause, repeated=budget.has_recurred(cause)):
        return False
    if suspect_nodes.has_spent_spare(job, blame):
        return True
    if budget.restarts_left(job.settings) > 0 or budget.infrastructure.first_round is None:
        return False
    return bool(suspect_nodes.replaceable_slots(job, blame))


def _is_killed_on_several_nodes(job: JobState, blame: RootCause) -> bool:
    """Whether a training that has worked ends for OOM kills. Those of a single node count as the infrastructure's."""
    is_killed = script_errors.is_oom_kill(blame.cause.fault)
    return is_killed and reached.has_worked(job) and not suspect_nodes.has_one_node(job)


def _take_retry_for_memory(job: JobState) -> bool:
    """Grant one requeue. The program may need too much memory, but two nodes may also have leftovers of other jobs."""
    if job.is_retry and job.retries.has_retried_memory:
        return False
    job.retries.has_retried_memory = True
    return True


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
    if bad_steps.has_assert_followed(job, blame):
        return True
    if cause.kind is FaultKind.EXIT and quarantine.predates_restore(job, cause):
        return True
    if streak.count < 2 or cause.kind is not FaultKind.EXCEPTION or cause.peer_error:
        return False
    is_widespread = bool(blame.companions) and suspect_nodes.node_to_avoid(job, blame) is None
    is_reproduced = is_widespread or (streak.same_step and streak.after_restore > 0)
    return is_reproduced and not script_errors.may_come_from_node(cause)
