"""A *roll call* gives the ranks the maxima of a few numbers, through the store of the default process group.

A collective that one rank does not enter is matched with that rank's next one, which hangs or corrupts data. A roll
call cannot be confused with the script's communication, and a rank may stop waiting for it. All ranks get the same
outcome, because only the first one that is written counts: that of the last rank to answer, or of the first to give up.

A rank that evaluates is only late, so it announces that work, and the others then wait longer.

The ranks poll, because no interrupt can end a wait inside the store's client.
"""

import time
from collections import deque
from collections.abc import Sequence
from itertools import islice
from typing import Any, NamedTuple

import msgspec
import torch.distributed as dist

from ....collectives.store import store_of
from ....rank.heartbeats.sampling import evaluation_timeout_s
from ....rank.link.supervision import supervision
from ....rank.round import Round
from ....results.agreement import StepsDiffer
from ....shared.beat_page import W_WAITED

FIRST_POLL_S = 0.00005
LONGEST_POLL_S = 0.25
POLL_GROWTH = 1.1
"""Polling prolongs a wait by at most a tenth."""
WORK_POLL_S = 1.0
LONGEST_WORK_S = 3600.0
WARN_AFTER_S = 10.0
LIMIT_S = 86_400.0
"""Bounds the wait for all ranks in a job whose hang timeouts are off."""
RANKS_NAMED = 8
CALLS_REMEMBERED = 1000
_KEYS = ("answers", "count", "outcome")


class Outcome(NamedTuple):
    """The maxima of all ranks' numbers if `is_complete`, and otherwise the numbers of the rank that has given up."""

    is_complete: bool
    numbers: tuple[int, ...]


class RollCalls:
    """One rank's part in the roll calls of a round. Each call has a name that is used only once."""

    def __init__(self, round: Round) -> None:
        self._round = round
        self._concluded: deque[str] = deque(maxlen=CALLS_REMEMBERED)
        """The calls whose outcome this rank has written, and whose keys it has yet to delete."""
        self._is_working = False
        self._awaits_work = True
        """False once announced work has not ended in time, because it may have needed this rank."""

    @property
    def _store(self) -> Any:
        return store_of(dist.group.WORLD)

    def _key(self, name: str, key: str) -> str:
        return f"perdure/roll-call/{self._round.index}/{name}/{key}"

    def begin_work(self) -> None:
        """Announce long work, which lasts until `end_work` or this rank's next answer."""
        if not self._is_working:
            self._is_working = True
            self._count_working(1)

    def end_work(self) -> None:
        if self._is_working:
            self._is_working = False
            self._count_working(-1)

    def _count_working(self, change: int = 0) -> int:
        return self._store.add(self._key("work", "count"), change)

    def answer(self, name: str, numbers: Sequence[int]) -> None:
        """Contribute this rank's numbers, without waiting. It must not ask for an earlier call's outcome afterwards."""
        self.end_work()
        row = " ".join(str(int(number)) for number in (self._round.rank, *numbers))
        self._store.append(self._key(name, "answers"), f"{row}\n")
        if self._store.add(self._key(name, "count"), 1) < self._round.world_size:
            return
        earlier = list(self._concluded)
        self._concluded.clear()
        _, *maxima = map(max, zip(*self._answers(name), strict=True))
        self._conclude(name, Outcome(is_complete=True, numbers=tuple(maxima)))
        for earlier_name in earlier:
            for key in _KEYS:
                self._store.delete_key(self._key(earlier_name, key))

    def give_up(self, name: str, numbers: Sequence[int]) -> Outcome:
        """End a call without the missing ranks, unless it has an outcome. Return its outcome."""
        return self._conclude(name, Outcome(is_complete=False, numbers=tuple(map(int, numbers))))

    def attend(self, name: str, numbers: Sequence[int], patience_s: float, *, expects_work: bool = False) -> Outcome:
        """Answer a call, and wait a limited time for the other ranks. expects_work: as if one had announced work."""
        self.answer(name, numbers)
        outcome = self._poll(name, patience_s / 2)
        if outcome is not None:
            return outcome
        # This waits for the GPU, whose collectives may be waiting for a slow or hung rank. That time must not count.
        with self._round.atomic():
            pass
        outcome = self._await_work(name, is_expected=expects_work) or self._poll(name, patience_s / 2)
        return outcome or self.give_up(name, numbers)

    def _await_work(self, name: str, *, is_expected: bool) -> Outcome | None:
        """Wait while another rank does announced work, for at most half of an evaluation's timeout."""

        def is_any_working() -> bool:
            return is_expected or self._count_working() > 0

        if not self._awaits_work or not is_any_working():
            return None
        limit_s = min(evaluation_timeout_s(self._round.settings), LONGEST_WORK_S)
        until = time.monotonic() + limit_s / 2
        with self._round.pause(max=limit_s):  # it also covers a working rank that waits for this one
            while time.monotonic() < until:
                outcome = self._poll(name, WORK_POLL_S, first_pause_s=LONGEST_POLL_S)
                if outcome is not None or not is_any_working():
                    return outcome
        self._awaits_work = False
        return None

    def await_all(self, name: str, place: str, rule: str | None = None) -> tuple[int, ...]:
        """Return the maxima of a call that this rank has answered. The hang timeouts apply as in a collective.

        Args:
            place: Where this rank is, as a phrase that follows "rank N".
            rule: What the script must do, for a warning about a long wait. Without it, there is no warning.

        Raises:
            StepsDiffer: If a rank has not answered within `LIMIT_S`.
        """
        round = self._round
        outcome = self._poll(name, min(WARN_AFTER_S, round.settings.soft_timeout / 2))
        if outcome is None and rule is not None:
            first_rank = self._answers(name)[0][0]
            if first_rank == round.rank:
                round.log(f"{self._describe_wait(name, place)}: {rule}", "warning")
        outcome = outcome or self._poll(name, LIMIT_S)
        if outcome is None:
            raise StepsDiffer(self._describe_wait(name, place))
        return outcome.numbers

    def _describe_wait(self, name: str, place: str) -> str:
        present = {row[0] for row in self._answers(name)}
        missing = (rank for rank in range(self._round.world_size) if rank not in present)
        return f"rank {self._round.rank} {place}, and is waiting for ranks {list(islice(missing, RANKS_NAMED))}"

    def _answers(self, name: str) -> list[list[int]]:
        """Return a row for each rank that has answered: the rank, and then its numbers."""
        lines: list[bytes] = self._store.get(self._key(name, "answers")).splitlines()
        return [list(map(int, line.split())) for line in lines]

    def _conclude(self, name: str, outcome: Outcome) -> Outcome:
        self._concluded.append(name)
        first = self._store.compare_set(self._key(name, "outcome"), "", msgspec.json.encode(outcome).decode())
        return msgspec.json.decode(first, type=Outcome)

    def _poll(self, name: str, limit_s: float, first_pause_s: float = FIRST_POLL_S) -> Outcome | None:
        key = self._key(name, "outcome")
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
        if self._round.supervised:
            supervision().page.words[W_WAITED] += time.monotonic_ns() - began
