"""Takes the snapshots of steps, and counts their calls."""

import sys

from perdure.worker_runtime.training.state.changes import THOROUGH_SNAPSHOTS, Changes


def settled(**entries):
    changes = Changes(entries, at_boundary=True)
    for _ in range(THOROUGH_SNAPSHOTS):
        snapshot(changes)
    return changes


def snapshot(changes):
    return changes.state_dict_beside({}, is_quick=True)


def python_calls(changes):
    events = []
    sys.setprofile(lambda frame, event, argument: events.append(event))
    try:
        snapshot(changes)
    finally:
        sys.setprofile(None)
    return events.count("call")
