"""Finds the step in which a round has failed. Ranks report only the steps that they have finished in the round."""

from ....protocol.skips import SkipRange, merged
from .job_state import JobState


def resumed_step(job: JobState) -> int | None:
    """Return the step after which the round has begun to train, if that is known."""
    known = [job.round.resumed_step]
    if job.script.skip_options is not None:  # Megatron may have a newer checkpoint of its own
        known.append(job.script.skip_options.resumed_step)
    phase = job.script.phase
    if phase.round == job.round.index and not phase.has_ended:
        known.append(phase.step)
    return max((step for step in known if step is not None and step >= 0), default=None)


def finished_step(job: JobState, reported: int) -> int | None:
    """Return the last step of a rank that has `reported` one, or -1. None if the trainer may report no steps."""
    if reported >= 0:
        return reported
    script = job.script
    reports_steps = job.budget.furthest_step >= 0 or script.skip_options is not None or not script.phase.has_ended
    return resumed_step(job) if reports_steps else None


def next_step(job: JobState, after_step: int) -> int:
    """Return the first step after `after_step` that the training does not skip."""
    options = job.script.skip_options
    skipped = set(options.own) if options is not None else set[int]()
    if job.settings.skip_bad_batches != 0:
        skips = (skip for skip in job.training.skips if skip.function == job.completed)
        skipped |= {skip.step for skip in skips if not skip.is_withdrawn}
    step = after_step + 1
    single = (SkipRange(each, each) for each in skipped)
    for each in merged([*single, *job.training.skip_ranges(job.completed)]):
        if step in each.steps:
            return each.last + 1
    return step


def before_deadlock(job: JobState) -> int | None:
    hang = job.round.hang
    return finished_step(job, min(hang.positions[rank].step for rank in hang.deadlocked))


def is_between_steps(job: JobState) -> bool:
    hang = job.round.hang
    return all(hang.positions[rank].is_between_steps for rank in hang.deadlocked)


def describe_deadlock(job: JobState) -> str:
    """Return ` in step 7` or ` after step 6` for the round's deadlock; empty if its step is unknown."""
    after_step = before_deadlock(job)
    if after_step is None:
        return ""
    if is_between_steps(job):
        return f" after step {after_step}"
    return f" in step {next_step(job, after_step)}"
