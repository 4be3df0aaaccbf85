"""Records the small parts of a state at one moment, so that a resume can run code again that began at that moment.

That code makes its changes once more before the checkpoint is restored. A record has only what differs from the
set-up, so it would not undo a change that a later step had undone itself. `pin_differences` prevents that.
"""

from typing import Any

from ....checkpoint_io.state.objects.nodes import Form, Keeper, is_leaf
from .failures import NOT_SEARCHED, empty_record
from .record import UnsavedChange, read_record
from .recording import Recorder
from .restoring import Restoration, can_restore
from .tracker import Tracker


def record_small_parts(recorder: Recorder) -> tuple[Any, ...]:
    """Return a stored record of what differs from the set-up now, without anything that is large."""
    with recorder.tracker.guard:
        own = recorder.copy()
        own.at_boundary = True
        own.stands_alone = True
        return own.record(None, is_quick=False, is_thorough=False).record.stored()
    return empty_record().stored()


def restore_small_parts(tracker: Tracker, stored: tuple[Any, ...]) -> list[UnsavedChange]:
    """Apply a result of `record_small_parts` to the objects as they were built, and return what it has omitted."""
    record = read_record(stored)
    if not can_restore(tracker, record):
        return [NOT_SEARCHED]
    restoration = Restoration(tracker, record)
    restoration.prepare()
    restoration.finish({}, is_same_world=True)
    return restoration.unsaved_changes


def pin_differences(tracker: Tracker) -> None:
    """Make all later records include what differs from the set-up now."""
    with tracker.guard:
        _pin_differences(tracker)


def _pin_differences(tracker: Tracker) -> None:
    for node, difference in tracker.scan().items():
        if node.form is not Form.HOOKS and node.place.keeper in (Keeper.STATE_DICT, Keeper.NOBODY):
            for key in filter(is_leaf, difference.keys):
                tracker.pin(node, key)
    for node in tracker.changed_tensors(is_thorough=False):
        if node.value.requires_grad != tracker.tensors[node].requires_grad:
            tracker.pin_requires_grad(node)
