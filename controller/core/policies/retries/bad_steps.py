"""Recognises a step that fails on any hardware, as if its batch were the cause: a deadlock, or a device-side assert.

1. The order of the collectives can prove a deadlock (`explanation.py`). The job ends at the second one in the same
   step, without a requeue. One of the two must have occurred in new processes. Megatron's ranks never leave
   out a collective for a wrong value, but other scripts do, as with `if not isfinite(loss): continue`. So their blamed
   rank first gets a hot spare, if there is one.
2. The retry has a shorter timeout (`agents/first_step.py`). That estimate may be too short on a hot spare with cold
   caches, so any other hang ends the limit.
3. A device-side assert may come from a faulty GPU, so it gets the usual remedies. It is the program's once a rank has
   had it at the same step on two GPUs.
4. Without reruns, Megatron's own check raises an exception for a NaN, which shows no cause. The job only gives advice.
"""

from msgspec.structs import replace

from .....protocol.error_texts import is_device_side_assert, is_rejected_by_megatron
from .....protocol.exit_codes import ExitCode
from .....protocol.log_events.job import SettingsEvent
from ...agents import first_step
from ...state import failed_step
from ...state.blame import HANGS, RootCause
from ...state.doubts import Reason
from ...state.job_state import JobState
from ...state.retries import Deadlock
from ..placement import spares
from ..processes.process_replacement import may_replace_processes
from ..results import skips


def _advice(job: JobState, step: int) -> str:
    """Return a suffix that says how to skip `step`, unless the training has passed that step before."""
    if job.budget.reached > step:
        return ""
    return skips.advice_for_batch(job, step)


# ---- deadlocks ------------------------------------------------------------------------------------------------


def end_if_deadlocked_again(job: JobState, blame: RootCause) -> bool:
    """Apply rules 1 and 2 to the round that has just failed. Return whether the job ends."""
    round = job.round
    earlier = job.retries.deadlock
    if blame.cause.fault.kind not in HANGS:
        return False
    # An abort frees the ranks of a deadlock, but not one whose kernel never ends.
    is_proven = blame.cause.is_deadlock and round.faults.blocked_ranks().isdisjoint(round.hang.deadlocked)
    after_step = failed_step.before_deadlock(job) if is_proven else None
    if after_step is None:
        if earlier is not None and first_step.limit_s(job):
            job.retries.deadlock = replace(earlier, limits_first_step=False)
        return False
    is_reused = any(report.fault.reused for report in round.faults.reports.values())
    is_repeated = earlier is not None and (earlier.function, earlier.after_step) == (job.completed, after_step)
    if earlier is None or not is_repeated or (is_reused and earlier.in_reused_processes):
        job.retries.deadlock = Deadlock(
            job.completed, after_step, in_reused_processes=is_reused, slot=blame.cause.fault.slot
        )
        if is_reused and may_replace_processes(job):
            job.budget.recovery.renew_after(round.index)
        return False
    if _may_try_spare(job, blame, earlier):
        return False
    job.retries.deadlock = None  # the user may start the job again with a fix
    diagnosis = round.hang.diagnosis.partition("; ")[0]
    when = failed_step.describe_deadlock(job)
    reason = f"the ranks have been in a deadlock twice{when}, so the program is the cause: {diagnosis}"
    if not failed_step.is_between_steps(job):
        reason += _advice(job, failed_step.next_step(job, after_step))
    return job.end(ExitCode.NO_PROGRESS, reason)


def _may_try_spare(job: JobState, blame: RootCause, earlier: Deadlock) -> bool:
    """Whether a repeated deadlock is left to the usual remedies, because a faulty GPU may have caused it."""
    is_megatron = job.script.skip_options is not None
    if is_megatron or blame.cause.fault.slot != earlier.slot:
        return False
    slots = job.excluded_with(job.round.assignments[blame.cause.rank])
    return spares.can_replace(job, slots, Reason.KEEPS_FAILING)


# ---- device-side asserts --------------------------------------------------------------------------------------


def _step_before_assert(job: JobState, blame: RootCause) -> int | None:
    cause = blame.cause.fault
    return failed_step.finished_step(job, cause.step) if is_device_side_assert(cause.message) else None


def note_assert(job: JobState, blame: RootCause) -> None:
    """Record the slots on which the round has had a device-side assert, if that is its root cause."""
    after_step = _step_before_assert(job, blame)
    if after_step is None:
        return
    key = job.completed, after_step
    if key not in job.retries.asserts:
        job.retries.assert_rounds = 0
    job.retries.assert_rounds += 1
    slots = job.retries.asserts.get(key, {})
    job.retries.asserts = {key: slots}
    for report in (blame.cause, *blame.companions):
        if is_device_side_assert(report.fault.message):
            slots.setdefault(report.rank, set()).add(report.fault.slot)


def has_assert_followed(job: JobState, blame: RootCause) -> bool:
    """Whether the round's root cause is a device-side assert that has followed its step to another GPU."""
    after_step = _step_before_assert(job, blame)
    if after_step is None:
        return False
    by_rank = job.retries.asserts.get((job.completed, after_step), {})
    return any(len(slots) > 1 for slots in by_rank.values())


def advice_for_assert(job: JobState, blame: RootCause) -> str:
    """Return a suffix for the reason of a job that ends; empty unless an assert has recurred at one step."""
    after_step = _step_before_assert(job, blame)
    if after_step is None or job.retries.assert_rounds < 2:
        return ""
    step = failed_step.next_step(job, after_step)
    when = f"in step {step}"
    advice = _advice(job, step)
    if ", in evaluate\n" in blame.cause.fault.detail:  # Megatron's function, whose batches no option skips
        when = f"in the evaluation after step {after_step}"
        advice = ""
    if has_assert_followed(job, blame):
        return f"; the assert has recurred on another GPU {when}{advice}"
    return f"; the assert has recurred {when}, but a faulty GPU is not ruled out{advice}"


# ---- Megatron's own checks ------------------------------------------------------------------------------------


def advise_reruns_once(job: JobState, blame: RootCause) -> None:
    """Apply rule 4. Only perdure's adapter for Megatron can repeat the step on a hot spare."""
    script = job.script
    has_adapter = script.is_megatron or script.skip_options is not None
    if script.has_advised_reruns or not has_adapter or not is_rejected_by_megatron(blame.cause.fault.message):
        return
    script.has_advised_reruns = True
    text = (
        f"rank {blame.cause.rank} has reported an invalid result, but need not be its source: in a pipeline, any stage "
        "may be; to find a faulty GPU, set rerun_state_machine.rerun_mode=validate_results "
        "(Megatron-LM: --rerun-mode validate_results)"
    )
    job.log(SettingsEvent(text, level="warning"))
