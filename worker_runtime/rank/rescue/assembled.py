"""State functions of perdure's framework integrations, which return only the parts of a state.

Such a function has a method `assemble`, which builds the state to save from the parts. The integration builds its
periodic checkpoints from the same parts, so the two need not be compared. Its attribute `next_work` is the long work
that the integration expects in the next step (`checkpoint_io/saving/precautions.py`).

The user has not asked for these snapshots. So a state that cannot be recorded, or only slowly, ends the rescues instead
of the training.
"""

from collections.abc import Callable, Mapping
from math import inf
from time import monotonic, thread_time
from typing import TYPE_CHECKING, Any, cast

if TYPE_CHECKING:  # a rank imports this module before it has torch
    from .snapshot import Snapshot, Snapshots

JUDGED_SNAPSHOTS = 20
FREE_S, AFFORDED_SHARE = 0.01, 0.03
"""The snapshot of a step is too slow if its CPU time is above both this time and this share of the step."""
FREE_CHANGES_S = 0.04
"""This much of the search for changes does not count, so that a model of many modules keeps its rescues."""


def is_assembled(state: object) -> bool:
    return callable(state) and hasattr(type(state), "assemble")


def assembled(state: object, entries: Mapping[str, Any]) -> Mapping[str, Any]:
    return cast("Any", state).assemble(entries) if is_assembled(state) else entries


def next_work_of(state: Any) -> int:
    return int(getattr(state, "next_work", 0))


def is_too_slow(cost_s: float, step_s: float) -> bool:
    return cost_s > max(FREE_S, AFFORDED_SHARE * step_s)


class AssembledStates:
    """Takes the snapshots of such functions in one round."""

    def __init__(self, snapshots: "Snapshots", refuse: Callable[[str], None]) -> None:
        self._snapshots = snapshots
        self._refuse = refuse
        self._count = 0
        self._began = monotonic()
        self._cheapest_s = inf

    def take(self, state: Any) -> "Snapshot | None":
        """Return a snapshot, which is empty after a refusal, or None if `state` is of another kind."""
        if not is_assembled(state):
            return None
        began = thread_time()
        try:
            snapshot = self._snapshots.take(state())
        except (TypeError, ValueError, AttributeError, LookupError) as error:
            self._refuse(f"has a state that cannot be recorded in every step: {error}")
            return self._snapshots.take({})
        self.note_cost(thread_time() - began, snapshot.late_s)
        return snapshot

    def note_cost(self, cost_s: float, late_s: float) -> None:
        """Count the CPU time of a snapshot, or of the part that the user has not asked for. It includes `late_s`."""
        cost_s -= min(late_s, FREE_CHANGES_S)
        self._count += 1
        self._cheapest_s = min(self._cheapest_s, cost_s)
        if self._count % JUDGED_SNAPSHOTS == 0:
            cost_s = self._cheapest_s
            step_s = (monotonic() - self._began) / JUDGED_SNAPSHOTS
            if is_too_slow(cost_s, step_s):
                self._refuse(f"has a state that takes {cost_s:.3f} s to record in each step of {step_s:.3f} s")
            self._began = monotonic()
            self._cheapest_s = inf
