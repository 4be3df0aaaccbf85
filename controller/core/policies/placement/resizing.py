"""Handles a resume in a world of another size that would skip or repeat data.

Rules:
1. Only the ranks know whether their loaders can continue, so the job tries every size that its settings allow.
2. A user who has asked for an elastic world, by `--nnodes=MIN:MAX` or a `min_world_size` below the full size, accepts
   the difference, if `inexact_data` is `auto`.
3. If the ranks refuse a size that the job has chosen by itself, it keeps the checkpoint's size for the rest of that
   training function. With too few ranks, it waits for a replacement or is requeued. The refusal costs no budget.
4. If the user has launched the job with the refused size, it ends with code 97.
"""

from .....protocol.faults import WORLD_SIZE_MISMATCH, Fault
from .....protocol.host.text import counted
from .....protocol.log_events.job import PlannedEvent
from ...state.job_state import JobState
from .placement import CannotPlace, world_size

SETTING = "inexact_data"


def return_to_saved_size(job: JobState, cause: Fault) -> bool:
    """Require the checkpoint's world size if `cause` refuses this round's. Return whether the job continues."""
    size = job.round.size
    if cause.error != WORLD_SIZE_MISMATCH or job.script.required_size:
        return False
    saved, is_of_this_attempt = _saved_size(job)
    is_launched_size = size == job.full_size and not is_of_this_attempt
    least = job.given_minimum or 1
    if is_launched_size or saved == size or not least <= saved <= job.full_size:
        return False
    job.script.required_size = saved
    job.script.required_function = job.completed
    if job.smallest == (size, job.full_size):
        job.smallest = None  # the ranks have not trained at the size that they refuse
    text = f"the job continues only on {counted(saved, 'rank')}, because the trainer has refused {size}"
    job.log(PlannedEvent(f"{text}: {cause.message}", level="warning"))
    return True


def _saved_size(job: JobState) -> tuple[int, bool]:
    """Return the world size of the checkpoint that the round has loaded, and whether this attempt has saved it.

    The size of a checkpoint that the framework has saved in an earlier job is unknown, so the job tries its largest.
    """
    plan = job.round.resumes_from
    script = job.script
    if script.framework_size and script.framework_function == job.completed:
        is_newest = plan is None or plan.resume.step < script.framework_step
        if is_newest:
            return script.framework_size, True
    if plan is None:
        return _largest_allowed(job), False
    return plan.resume.world_size, plan.resume.save.attempt_id == job.attempt_id


def _largest_allowed(job: JobState) -> int:
    """Return the world size of the job while it has all its processes. A fixed global batch may leave some unused."""
    try:
        return world_size(job.full_size, None, 1, *job.script.size_rules(job.settings))
    except CannotPlace:
        return job.round.size


def forget_earlier_function(job: JobState) -> None:
    if job.script.required_function != job.completed:
        job.script.required_size = 0


def explained(job: JobState, error: CannotPlace, available: int) -> CannotPlace:
    """Return `error`, reworded if the job needs one exact world size to continue its data."""
    if size := job.script.required_size:
        error.args = (f"the job has {available} of {size} ranks, and cannot continue its data on fewer ({SETTING})",)
    return error
