"""Before each update, all ranks *vote*: each contributes a few numbers, and gets their maxima. Read `Vote.hold` first.

If all ranks update, the step can be saved and rescued. No rank changes its parameters until all have finished their
backward pass, so after a fault in that pass, every survivor still has the tensors of the step before. If the ranks
disagree, they train on, and a checkpoint moves to their next common step.

The vote has two transports:

- A collective, where all ranks are certain to come, as after a backward pass of DDP or FSDP.
- perdure's store (`store.py`), where a rank can update alone, as in local SGD or a pipeline. A collective that one rank
  leaves out would be matched with that rank's next one, which hangs or corrupts data.

A rank goes on alone only if another has answered differently or has left its loop, or if all missing ranks are
themselves waiting (`waits.py`). Time counts in one case: a rank that is blocked where no wait can be seen is taken to
be waiting after `UNSEEN_WAIT_S`. A rank that is late but working is left to the hang timeouts. A limit for that rank
would be simpler, but it takes a slow upload for a skipped update, and so moves checkpoints and gives up the rescue of a
hang.
"""

from collections import deque
from collections.abc import Sequence
from math import inf
from typing import NamedTuple

import torch

from ...collectives.operations import count_operations
from ...results.agreement import maximum
from ...results.device import CPU
from .store import Ending, StoreVotes
from .waits import Place, Question

MOST_DISAGREEMENTS = 3
DISAGREEMENT_PERIOD = 100
"""The ranks stop voting after MOST_DISAGREEMENTS within this many votes."""


class Ballot(NamedTuple):
    """What one rank contributes. `Tally` describes the fields.

    updates: False at the end of a step without an update.
    """

    step: int
    updates: bool = True
    outdated: bool = False
    refused: bool = False
    is_asked: bool = False
    excessive_ms: int = 0
    on_checkpoints: Sequence[int] = ()


class Tally(NamedTuple):
    """What all ranks learn in a vote.

    first, last: the lowest and the highest step of any rank.
    is_any_updating, is_any_skipping: a rank has come for an update, or after a step without one.
    is_any_quiet: a rank has not communicated in its step.
    outdated: the replicas must be searched for, as when they have diverged or a connection has failed.
    refused: a rank has found that a rescue would not be exact.
    is_asked: a stop has asked a rank which step it could save.
    excessive_ms: see `BoundaryCost`.
    on_checkpoints: the maxima of the numbers that decide on standby checkpoints and precautions.
    is_alone: this rank goes on without the others, so the other fields say nothing about them.
    """

    first: int
    last: int
    is_any_updating: bool = True
    is_any_skipping: bool = False
    is_any_quiet: bool = False
    outdated: bool = False
    refused: bool = False
    is_asked: bool = False
    excessive_ms: int = 0
    on_checkpoints: Sequence[int] = ()
    is_alone: bool = False


