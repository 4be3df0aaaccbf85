"""Decides which checkpoints the resilient functions of a script share, if it calls several in turn.

1. A later function does not resume the local checkpoints that it saved with another `trainer_save_dir`. The first
   function's directory identifies the training, and two experiments may share it and differ only in a later function.
2. A function may declare that it starts from the previous one's checkpoints, as a second `pretrain()` of Megatron does.
3. If it also continues their steps, its local checkpoints displace the previous function's. In a later attempt, that
   function then resumes from them. Training it again would discard the work of both.
"""

from .....protocol.control.script_requests import CONTINUES_PREVIOUS, LOADS_PREVIOUS
from .....protocol.training import FunctionHome
from ...state.job_state import JobState
from ...state.saves import CheckpointRecord


def note_directory(job: JobState) -> None:
    """Record where the function that is about to run saves its own durable checkpoints, and what it continues."""
    record = job.training.record
    home = job.training.home
    directory = job.settings.trainer_save_dir
    if record is None or not job.completed:
        return
    known = _home_of(job, job.completed)
    continues = CONTINUES_PREVIOUS in job.script.asked
    has_save = job.settings.save is not None and not job.script.has_optional_save  # that serves only the first function
    if has_save or directory is None:
        if known is None and not continues:
            return
        directory = known.directory if known else ""
    elif home:
        directory = _relative(directory, home)
    attempt_id = 0
    if known is not None:
        attempt_id = known.attempt_id if known.directory == directory else job.attempt_id
    current = FunctionHome(job.completed, directory, attempt_id, continues)
    if current != known:
        homes = (*(other for other in record.function_homes if other is not known), current)
        job.training.revise(record, function_homes=homes)


def is_current(job: JobState, record: CheckpointRecord) -> bool:
    """Whether the checkpoint's function has kept its directory since it saved the checkpoint."""
    home = _home_of(job, record.function)
    return home is None or record.save.attempt_id >= home.attempt_id


def shared_checkpoints(job: JobState) -> list[CheckpointRecord]:
    """Return the checkpoints of other functions that the current one may resume from."""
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
    # A later function's checkpoint is outdated if any function before it has trained since.
    ages = [record.age for record in (*earlier, *own) if record.was_saved]
    if job.saves.base_age is not None:
        ages.append(job.saves.base_age)
    later = [record for record in records if job.completed < record.function <= last]
    return earlier + [record for record in later if not ages or record.age > max(ages)]


def _continues(job: JobState, function: int) -> bool:
    home = _home_of(job, function)
    return home is not None and home.continues


def _home_of(job: JobState, function: int) -> FunctionHome | None:
    homes = job.training.record.function_homes if job.training.record else ()
    return next((home for home in homes if home.function == function), None)


def _relative(directory: str, home: str) -> str:
    """Return the path from `home` to `directory`, which stays the same if both are moved together."""
    down = directory.rstrip("/").split("/")
    up = home.rstrip("/").split("/")
    while down and up and down[0] == up[0]:
        del down[0], up[0]
    return "/".join([".."] * len(up) + down)
