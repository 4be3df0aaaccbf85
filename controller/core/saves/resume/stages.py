"""Decides which checkpoints the *stages* of a script share. A stage is a call of a resilient function.

1. A later stage does not resume the local checkpoints that it saved with another `trainer_save_dir`. The first stage's
   directory identifies the training, and two experiments may share it and differ only in a later stage.
2. A stage may declare that it starts from the previous one's checkpoints, as a second `pretrain()` of Megatron does.
3. If it also continues their steps, its local checkpoints displace the previous stage's. In a later attempt, that stage
   then resumes from them. Training it again would discard the work of both.
"""

from .....protocol.control.script_requests import CONTINUES_PREVIOUS, LOADS_PREVIOUS
from .....protocol.training import StageHome
from ...state.job_state import JobState
from ...state.saves import CheckpointRecord


def note_directory(job: JobState) -> None:
    """Record where the stage that is about to run saves its own durable checkpoints, and what it continues."""
    record = job.training.record
    home = job.training.home
    directory = job.settings.trainer_save_dir
    if record is None or not job.completed:
        return
    known = _stage(job, job.completed)
    continues = CONTINUES_PREVIOUS in job.script.asked
    has_save = job.settings.save is not None and not job.script.has_optional_save  # that serves only the first stage
    if has_save or directory is None:
        if known is None and not continues:
            return
        directory = known.directory if known else ""
    elif home:
        directory = _relative(directory, home)
    attempt_id = 0
    if known is not None:
        attempt_id = known.attempt_id if known.directory == directory else job.attempt_id
    stage = StageHome(job.completed, directory, attempt_id, continues)
    if stage != known:
        stages = (*(other for other in record.stages if other is not known), stage)
        job.training.revise(record, stages=stages)


def is_current(job: JobState, record: CheckpointRecord) -> bool:
    """Whether the checkpoint's stage has kept its directory since it saved the checkpoint."""
    stage = _stage(job, record.function)
    return stage is None or record.save.attempt_id >= stage.attempt_id


def shared_checkpoints(job: JobState) -> list[CheckpointRecord]:
    """Return the checkpoints of other stages that the current one may resume from."""
    records = job.saves.records.values()
    first = job.completed
    if LOADS_PREVIOUS in job.script.asked or CONTINUES_PREVIOUS in job.script.asked:
        first -= 1
        while _continues(job, first):
            first -= 1
    last = job.completed
    while _continues(job, last + 1):
        last += 1
    if first == last:
        return []
    earlier = [record for record in records if first <= record.function < job.completed]
    own = [record for record in records if record.function == job.completed]
    if any(record.durable_is_good for record in own):
        return earlier
    # A later stage's checkpoint is outdated if any stage before it has trained since.
    ages = [record.age for record in (*earlier, *own) if record.was_saved]
    if job.saves.base_age is not None:
        ages.append(job.saves.base_age)
    later = [record for record in records if job.completed < record.function <= last]
    return earlier + [record for record in later if not ages or record.age > max(ages)]


def _continues(job: JobState, function: int) -> bool:
    stage = _stage(job, function)
    return stage is not None and stage.continues


def _stage(job: JobState, function: int) -> StageHome | None:
    stages = job.training.record.stages if job.training.record else ()
    return next((stage for stage in stages if stage.function == function), None)


def _relative(directory: str, home: str) -> str:
    """Return the path from `home` to `directory`, which stays the same if both are moved together."""
    down = directory.rstrip("/").split("/")
    up = home.rstrip("/").split("/")
    while down and up and down[0] == up[0]:
        del down[0], up[0]
    return "/".join([".."] * len(up) + down)
