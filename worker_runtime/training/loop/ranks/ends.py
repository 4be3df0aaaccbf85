"""Finds the steps that have the last batch of only some ranks, with few votes through the store.

Such a vote takes time in proportion to the ranks. So the ranks exchange their numbers of remaining steps in an epoch's
first step, and vote again only from the step in which the shortest loader ends. They count in the job's steps and not
in their own batches, because all must agree on which steps have a vote, even if one has skipped a batch.
"""

import enum
from typing import NamedTuple

from ....rank.vote.store import Ending, StoreVotes
from ....rank.vote.waits import Place, Question

MOST_ABANDONED = 3
"""The ranks stop asking if this many votes in a row are abandoned."""


class Ends(enum.Enum):
    ALIKE = enum.auto()
    """The step has the last batch of all ranks, or of none."""
    UNEVEN = enum.auto()
    UNKNOWN = enum.auto()
    """Some ranks have not come to the vote."""


class _Answer(NamedTuple):
    """One rank's numbers, or their maxima. A flag is 0 or 1."""

    is_last: int
    has_more: int
    lacks_length: int
    steps_left: int
    negated_steps_left: int


class DataEnds:
    """What all ranks of a round know alike about the ends of their loaders."""

    def __init__(self, *, asks_without_lengths: bool) -> None:
        """asks_without_lengths: the job is small enough for a vote in each step, if a loader's length is not known."""
        self._asks_without_lengths = asks_without_lengths
        self._first_end = 0
        """No rank has its last batch before this step."""
        self._are_equal = False
        """Whether all ranks have it in that step, unless one skips a batch."""
        self._lacks_lengths = False
        self._abandoned = 0

    def may_differ(self, step: int, *, is_uneven: bool, is_in_join: bool, counts_skips: bool) -> bool:
        """Return whether `step` needs a vote.

        is_uneven: the ranks have read different numbers of batches before.
        counts_skips: a batch that any rank skips advances the job's step.
        """
        if self._abandoned == MOST_ABANDONED:
            return False
        if is_in_join and not counts_skips:  # scripts use `Join` because their ranks skip batches
            return True
        if self._lacks_lengths:
            return self._asks_without_lengths or is_uneven or is_in_join
        if step == self._first_end:
            return is_uneven or not self._are_equal
        return step > self._first_end

    def compare(self, store: StoreVotes, step: int, steps_left: int | None, *, counts_skips: bool) -> Ends:
        """Vote at the end of `step`. steps_left: see `Alignment.compare_ends`."""
        known = steps_left or 0
        own = _Answer(
            is_last=steps_left == 0,
            has_more=steps_left != 0,
            lacks_length=steps_left is None,
            steps_left=known,
            negated_steps_left=-known,
        )
        outcome = store.exchange(f"end-{step}", Place(step, Question.END_OF_DATA), own)
        if outcome.ending is not Ending.COMPLETE:
            self._abandoned += 1
            return Ends.UNKNOWN
        self._abandoned = 0
        ranks = _Answer(*outcome.numbers)
        fewest = -ranks.negated_steps_left
        self._lacks_lengths = bool(ranks.lacks_length)
        self._are_equal = fewest == ranks.steps_left
        if not counts_skips and not self._are_equal:  # a rank that skips batches ends early, so ask again halfway
            fewest = (fewest + 1) // 2
        self._first_end = step + fewest
        if ranks.is_last and ranks.has_more:
            return Ends.UNEVEN
        return Ends.ALIKE
