"""Keeps a later stage of a script from resuming the local checkpoints that it saved with another `trainer_save_dir`.

The first stage's directory identifies the training. Two experiments may share it, and differ only in a later stage.
"""

from ....protocol.training import StageHome
from ..state.job_state import JobState


def note_directory(job: JobState) -> None:
    """Record where the resilient function that is about to run saves its own durable checkpoints."""
    record = job.training.record
    home = job.training.home
    directory = job.settings.trainer_save_dir
    has_save = job.settings.save is not None and not job.script.has_optional_save  # that serves only the first stage
    if record is None or not job.completed or has_save or directory is None:
        return
    known = _stage(job)
    if home:
        directory = _relative(directory, home)
    if known is None or known.directory != directory:
        stage = StageHome(job.completed, directory, job.attempt_id if known else 0)
        stages = (*(other for other in record.stages if other is not known), stage)
        job.training.revise(record, stages=stages)


def first_attempt_id(job: JobState) -> int:
    """Return the oldest attempt ID whose checkpoints the current resilient function may resume from."""
    return stage.attempt_id if (stage := _stage(job)) else 0


def _stage(job: JobState) -> StageHome | None:
    stages = job.training.record.stages if job.training.record else ()
    return next((stage for stage in stages if stage.function == job.completed), None)


def _relative(directory: str, home: str) -> str:
    """Return the path from `home` to `directory`, which stays the same if both are moved together."""
    down = directory.rstrip("/").split("/")
    up = home.rstrip("/").split("/")
    while down and up and down[0] == up[0]:
        del down[0], up[0]
    return "/".join([".."] * len(up) + down)
