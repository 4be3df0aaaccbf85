"""Moves a running job's durable tier to another directory, for `perdure set save=...`.

Rules:
1. A checkpoint's directory follows from its ID: those before the agreed step are in the former one. Writes and commits
   that are under way finish there, and rounds still resume from there.
2. Retention deletes nothing that is committed in a former directory, because a later attempt may not know of the move.
3. The new directory becomes the training's home with its first committed checkpoint. Only then do later attempts
   inherit it, so they never start from an empty directory.
4. The former home then gets a marker, which keeps a job with the old `save` from training its steps again.
5. All resilient functions of a script share one home. So only the first can move, and a move that has no checkpoint
   when the second begins is undone.
"""

from .....protocol.checkpoints import SaveId
from .....protocol.log_events.job import SettingsEvent
from .....protocol.settings import SAVE
from ...saves.tracking import outcomes
from ...state.job_state import JobState
from ...state.operator import DirectoryMove, RequestPhase
from . import operator_settings


def is_own(job: JobState, directory: str) -> bool:
    """Whether the job has saved to `directory` in this attempt, and has not left it for good."""
    moves = job.saves.moves
    return directory in (job.settings.save, *(move.former for move in moves.made)) and directory not in moves.left


def begin(job: JobState, first: SaveId, real_path: str) -> None:
    """Record that `save` is about to change, for the checkpoints from `first` on."""
    moves = job.saves.moves
    former = job.settings.save
    assert former is not None, "a running job cannot turn `save` on or off"
    moves.made.append(DirectoryMove(first, former))
    moves.home = moves.home or former
    moves.real_path = real_path


def confirm(job: JobState) -> bool:
    """Make the current directory the training's home, once it has a committed checkpoint."""
    moves = job.saves.moves
    training = job.training
    first = moves.made[-1].first
    if outcomes.of(job, first).stored < (first.round, first.step):
        return False
    records = job.saves.records.values()
    if not any(record.durable_is_good and not job.former_directory(record.save) for record in records):
        return False
    # An operator may have changed `save` back, and then the training has left no home.
    if moves.home != job.settings.save:
        moves.left += (moves.home,)
        if training.record:
            moves.left_paths += (training.record.directory,)
    moves.home = ""
    training.home = job.settings.save
    if (record := training.record) is not None:
        training.revise(record, directory=moves.real_path)
    operator_settings.store(job, [SAVE])
    job.touch_all()
    return True


def is_awaited(job: JobState) -> bool:
    """Whether an operator waits for the first checkpoint in a new directory."""
    saving = [pending for pending in job.operator.pending if pending.phase is RequestPhase.SAVING]
    return any(SAVE in pending.request.values for pending in saving)


def is_writing(job: JobState) -> bool:
    """Whether the first checkpoint in a new directory has begun, and its outcome is not known yet."""
    moves = job.saves.moves
    if not moves.home:
        return False
    first = moves.made[-1].first
    known = outcomes.of(job, first)
    return known.begun >= (first.round, first.step) and known.begun > max(known.stored, known.failed, known.skipped)


def undo(job: JobState) -> None:
    """Return to the home before the next resilient function, if the current directory has no checkpoint."""
    moves = job.saves.moves
    if home := moves.home:
        begin(job, SaveId(0, job.attempt_id, job.round.index + 1), "")
        text = operator_settings.apply(job, {SAVE: home})
        moves.home = ""
        why = "because the first resilient function has committed no checkpoint in the new directory"
        job.log(SettingsEvent(f"{text} again, {why}", level="warning"))
