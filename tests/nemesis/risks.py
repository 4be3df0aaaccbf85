"""Decides whether the job had a documented reason to lose more steps than its stated risk. Pure.

The controller reports such a loss itself, with a reason. That reason must have affected the lost steps. `floors.py` and
`bridge/promises.py` check that the job could not have kept any of them.
"""

from math import inf

from .floors import DAEMON_FAULTS, NODE_FAULTS, SHORT_FREEZE_S, WRITER_FAULTS
from .history import History, LostWork, Point
from .schedule import COMMANDS, ENDS, NEEDS_MEGATRON, OUTAGES, SITE_OUTAGES, STEP_FAULTS, STOPS, Kind

STORAGE_FAULTS = OUTAGES | SITE_OUTAGES | WRITER_FAULTS | DAEMON_FAULTS | NEEDS_MEGATRON
SCRIPT_FAULTS = {Kind.RAISE, Kind.HANG, Kind.GPU_ERROR, *STEP_FAULTS}
"""These may cast doubt on the state."""


def has_cause(history: History, loss: LostWork) -> bool:
    """Whether the actions can explain the reason that the controller has given."""
    episode = [action.kind for action in history.unsettled(loss.at, loss.at)]
    faults = [kind for kind in episode if kind is Kind.DRAIN or kind not in COMMANDS | ENDS]
    since_kept = {action.kind for action in history.during(_kept_at(history, loss), loss.at)}
    has_storage_fault = not STORAGE_FAULTS.isdisjoint(since_kept)
    match loss.reason:
        case "second_fault":
            return len(faults) > 1
        case "abrupt_end":
            return not (STOPS | NODE_FAULTS).isdisjoint(episode)
        case "suspect_state":
            return not SCRIPT_FAULTS.isdisjoint(episode) or Kind.FAULTY_GPU in since_kept
        case "damaged_checkpoint":
            return any(action.step > loss.resume_step for action in _damage(history, loss))
        case "failing_storage":
            return has_storage_fault
        case "missing_checkpoint":
            return has_storage_fault or (len(faults) > 1 and not NODE_FAULTS.isdisjoint(faults))
        case "no_rescue" | "late_checkpoint" | "too_costly":
            return bool(episode) and (len(faults) > 1 or not _has_lost_settled_steps(history, loss))
    return False


def _damage(history: History, loss: LostWork) -> list:
    return [action for action in history.during(-inf, loss.at) if action.kind is Kind.DAMAGE]


def _kept_at(history: History, loss: LostWork) -> float:
    """Return when the step from which the job resumes was last finished, or when the training began."""
    finished = (note for note in history.notes if note.point is Point.FINISH and note.step == loss.resume_step)
    began = max((training.end for training in history.trainings if training.end < loss.at), default=-inf)
    return max((note.at for note in finished if began < note.at < loss.at), default=began)


def _has_lost_settled_steps(history: History, loss: LostWork) -> bool:
    """Whether the loss reaches below the start of a round that has had the time to store that step.

    The moment of one fault, or a busy machine, can only cost steps that were being saved.
    """
    trained = [round for round in history.rounds() if round.entered < loss.at and round.at_point(Point.FINISH)]
    failed = next((round for round in reversed(trained) if round.at_point(Point.FINISH)[0].at < loss.at), None)
    if failed is None or loss.resume_step >= failed.resumed_step:
        return False
    kinds = {action.kind for action in history.during(failed.entered, loss.at)}
    return failed.whole_until > failed.entered + SHORT_FREEZE_S and STORAGE_FAULTS.isdisjoint(kinds)
