"""The *gate* before the update barrier, for ranks that can update alone.

A rank comes to the gate before its first update of a step. In a step without one, it comes at the end, and only if it
has communicated in that step. The ranks enter the barrier if all have come for an update. Otherwise the step is a
*miss*: the ranks train on, and its checkpoint moves to their next common step.

The wait is limited, because the missing rank may be in a collective of the script that follows the update.

Ranks at different steps belong together if all have communicated in those steps, as when a script all-reduces its
gradients and one rank has skipped a batch. Otherwise equal steps belong together, and the ranks that are ahead wait.
"""

from collections import deque
from math import inf
from typing import NamedTuple

from .roll_call import Outcome, RollCalls

MOST_MISSES = 3
MISS_PERIOD = 100
"""The gate closes after MOST_MISSES within this many roll calls."""


class _Answer(NamedTuple):
    """One rank's numbers, or their maxima. A flag is 0 or 1."""

    step: int
    negated_step: int
    updates: int = 0
    skips: int = 0
    is_quiet: int = 0
    has_left: int = 0


class Gate:
    """One rank's side of the gate in one round. All ranks see the same outcomes in the same order.

    Attributes:
        closed_from: The first boundary of ranks that have given up the barrier. None while the gate is in use.
        has_renumbered: Whether ranks at different steps have been found to belong together.
    """

    def __init__(self, calls: RollCalls) -> None:
        self.closed_from: float | None = None
        self.has_renumbered = False
        self._calls = calls
        self._number = 0
        self._misses: deque[int] = deque(maxlen=MOST_MISSES)
        self._is_epoch_uneven = False
        self._follows_uneven_epoch = False
        self._has_further_batches = False
        self._is_suspended = False
        """The other ranks are waiting for this one, in the script's code after their batch loops."""

    def note_uneven_epoch(self, *, has_further_batches: bool) -> None:
        """Note that some ranks have ended their epoch. The ranks' next updates together may have different steps."""
        self._is_epoch_uneven = True
        self._has_further_batches = has_further_batches

    def end_epoch(self) -> None:
        self._has_further_batches = False
        self._is_suspended = False

    def attend(self, step: int, patience_s: float, *, updates: bool, has_communicated: bool) -> int | None:
        """Return the number of the step if all ranks update in it, or if none does. Return None for a miss."""
        answer = _Answer(step, -step, updates=updates, skips=not updates, is_quiet=not has_communicated)
        while self.closed_from is None and not self._is_suspended:
            outcome = self._calls.attend(self._next_name(), answer, patience_s)
            ranks = _Answer(*outcome.numbers)
            lowest_step = -ranks.negated_step
            if self._are_together(outcome):
                self._is_epoch_uneven = False
                self._follows_uneven_epoch = False
                self.has_renumbered |= lowest_step != ranks.step
                return ranks.step
            if self._is_epoch_uneven and not outcome.is_complete and not ranks.has_left:
                self._suspend()
                continue
            self._count_miss(ranks)
            if step <= lowest_step:
                break
        return None

    def leave(self, step: int) -> None:
        """Let the other ranks train on without this one, whose loop has ended."""
        self._calls.give_up(self._next_name(), _Answer(step, -step, has_left=True))

    def _next_name(self) -> str:
        self._number += 1
        return f"gate-{self._number}"

    def _are_together(self, outcome: Outcome) -> bool:
        ranks = _Answer(*outcome.numbers)
        if not outcome.is_complete or (ranks.updates and ranks.skips):
            return False
        return ranks.step == -ranks.negated_step or not ranks.is_quiet or self._follows_uneven_epoch

    def _suspend(self) -> None:
        """Let the ranks with further batches finish their epoch alone. The others wait at the next roll call."""
        self._is_suspended = self._has_further_batches
        self._is_epoch_uneven = False
        self._follows_uneven_epoch = True

    def _count_miss(self, ranks: _Answer) -> None:
        self._misses.append(self._number)
        are_frequent = len(self._misses) == MOST_MISSES and self._number - self._misses[0] < MISS_PERIOD
        if ranks.has_left:
            self.closed_from = inf  # only the last checkpoint can have that rank's shard
        elif are_frequent:
            self.closed_from = ranks.step + 1
