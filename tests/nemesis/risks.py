"""Decides whether the job had a documented reason to lose more steps than its stated risk. Pure.

The controller reports such a loss itself, with a reason. Most reasons are true only after certain actions.
"""

from math import inf

from .floors import DAEMON_FAULTS, NODE_FAULTS, WRITER_FAULTS
from .history import History, LostWork
from .schedule import COMMANDS, ENDS, OUTAGES, STOPS, Kind

OF_TIMING = ("no_rescue", "late_checkpoint", "too_costly")
"""The moment of a single fault, or a busy machine, can cause these. floors.py checks them against the trace."""
STORAGE_FAULTS = OUTAGES | WRITER_FAULTS | DAEMON_FAULTS


def has_cause(history: History, loss: LostWork) -> bool:
    """Whether the actions can explain the reason that the controller has given."""
    episode = [action.kind for action in history.unsettled(loss.at, loss.at)]
    earlier = {action.kind for action in history.during(-inf, loss.at)}
    faults = [kind for kind in episode if kind is Kind.DRAIN or kind not in COMMANDS | ENDS]
    match loss.reason:
        case "second_fault":
            return len(faults) > 1
        case "abrupt_end":
            return not (STOPS | NODE_FAULTS).isdisjoint(episode)
        case "suspect_state":
            return not {Kind.RAISE, Kind.HANG, Kind.GPU_ERROR}.isdisjoint(episode)
        case "damaged_checkpoint":
            return Kind.DAMAGE in earlier
        case "failing_storage":  # a tier counts as failing until its next checkpoint
            return not STORAGE_FAULTS.isdisjoint(earlier)
        case "missing_checkpoint":
            return not STORAGE_FAULTS.isdisjoint(episode) or (len(faults) > 1 and not NODE_FAULTS.isdisjoint(faults))
    return loss.reason in OF_TIMING
