"""Reports to the running round the changes that its saves cannot hold, and those that its resume lacks."""

from ....checkpoint_io.restore.plan import StateMismatch
from ....protocol.checkpoints import SaveId
from ...rank.process_hooks import current_round
from ...rank.round import Round
from ...resume_check.check import Doubt, current_check
from ...resume_check.lost_changes import LostChange, describe_outcome
from ..data.resizing import log_once
from ..walk.failures import NOT_SEARCHED
from ..walk.record import Aspect, UnsavedChange


def has_unsaved_state(unsaved_changes: list[UnsavedChange]) -> bool:
    """Return whether a save warns of a value among these changes, such as the state of an emulator.

    A hook or a class acts in every step, so equal steps show that its loss is harmless. A value may act much later.
    """
    return any(not each.is_quiet and each.aspect not in (Aspect.HOOKS, Aspect.CLASS) for each in unsaved_changes)


def doubt_earlier_resume(problem: str) -> None:
    """Note state that a save has found unsavable. A round's checkpoint may have lacked it before any save saw that."""
    check = current_check()
    if check.resumed_step is not None:
        check.note_doubt(lambda: Doubt(problem, is_lasting=True))


def note_lost_change(change: LostChange) -> None:
    """Note a change that the round's resume lacks. Raises StateMismatch if `inexact_data` refuses doubts."""
    round = current_round()
    if round is not None:
        change.note(round.settings, _resumed_save(round))


def note_failed_search() -> None:
    """Like `note_lost_change`, for a record that is empty or cannot be applied; see `walk/failures.py`."""
    note_lost_change(LostChange(str(NOT_SEARCHED), f"To continue, {NOT_SEARCHED.fix}", is_lasting=True))


def refuse_lost_change(change: LostChange) -> None:
    """Raise StateMismatch for saved values that have not come back, unless `inexact_data` allows that."""
    round = current_round()
    assert round is not None
    if round.settings.inexact_data != "allow":
        raise StateMismatch(_resumed_save(round), [change.refusal])
    round.log(f"{change.problem}. Training differs, which inexact_data=allow accepts", "warning")
    note_lost_change(change)


def warn_of_lost_change(change: LostChange, resume: str) -> None:
    """Log what a save cannot hold. resume: which resumes would lack it."""
    round = current_round()
    if round is not None:
        log_once(f"{change.problem}. {resume} {describe_outcome(round.settings)}. {change.fix}", "warning")
    if change.is_lasting:
        doubt_earlier_resume(change.problem)


def _resumed_save(round: Round) -> SaveId:
    """A trainer may also load a checkpoint that the controller has not chosen."""
    if round.resume is None:
        return SaveId(0, 0, 0)
    return round.resume.save
