"""Finds out whether the ranks that are missing from a vote are only late, or are themselves waiting for others.

The first rank in a vote opens an *inquiry*. A thread in each rank answers it with a report on the main thread. The vote
is abandoned if two inquiries in a row show every missing rank in the same wait, for a rank that has not come. Then no
rank can move until the voters do. Two are needed because the ranks report at different moments.

A rank that has passed the vote's step has answered differently in effect, so that ends the vote too.

A rank in an operation that all its participants have entered is not waiting. On a GPU, the host can be blocked behind
such operations for most of a step.

Some waits cannot be seen: those in C++ without torch's Flight Recorder, and those for a GPU with the GIL held. Only
there does a time limit stand in for the evidence. A wait through a file or a socket looks like work, and so ends as a
hang, or with the script's own timeout (`controller/core/policies/retries/first_vote.py`).
"""

import enum
import threading
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager, suppress
from functools import cache
from time import monotonic, monotonic_ns, time_ns
from typing import Any, NamedTuple

import msgspec

from ....checkpoint_io.state.store_threads import StoreThreads
from ....protocol.reports.position import Operation, ranks_of
from ...collectives.devices import has_queued_work, uses_cuda
from ...collectives.operations import has_flight_recorder, operations
from ...collectives.wait_probe import is_in_wait
from ...cpython.frames import main_frame, module_of
from ...shared.beat_page import W_AUTO, W_WAITED

REPORT_EVERY_S = 0.5
MOST_REQUESTS_PER_S = 8192
"""The ranks of a large job look for inquiries less often, because one thread serves the store."""
BLOCKED_AFTER_S = 0.6
"""A main thread that has run no Python for this long is blocked. That is over two automatic heartbeats."""
UNSEEN_WAIT_S = 10.0
"""How long a rank may be blocked where no wait can be seen, unless `soft_timeout` is short."""
_INQUIRIES = "perdure/waits/inquiries"


class Question(enum.IntEnum):
    """What a vote through the store decides, in the order of a step."""

    IDLE = enum.auto()
    """Whether all ranks have done nothing in the step."""
    UPDATE = enum.auto()
    END_OF_DATA = enum.auto()
    """Whether the step is the last one of only some ranks."""
    MEETING = enum.auto()
    """Anything to which all ranks must come. Such a vote is never abandoned."""


_SHARES_OF_LIMIT = {Question.IDLE: 0.25, Question.UPDATE: 1.0, Question.END_OF_DATA: 2.0}
"""A rank that is idle is often so alone, whereas all come to the last question unless they are late."""


class Place(NamedTuple):
    """Where a rank votes. If ranks wait for each other in different votes, the earliest one is abandoned.

    accepts_later_steps: a rank that has skipped a batch may come to this vote from a later step.
    """

    step: int
    question: Question
    accepts_later_steps: bool = False

    def is_before(self, other: "Place") -> bool:
        return self.question is not Question.MEETING and (self.step, self.question) < (other.step, other.question)


class Activity(enum.Enum):
    WORKING = enum.auto()
    VOTING = enum.auto()
    IN_OPERATION = enum.auto()
    """Blocked with a pending operation of torch.distributed."""
    UNSEEN = enum.auto()
    """Blocked, perhaps in a wait that cannot be seen."""
    LEFT = enum.auto()


class Report(msgspec.Struct, frozen=True, array_like=True):
    """What a rank's main thread is doing.

    place: its vote, if it is VOTING.
    begun, entered: see `Position`. `begun` is empty if the operation is not known.
    waited_ns: changes with each finished wait, which tells one `recv` from the next.
    """

    activity: Activity
    place: Place | None = None
    begun: tuple[Operation, ...] = ()
    entered: tuple[tuple[str, int], ...] = ()
    waited_ns: int = 0


class Reply(NamedTuple):
    inquiry: int
    report: Report
    step: int = 0


class Whereabouts(enum.Enum):
    UNKNOWN = enum.auto()
    """The missing ranks may still come."""
    ELSEWHERE = enum.auto()
    RANK_LEFT = enum.auto()


def are_all_waiting(reports: Sequence[Report], place: Place) -> bool:
    """Return whether no rank can move before the vote at `place` ends. A rank that is UNSEEN counts as waiting."""
    entered = [dict(report.entered) for report in reports]

    @cache
    def lacks_a_rank(collective: Operation) -> bool:
        if not collective.ranks:  # its participants are not known
            return True
        return any(entered[rank].get(collective.group, 0) < collective.number for rank in ranks_of(collective.ranks))

    def is_blocked(rank: int, operation: Operation) -> bool:
        if operation.number:
            return lacks_a_rank(operation)
        of_partners = (theirs for partner in ranks_of(operation.ranks) for theirs in reports[partner].begun)
        return not any(not theirs.number and rank in ranks_of(theirs.ranks) for theirs in of_partners)

    def is_waiting(rank: int, report: Report) -> bool:
        if report.place is not None:
            return not report.place.is_before(place)
        if report.begun:
            return any(is_blocked(rank, operation) for operation in report.begun)
        return report.activity is not Activity.WORKING

    return all(is_waiting(rank, report) for rank, report in enumerate(reports))


