"""What remains of a walk after an unforeseen error in its search for changes (`protocol/optional/switches.py`).

The search only reads, so the training continues in place. Later records of that walk hold no change, and say so. An
error while a record is applied is a failure of the restore, and is not caught.
"""

from ....protocol.optional.switches import STATE_SEARCH
from .record import Aspect, Record, Severity, UnsavedChange

NOT_SEARCHED = UnsavedChange(
    path="<not searched>",
    aspect=Aspect.VARIABLE,
    key=None,
    name="whatever training has changed outside the state dicts",
    why="is not restored, because perdure's search for it has failed",
    fix="report that error, and resume from a checkpoint from before it",
    severity=Severity.COMPUTATION.value,
)


def empty_record() -> Record:
    return Record([], [], [NOT_SEARCHED], [])


def lacks_search(unsaved_changes: list[UnsavedChange]) -> bool:
    return any(unsaved.path == NOT_SEARCHED.path for unsaved in unsaved_changes)


class SearchGuard:
    """A `tolerant` guard that remembers an error for one walk. The passed variables have a walk of their own."""

    def __init__(self) -> None:
        self.has_failed = False

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> bool:
        if error is None or not STATE_SEARCH.absorb(error):
            return False
        self.has_failed = True
        return True
