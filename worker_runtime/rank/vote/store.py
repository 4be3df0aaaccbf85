"""Carries a vote through the round's store, which lasts even if the script destroys its process group.

Such a vote cannot be confused with the script's communication, and the ranks can abandon it. All ranks get the same
outcome, because only the first one that is written counts: that of the last rank to answer, or that of the first rank
to answer, which finds out whether the others can still come (`waits.py`).

The ranks poll, because no interrupt can end a wait inside the store's client.
"""

import enum
import time
from collections import deque
from collections.abc import Callable, Sequence
from datetime import timedelta
from itertools import zip_longest
from math import inf
from typing import Any, NamedTuple

import msgspec

from ....checkpoint_io.state.store_threads import StoreThreads
from ....protocol.optional.switches import STORE_VOTES
from ....protocol.reports.first_vote import LONG_WAIT_S
from ...collectives.operations import waiting_in_vote
from ...results.agreement import StepsDiffer
from ...shared.beat_page import W_WAITED
from .waits import Inquiry, Place, Question, WaitReporter, Whereabouts

FIRST_POLL_S = 0.00005
LONGEST_POLL_S = 0.25
POLL_GROWTH = 1.1
"""Polling prolongs a wait by at most a tenth."""
INQUIRE_EVERY_S = 0.25
WARN_AFTER_S = 10.0
CONNECT_S = 600.0
LIMIT_S = 86_400.0
"""Bounds the wait for all ranks in a job whose hang timeouts are off."""
RANKS_NAMED = 8
VOTES_REMEMBERED = 1000
_KEYS = ("answers", "count", "outcome")


class Ending(enum.Enum):
    COMPLETE = enum.auto()
    ELSEWHERE = enum.auto()
    """The missing ranks are waiting for those that have answered, or one has passed the step."""
    RANK_LEFT = enum.auto()
    """A missing rank has left its loop, or has stopped voting."""


class Outcome(NamedTuple):
    """The maxima of all ranks' numbers if the vote is complete, and otherwise the numbers of the first to answer."""

    ending: Ending
    numbers: tuple[int, ...]