class Vote:
    """One rank's side of the votes of a round. All ranks see the same outcomes in the same order.

    Attributes:
        may_renumber: Whether ranks at different steps may update together. Their step is then the highest.
        store: The transport, or None for the collective. It must be the same on all ranks.
        ended_from: The first step boundary of ranks that have stopped voting. None while they vote.
    """

    def __init__(self, *, may_renumber: bool = False) -> None:
        self.may_renumber = may_renumber
        self.store: StoreVotes | None = None
        self.ended_from: float | None = None
        self._count = 0
        self._disagreements: deque[int] = deque(maxlen=MOST_DISAGREEMENTS)
        self._operations = 0
        """The number of torch.distributed operations before the running step."""
        self._is_epoch_uneven = False
        self._follows_uneven_epoch = False
        self._has_further_batches = False
        self._is_suspended = False
        """The other ranks are waiting for this one, in the script's code after their batch loops."""

    def hold(self, ballot: Ballot, device: torch.device = CPU) -> Tally:
        """Vote with the other ranks. The backward pass must be complete, or be queued on the stream of `device`."""
        # 1. With the collective, all ranks come, and their ballots belong together.
        if self.store is None:
            return _tally_of(maximum(_numbers_of(ballot, is_quiet=False), device))

        is_quiet = not self.has_communicated()
        numbers = _numbers_of(ballot, is_quiet=is_quiet)
        may_differ_in_steps = not is_quiet or self._is_epoch_uneven or self._follows_uneven_epoch
        place = Place(ballot.step, Question.UPDATE, accepts_later_steps=may_differ_in_steps)
        while self.ended_from is None and not self._is_suspended:
            # 2. Wait until all ranks have answered, or until it is certain that some cannot.
            self._count += 1
            outcome = self.store.exchange(f"update-{self._count}", place, numbers)
            tally = _tally_of(outcome.numbers)

            # 3. If all ranks update, or none does, the step is a common one.
            if outcome.ending is Ending.COMPLETE and self._belong_together(tally):
                self._is_epoch_uneven = False
                self._follows_uneven_epoch = False
                if ballot.updates:
                    self.store.note_common_update(tally.last)
                return tally

            # 4. Once a rank has left its loop, only the last checkpoint can have its shard.
            if outcome.ending is Ending.RANK_LEFT:
                self.ended_from = inf
                break

            # 5. Ranks with further batches finish an uneven epoch alone. The others wait for them in the next vote.
            if outcome.ending is Ending.ELSEWHERE and self._is_epoch_uneven:
                self._is_suspended = self._has_further_batches
                self._is_epoch_uneven = False
                self._follows_uneven_epoch = True
                continue

            # 6. The ranks disagree. Those that are behind go on alone, and those that are ahead vote again.
            if self._count_disagreement():
                self.ended_from = tally.last + 1
            if ballot.step <= tally.first:
                break
        return Tally(ballot.step, ballot.step, is_alone=True)

    def _belong_together(self, tally: Tally) -> bool:
        if tally.is_any_updating and tally.is_any_skipping:
            return False
        if tally.first == tally.last or self._follows_uneven_epoch:
            return True
        # A script that all-reduces its gradients has matched these steps itself, although a rank has skipped a batch.
        return not tally.is_any_quiet

    def _count_disagreement(self) -> bool:
        """Return whether disagreements have become so frequent that the ranks stop voting."""
        self._disagreements.append(self._count)
        if len(self._disagreements) < MOST_DISAGREEMENTS:
            return False
        return self._count - self._disagreements[0] < DISAGREEMENT_PERIOD

    # ---- what a loop reports for the store's transport ------------------------------------------------------------

    def begin_step(self) -> None:
        self._operations = count_operations()

    def has_communicated(self) -> bool:
        """Return whether this rank has started an operation of torch.distributed since `begin_step`."""
        return count_operations() != self._operations

    def note_uneven_epoch(self, *, has_further_batches: bool) -> None:
        """Note that some ranks have ended their epoch. The ranks' next updates together may have different steps."""
        self._is_epoch_uneven = True
        self._has_further_batches = has_further_batches

    def end_epoch(self) -> None:
        self._has_further_batches = False
        self._is_suspended = False


def _numbers_of(ballot: Ballot, *, is_quiet: bool) -> list[int]:
    return [
        -ballot.step,  # the maximum of these gives the lowest step
        ballot.step,
        ballot.updates,
        not ballot.updates,
        is_quiet,
        ballot.outdated,
        ballot.refused,
        ballot.is_asked,
        ballot.excessive_ms,
        *ballot.on_checkpoints,
    ]


def _tally_of(maxima: Sequence[int]) -> Tally:
    negated_first, last, updating, skipping, quiet, outdated, refused, asked, excessive_ms, *on_checkpoints = maxima
    return Tally(
        first=-negated_first,
        last=last,
        is_any_updating=bool(updating),
        is_any_skipping=bool(skipping),
        is_any_quiet=bool(quiet),
        outdated=bool(outdated),
        refused=bool(refused),
        is_asked=bool(asked),
        excessive_ms=excessive_ms,
        on_checkpoints=on_checkpoints,
    )
