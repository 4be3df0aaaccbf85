"""Finds the steps that train without an update that perdure sees, as when a CUDA graph is replayed. No IO.

Such a step has no vote and no snapshot, so it cannot be rescued. It looks like a skipped batch, except that the
state changes. To compare the state waits for the GPU, so a series of steps without an update is compared ever more
rarely, and not at all once the habit is known.
"""

from collections.abc import Callable

OBSTACLE = "changes its state in steps without a call of the optimizer, as when it replays a CUDA graph"
SEEN_STEPS = 100
"""The habit counts as over after this many steps in a row have had an update."""


class UnseenUpdates:
    """What one rank has observed in one round."""

    def __init__(self) -> None:
        self.is_habit = False
        self._updates = 0
        self._seen_steps = 0
        self._unseen_steps = 0

    def end_step(self, updates: int, has_state_changed: Callable[[], bool]) -> bool:
        """Return whether the step may have had an unseen update. updates: the number of those seen in the round."""
        if updates != self._updates:
            self._updates = updates
            self._unseen_steps = 0
            self._seen_steps += 1
            if self._seen_steps >= SEEN_STEPS:
                self.is_habit = False
            return False
        self._seen_steps = 0
        self._unseen_steps += 1
        is_power_of_two = self._unseen_steps.bit_count() == 1
        if is_power_of_two and not self.is_habit:
            self.is_habit = has_state_changed()
        return self.is_habit