class StoreVotes:
    """One rank's votes through the store of a round. Each has a name that is used only once.

    Attributes:
        report_first_vote: Gets the step and the missing ranks of each long wait, until `note_common_update`.
    """

    def __init__(
        self, connect: Callable[[], Any], rank: int, world_size: int, words: "memoryview[int]", soft_timeout_s: float
    ) -> None:
        """connect: makes one attempt to connect to the store. words: those of the rank's heartbeat page."""
        self._rank = rank
        self._world_size = world_size
        self._words = words
        self._soft_timeout_s = soft_timeout_s
        connection = StoreThreads().connect(connect, until=time.monotonic() + CONNECT_S)
        assert connection is not None, "only the end of the threads cancels a connection"
        self._store: Any = connection.inner
        self._store.set_timeout(timedelta(seconds=LIMIT_S))  # a frozen rank 0 is left to the hang timeouts too
        self.reporter = WaitReporter(self._store, connect, rank, world_size, words)
        self.report_first_vote: Callable[[int, tuple[int, ...]], None] | None = None
        self._concluded: deque[str] = deque(maxlen=VOTES_REMEMBERED)
        """The votes whose outcome this rank has written, and whose keys it has yet to delete."""

    def answer(self, name: str, numbers: Sequence[int]) -> bool:
        """Contribute this rank's numbers without waiting, and return whether it is the first to do so.

        The rank must not ask for the outcome of an earlier vote afterwards, which may have been deleted.
        """
        row = " ".join(str(int(number)) for number in (self._rank, *numbers))
        self._store.append(_key(name, "answers"), f"{row}\n")
        count: int = self._store.add(_key(name, "count"), 1)
        if count >= self._world_size:
            self._complete(name)
        return count == 1

    def _complete(self, name: str) -> None:
        rows = self._answers(name)
        if len(rows) < self._world_size:  # the count is not signed
            return
        earlier = list(self._concluded)
        self._concluded.clear()
        _, *maxima = map(max, zip_longest(*rows, fillvalue=0))  # a rank without an update has fewer numbers
        self._conclude(name, Outcome(Ending.COMPLETE, tuple(maxima)))
        for earlier_name in earlier:
            for key in _KEYS:
                self._store.delete_key(_key(earlier_name, key))

    def exchange(self, name: str, place: Place, numbers: Sequence[int]) -> Outcome:
        """Answer a vote to which other ranks may never come, and return its outcome.

        Raises:
            StepsDiffer: If a rank has not answered within `LIMIT_S`.
        """
        with self.reporter.voting(place), waiting_in_vote(place.step, self._world_size):
            outcome = self._exchange(name, place, numbers)
        if outcome is None:
            raise StepsDiffer(self._describe_wait(name, f"has voted in step {place.step}"))
        return outcome

    @STORE_VOTES.shared()
    def _exchange(self, name: str, place: Place, numbers: Sequence[int]) -> Outcome | None:
        is_first = self.answer(name, numbers)
        if not is_first:
            return self._poll(name, LIMIT_S)
        until = time.monotonic() + LIMIT_S
        report_at = time.monotonic() + LONG_WAIT_S
        inquiry = Inquiry(self._store, place, self._world_size, self._soft_timeout_s)
        outcome = self._poll(name, INQUIRE_EVERY_S)
        while outcome is None and time.monotonic() < until:
            if time.monotonic() >= report_at:
                report_at = inf
                self._report_long_wait(name, place.step)
            whereabouts = inquiry.advance()
            if whereabouts is Whereabouts.RANK_LEFT:
                return self._conclude(name, Outcome(Ending.RANK_LEFT, tuple(map(int, numbers))))
            if whereabouts is Whereabouts.ELSEWHERE:
                return self._conclude(name, Outcome(Ending.ELSEWHERE, tuple(map(int, numbers))))
            outcome = self._poll(name, INQUIRE_EVERY_S, first_pause_s=INQUIRE_EVERY_S / 10)
        return outcome

    def _report_long_wait(self, name: str, step: int) -> None:
        if self.report_first_vote is not None and (missing := self._missing(name)):
            self.report_first_vote(step, tuple(missing))

    @STORE_VOTES.shared()
    def note_common_update(self, step: int) -> None:
        """Report the first vote to which all ranks have come for an update. So they do not update in turn."""
        if self.report_first_vote is not None:
            self.report_first_vote(step, ())
            self.report_first_vote = None

    def await_all(self, name: str, doing: str, warn: Callable[[str], None] | None = None) -> tuple[int, ...]:
        """Return the maxima of a vote that this rank has answered, and to which all ranks must come.

        Args:
            doing: Where this rank is, as a phrase that follows "rank N".
            warn: Gets the description of a long wait, on one rank.

        Raises:
            StepsDiffer: If a rank has not answered within `LIMIT_S`.
        """
        with self.reporter.voting(Place(0, Question.MEETING)):
            outcome = self._poll(name, min(WARN_AFTER_S, self._soft_timeout_s / 2))
            if outcome is None and warn is not None:
                first_rank = self._answers(name)[0][0]
                if first_rank == self._rank:
                    warn(self._describe_wait(name, doing))
            outcome = outcome or self._poll(name, LIMIT_S)
        if outcome is None:
            raise StepsDiffer(self._describe_wait(name, doing))
        return outcome.numbers

    def _describe_wait(self, name: str, doing: str) -> str:
        return f"rank {self._rank} {doing}, and is waiting for ranks {self._missing(name)[:RANKS_NAMED]}"

    def _missing(self, name: str) -> list[int]:
        present = {row[0] for row in self._answers(name)}
        return [rank for rank in range(self._world_size) if rank not in present]

    def _answers(self, name: str) -> list[list[int]]:
        """Return a row for each rank that has answered: the rank, and then its numbers."""
        lines: list[bytes] = self._store.get(_key(name, "answers")).splitlines()
        return [list(map(int, line.split())) for line in lines]

    def _conclude(self, name: str, outcome: Outcome) -> Outcome:
        """Write the outcome, unless the vote has one. Return the one that counts."""
        self._concluded.append(name)
        first = self._store.compare_set(_key(name, "outcome"), "", msgspec.json.encode(outcome).decode())
        return msgspec.json.decode(first, type=Outcome)

    def _poll(self, name: str, limit_s: float, first_pause_s: float = FIRST_POLL_S) -> Outcome | None:
        key = _key(name, "outcome")
        until = time.monotonic() + limit_s
        pause_s = first_pause_s
        while not self._store.check([key]):
            if time.monotonic() > until:
                return None
            self._sleep(pause_s)
            pause_s = min(POLL_GROWTH * pause_s, LONGEST_POLL_S)
        return msgspec.json.decode(self._store.get(key), type=Outcome)

    def _sleep(self, seconds: float) -> None:
        """Straggler detection must not take a wait for other ranks as this rank's work."""
        began = time.monotonic_ns()
        time.sleep(seconds)
        self._words[W_WAITED] += time.monotonic_ns() - began


def _key(name: str, key: str) -> str:
    return f"perdure/vote/{name}/{key}"