class Inquiry:
    """The questions that the first rank in a vote puts to all ranks, until that vote has an outcome."""

    def __init__(self, store: Any, place: Place, world_size: int, soft_timeout_s: float) -> None:
        self._store = store
        self._place = place
        self._world_size = world_size
        self._limit_s = _SHARES_OF_LIMIT[place.question] * min(UNSEEN_WAIT_S, soft_timeout_s / 4)
        self._number: int | None = None
        """The inquiry whose replies are awaited."""
        self._previous: list[Report] = []
        self._unchanged_since = monotonic()

    def advance(self) -> Whereabouts:
        """Read the replies, and ask again once they are complete. Call this repeatedly."""
        if self._number is None:
            self._ask()
            return Whereabouts.UNKNOWN
        stored: list[bytes] = self._store.multi_get([_key_of(rank) for rank in range(self._world_size)])
        replies = [msgspec.msgpack.decode(reply, type=Reply) for reply in stored]
        if any(reply.report.activity is Activity.LEFT for reply in replies):
            return Whereabouts.RANK_LEFT
        if not self._place.accepts_later_steps and any(reply.step > self._place.step for reply in replies):
            return Whereabouts.ELSEWHERE
        if has_queued_work():  # this rank's own collectives may be waiting for a late rank
            self._unchanged_since = monotonic()
        is_overdue = monotonic() - self._unchanged_since > self._limit_s
        may_hold_gil = uses_cuda() and is_overdue
        if not may_hold_gil and any(reply.inquiry < self._number for reply in replies):
            return Whereabouts.UNKNOWN
        reports = [reply.report if reply.inquiry >= self._number else Report(Activity.UNSEEN) for reply in replies]
        self._ask()
        return self._judge(reports, is_overdue=is_overdue)

    def _ask(self) -> None:
        self._number = self._store.add(_INQUIRIES, 1)

    def _judge(self, reports: list[Report], *, is_overdue: bool) -> Whereabouts:
        is_unchanged = reports == self._previous
        self._previous = reports
        all_wait = are_all_waiting(reports, self._place)
        if not all_wait or not is_unchanged:
            self._unchanged_since = monotonic()
        if any(report.activity is Activity.UNSEEN for report in reports):
            has_lasted = is_overdue
        else:
            has_lasted = is_unchanged
        if all_wait and has_lasted:
            return Whereabouts.ELSEWHERE
        return Whereabouts.UNKNOWN


class WaitReporter:
    """Answers the inquiries for one rank, from `start` until `stop`. Its methods are for the main thread.

    Attributes:
        step: The job's number of the running step.
    """

    def __init__(
        self, store: Any, connect: Callable[[], Any], rank: int, world_size: int, words: "memoryview[int]"
    ) -> None:
        """store: the main thread's connection. The other arguments are those of `StoreVotes`."""
        self.step = 0
        self._store = store
        self._connect = connect
        self._key = _key_of(rank)
        self._period_s = max(REPORT_EVERY_S, world_size / MOST_REQUESTS_PER_S)
        self._words = words
        self._threads = StoreThreads()
        self._began_ns = time_ns()
        self._place: Place | None = None
        self._has_recorder = False

    def start(self) -> None:
        self._store.set(self._key, msgspec.msgpack.encode(Reply(0, Report(Activity.WORKING))))
        self._threads.start(threading.Thread(target=self._run, name="perdure-waits", daemon=True))

    def stop(self) -> None:
        self._threads.end()

    def leave(self) -> None:
        """Let the other ranks train on without this one, which votes no more."""
        self.stop()
        self._store.set(self._key, msgspec.msgpack.encode(Reply(0, Report(Activity.LEFT))))

    @contextmanager
    def voting(self, place: Place) -> Generator[None]:
        self._place = place
        try:
            yield
        finally:
            self._place = None

    def _run(self) -> None:
        store = self._threads.connect(self._connect)
        answered = 0
        with suppress(RuntimeError):  # the store has ended with its round
            while store is not None and not self._threads.over.wait(self._period_s):
                inquiry: int = store.add(_INQUIRIES, 0)
                if inquiry > answered:
                    answered = inquiry
                    store.set(self._key, msgspec.msgpack.encode(Reply(inquiry, self._report(), self.step)))

    def _report(self) -> Report:
        try:
            return self._inspect_main_thread()
        except Exception:  # the main thread may be creating or destroying the process groups that are being inspected
            return Report(Activity.WORKING)

    def _inspect_main_thread(self) -> Report:
        place = self._place
        frame = main_frame()
        assert frame is not None
        is_in_call = is_in_wait(frame)
        is_blocked = monotonic_ns() - self._words[W_AUTO] > BLOCKED_AFTER_S * 1e9
        if place is None and not is_in_call and not is_blocked:
            return Report(Activity.WORKING)
        begun, entered = operations(self._began_ns)
        if place is not None:
            return Report(Activity.VOTING, place, begun, entered)
        self._has_recorder = self._has_recorder or has_flight_recorder()
        if not self._has_recorder:  # the numbers of the operations then differ between the ranks
            begun = ()
        if begun or is_in_call:
            return Report(Activity.IN_OPERATION, None, begun, entered, self._words[W_WAITED])
        may_wait_in_torch = uses_cuda() or module_of(frame).startswith("torch.")
        if may_wait_in_torch and not self._has_recorder:
            return Report(Activity.UNSEEN)
        return Report(Activity.WORKING)


def _key_of(rank: int) -> str:
    return f"perdure/waits/{rank}"
