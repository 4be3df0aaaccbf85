"""Schedules the checkpoint daemon's orders: commit, prune, certify, replicate and copy. `execution.py` executes each.

Rules:
1. Orders are desired state. A withdrawn order that has not started is dropped. A finished order is repeated only if it
   was withdrawn and given again, or if a new session begins.
2. Each order runs in its own thread. On timeout the order is reported as failed and the thread is abandoned. A late
   success is still reported, and the same order is not started again while the thread lives. A transfer's timeout
   restarts whenever it advances, unless the user has set a total.
3. Transient errors are retried until the timeout, without blocking other orders, except at the end of the job. If the
   error may affect only this node, the commit is soon reported as delayed, so that another node can take it.
4. Commits run one at a time in the given order, oldest first, and so do deletions. If commits fall behind, the newest
   takes every other turn, because a restart waits for it. Each rank's shards have their own queue. The tiers share no
   queue and no limit, so slow durable storage cannot make the local tier fill up.
5. Nothing here raises: every failure is reported or logged.
6. Ownership of the directory is checked before every order, so a job that has lost it commits and deletes nothing.
7. Each change to the durable tier is fenced by the term of the controller that ordered it (`directory/fence.py`).
"""

import os
import time
import traceback
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial

import trio

from ...protocol.blocking import run_abandonable, wait_for
from ...protocol.checkpoints import (
    Certify,
    CommitOrder,
    ControllerTerm,
    CopyShard,
    DaemonOrders,
    Prune,
    Replicate,
    SaveEvent,
    SaveReport,
    ShardFailure,
    Sweep,
    Tier,
)
from ...protocol.host.background import start_thread
from ...protocol.host.files import FULL, TRANSIENT
from ...protocol.host.notes import Note, described
from ...protocol.messages.agent_daemon import AnOrder, Begin, describe, failures
from ...protocol.progress import LONGEST_S, REPORTS_PER_LIMIT, report_interval_s
from ..directory.claim import DirectoryInUse
from ..directory.fence import Fenced
from ..fetch.connection import FetchError
from ..fetch.shard_copy import StoreError
from ..format.names import named
from ..format.sidecar import BadFormat
from ..storage.commits.interface import CommitFailed
from ..storage.interface import Guard, unguarded
from .execution import OrderFailed, carry_out, carry_out_sweep

BACKLOG = 4
"""Commits have fallen behind if this many are waiting."""
STUCK_LIMIT = 8
"""With this many threads blocked on a tier, its further orders fail at once."""

FIRST_PAUSE_S = 1.0
LONGEST_PAUSE_S = 30.0
"""Bounds of the pause before a retry. Within them, the pause equals the time since the first attempt."""

DELAYED_S = 15.0
"""How long a commit is retried before it is reported as delayed."""

Reports = tuple[SaveReport, ...]
OnReport = Callable[[Reports], None]


class _OrderAttempt:
    """One attempt at a checkpoint daemon's order. A worker thread fills in the result; the trio thread reads it.

    why: the reason for failure; empty on success.
    errno: the error number of the failure, or 0.
    warnings: problems that did not make the order fail.
    differing: the names of the state entries whose contents differ between ranks.
    timeout: cancels the wait for the thread, which is then abandoned.
    """

    def __init__(self, order: AnOrder, term: ControllerTerm | None) -> None:
        self.order = order
        self.term = term
        self.reports: Reports = ()
        self.why = ""
        self.errno = 0
        self.failure = ShardFailure.ERROR
        self.warnings: list[str] = []
        self.differing: list[str] = []
        self.done = trio.Event()
        self.is_abandoned = False
        self.timeout = trio.CancelScope()
        self.began = time.monotonic()
        self.progress_reported_at = self.began


class _Lane:
    """A queue of orders of one kind, which run one at a time."""

    def __init__(self) -> None:
        self.is_busy = False
        self.queue: deque[AnOrder] = deque()
        self._has_skipped = False
        """Whether the previous order was taken out of turn."""

    def take(self) -> AnOrder:
        """Remove and return the next order. Commits of the same step always keep their order."""
        commits = [order for order in self.queue if isinstance(order, CommitOrder)]
        self._has_skipped = len(commits) >= BACKLOG and not self._has_skipped
        if not self._has_skipped:
            return self.queue.popleft()
        urgent = max(commits, key=_urgency)
        chosen = next(order for order in commits if order.save.step == urgent.save.step)
        self.queue.remove(chosen)
        return chosen


def _urgency(order: CommitOrder) -> tuple[bool, int, int, int]:
    """Return a key that is greatest for the checkpoint of `perdure checkpoint --keep`, or else for the newest."""
    return order.keeps, order.save.attempt_id, order.save.round, order.save.step


class Work:
    """The orders of one checkpoint daemon. Tasks run in `nursery`; `on_report` and `log` must not block.

    check_owner: called in a worker thread before a tier is changed; see `Ownership.check`.
    check_term: called in a worker thread before each change to the durable tier; see `Ownership.check_term`.
    """

    def __init__(
        self,
        begin: Begin,
        nursery: trio.Nursery,
        on_report: OnReport,
        log: Note,
        check_owner: Callable[[Tier], None] = lambda tier: None,
        check_term: Callable[[ControllerTerm | None], None] = lambda term: None,
    ) -> None:
        self._begin = begin
        self._nursery = nursery
        self._token = trio.lowlevel.current_trio_token()
        self._report = on_report
        self._log = log
        self._check_owner = check_owner
        self._check_term = check_term

        # What the controller wants.
        self._session = 0
        self._term: ControllerTerm | None = None
        self._wanted: frozenset[AnOrder] = frozenset()
        self._sweeps: tuple[Sweep, ...] = ()
        self._is_finishing = False
        """Whether the job is ending, so that failures are no longer retried."""
        self._changed = trio.Event()
        """Set when the orders change or the job ends."""

        # How far each order has come.
        self._lanes: dict[tuple[type[AnOrder], Tier, int | None], _Lane] = {}
        self._pending: set[AnOrder] = set()
        """The orders that are queued, running, or waiting for a retry."""
        self._deadlines: dict[AnOrder, float] = {}
        """The deadline of each pending order that has been started."""
        self._answered: set[AnOrder] = set()
        """The wanted orders that have ended in this session."""
        self._stuck: set[AnOrder] = set()
        """The orders whose abandoned threads are still alive."""
        self._order_ended = trio.Event()

        self._cancel_fd = os.eventfd(0)
        """Cancels the threads that fetch copies. Never closed, because a thread may outlive this object."""
        self._logged_differing: set[str] = set()

    def order(self, session: int, orders: DaemonOrders, term: ControllerTerm | None = None) -> None:
        """Replace the set of orders that the controller wants this daemon to execute, and start the new ones."""
        wanted: list[AnOrder] = [*orders.commit, *orders.prune, *orders.certify, *orders.replicate, *orders.copy]
        self._wanted = frozenset(wanted)
        self._sweeps = orders.sweep
        if session == self._session:
            self._answered &= self._wanted
        else:
            self._answered.clear()
        self._session = session
        self._term = term
        for order in wanted:
            if order not in self._answered and order not in self._pending:
                self._pending.add(order)
                self._queue(order)
        self._notify_change()

    async def finish(self) -> None:
        """Finish the ordered commits and deletions, cancel the transfers, and delete the job's leftover checkpoints."""
        self._wanted = frozenset(order for order in self._wanted if not isinstance(order, Replicate | CopyShard))
        self._is_finishing = True
        os.eventfd_write(self._cancel_fd, 1)
        self._notify_change()
        await self._until_ended(CommitOrder, Prune, Certify, CopyShard)
        for order in self._sweeps:
            await run_abandonable(self._sweep, order)
        await self._until_ended(Replicate)  # a cancelled transfer removes its files

    async def _until_ended(self, *kinds: type[AnOrder]) -> None:
        while any(isinstance(order, kinds) for order in self._pending):
            self._order_ended = trio.Event()
            await self._order_ended.wait()

    def _notify_change(self) -> None:
        self._changed.set()
        self._changed = trio.Event()

    # ---- queues -----------------------------------------------------------------------------------------------

    def _queue(self, order: AnOrder) -> None:
        lane = self._lanes.setdefault((type(order), _tier_of(order), _rank_of(order)), _Lane())
        lane.queue.append(order)
        if not lane.is_busy:
            lane.is_busy = True
            self._nursery.start_soon(self._drain, lane)

    async def _drain(self, lane: _Lane) -> None:
        while lane.queue:
            order = lane.take()
            if order in self._wanted:
                await self._try_once(order)
            else:
                self._end(order, ())
        lane.is_busy = False

    # ---- attempts and their outcomes --------------------------------------------------------------------------

    async def _try_once(self, order: AnOrder) -> None:
        """Make one attempt in a new thread. Then end the order, or schedule its retry."""
        if self._is_blocked(order):
            self._fail(order, "an earlier attempt is still blocked on the file system")
            return
        attempt = _OrderAttempt(order, self._term)
        start_thread(f"daemon {order}", self._run, attempt)
        is_first = order not in self._deadlines
        if is_first:
            self._deadlines[order] = trio.current_time() + self._begin.limit_s
        attempt.timeout.deadline = self._deadlines[order]
        with attempt.timeout:
            await attempt.done.wait()
        # A long transfer may fail late. The progress of further attempts that fail allows no more retries.
        if is_first:
            self._deadlines[order] = attempt.timeout.deadline

        if attempt.timeout.cancelled_caught:
            attempt.is_abandoned = True
            self._stuck.add(order)
            self._fail(order, f"not done within {self._begin.limit_s:g} s (save_timeout)")
        elif attempt.why:
            self._retry_or_fail(attempt, is_first=is_first)
        else:
            self._end(order, attempt.reports)

    def _is_blocked(self, order: AnOrder) -> bool:
        """Whether the order's own earlier thread is still blocked, or too many others on its tier are."""
        on_same_tier = [stuck for stuck in self._stuck if _tier_of(stuck) is _tier_of(order)]
        return order in self._stuck or len(on_same_tier) >= STUCK_LIMIT

    def _retry_or_fail(self, attempt: _OrderAttempt, *, is_first: bool) -> None:
        order = attempt.order
        if attempt.term != self._term and order in self._wanted:
            self._retry(order)  # the attempt may have met the fence of the controller that now repeats the order
            return
        is_last = self._is_finishing or trio.current_time() + self._pause_s(order) >= self._deadlines[order]
        if attempt.errno not in TRANSIENT or is_last or order not in self._wanted:
            self._fail(order, attempt.why, attempt.failure)
            return
        if is_first:
            self._log("warning", f"checkpoint daemon: cannot {describe(order)}: {attempt.why}; retrying")
        if isinstance(order, CommitOrder) and attempt.errno not in FULL and self._tried_s(order) >= DELAYED_S:
            self._report((SaveReport(order.save, SaveEvent.DELAYED, Tier.DURABLE, why=attempt.why),))
        self._retry(order)

    def _retry(self, order: AnOrder) -> None:
        self._nursery.start_soon(self._queue_later, order, self._changed)

    async def _queue_later(self, order: AnOrder, changed: trio.Event) -> None:
        # The order may have been withdrawn, or be due for its last attempt.
        await wait_for(changed, self._pause_s(order))
        self._queue(order)

    def _pause_s(self, order: AnOrder) -> float:
        return min(max(self._tried_s(order), FIRST_PAUSE_S), LONGEST_PAUSE_S)

    def _tried_s(self, order: AnOrder) -> float:
        """Return the seconds since the order's first attempt began."""
        return trio.current_time() - self._deadlines[order] + self._begin.limit_s

    def _fail(self, order: AnOrder, why: str, failure: ShardFailure = ShardFailure.ERROR) -> None:
        if order not in self._wanted:
            self._end(order, ())  # the checkpoint being replicated may have been deleted meanwhile
            return
        self._log("warning", f"checkpoint daemon: cannot {describe(order)}: {why}")
        self._end(order, failures((order,), self._begin.node, why, failure))

    def _end(self, order: AnOrder, reports: Reports) -> None:
        self._pending.discard(order)
        self._deadlines.pop(order, None)
        if order in self._wanted:
            self._answered.add(order)
        if reports:
            self._report(reports)
        self._order_ended.set()

    # ---- in worker threads ------------------------------------------------------------------------------------

    def _run(self, attempt: _OrderAttempt) -> None:
        """Execute the order, store the outcome in `attempt`, and notify the trio thread."""
        try:
            attempt.reports = self._execute(attempt)
        except OSError as error:
            attempt.why = str(error)
            attempt.errno = error.errno or 0
        except StoreError as error:
            attempt.why = str(error)
            attempt.failure = ShardFailure.NO_ROOM_FOR_COPY
        except (OrderFailed, DirectoryInUse, Fenced, CommitFailed, FetchError, BadFormat) as error:
            attempt.why = str(error)
        except Exception as error:
            traceback.print_exc()
            attempt.why = described(error)
        with suppress(trio.RunFinishedError):
            self._token.run_sync_soon(self._on_thread_ended, attempt)

    def _execute(self, attempt: _OrderAttempt) -> Reports:
        tier = _tier_of(attempt.order)
        self._check_owner(tier)
        guard = self._guard(tier, attempt.term)
        guard()
        on_progress = partial(self._forward_progress, attempt)
        check = partial(self._check_wanted, attempt)
        on_differing = attempt.differing.extend
        warn = attempt.warnings.append
        return carry_out(attempt.order, self._begin, on_differing, warn, self._cancel_fd, guard, on_progress, check)

    def _check_wanted(self, attempt: _OrderAttempt) -> None:
        """Cancel a copy that has timed out or is withdrawn. A new controller withdraws it only for a moment."""
        is_withdrawn = attempt.order not in self._wanted and attempt.term == self._term
        if attempt.is_abandoned or is_withdrawn or self._is_finishing:
            raise OrderFailed("the copy was cancelled")

    def _forward_progress(self, attempt: _OrderAttempt, _nbytes: int) -> None:
        """Notify the trio thread that a transfer advances, but not more often than the controller needs."""
        interval_s = min(LONGEST_S, self._begin.limit_s / REPORTS_PER_LIMIT)
        if isinstance(attempt.order, CopyShard):  # the deadline of a stop depends on its first reports
            elapsed_s = time.monotonic() - attempt.began
            interval_s = report_interval_s(elapsed_s, attempt.order.world_size, self._begin.limit_s)
        if time.monotonic() < attempt.progress_reported_at + interval_s:
            return
        attempt.progress_reported_at = time.monotonic()
        with suppress(trio.RunFinishedError):
            self._token.run_sync_soon(self._on_progress, attempt)

    def _sweep(self, order: Sweep) -> None:
        with suppress(DirectoryInUse, Fenced, OSError):
            self._check_owner(order.tier)
            carry_out_sweep(order, self._begin, self._guard(order.tier, self._term))

    def _guard(self, tier: Tier, term: ControllerTerm | None) -> Guard:
        if tier is Tier.DURABLE:
            return partial(self._check_term, term)
        return unguarded

    # ---- notifications from worker threads --------------------------------------------------------------------

    def _on_progress(self, attempt: _OrderAttempt) -> None:
        order = attempt.order
        if not self._begin.is_total:
            attempt.timeout.deadline = trio.current_time() + self._begin.limit_s
        if isinstance(order, CopyShard):
            self._report((order.report(SaveEvent.PROGRESS),))
            return
        assert isinstance(order, Replicate)
        self._report((SaveReport(order.save, SaveEvent.PROGRESS, Tier.LOCAL, order.place.rank, self._begin.node),))

    def _on_thread_ended(self, attempt: _OrderAttempt) -> None:
        self._log_differing(attempt.differing)
        for warning in attempt.warnings:
            self._log("warning", f"checkpoint daemon: {warning}")
        attempt.done.set()
        if attempt.is_abandoned:
            self._stuck.discard(attempt.order)
            if attempt.reports:
                self._report(attempt.reports)

    def _log_differing(self, differing: list[str]) -> None:
        """Log, once for each name, the state entries whose saved contents differ between ranks."""
        names = [name for name in dict.fromkeys(differing) if name not in self._logged_differing]
        if names:
            self._logged_differing.update(names)
            self._log("debug", f"saved separately for each rank, because the contents differ: {named(names)}")


def _tier_of(order: AnOrder) -> Tier:
    if isinstance(order, Prune):
        return order.tier
    if isinstance(order, Replicate):
        return Tier.LOCAL
    return Tier.DURABLE


def _rank_of(order: AnOrder) -> int | None:
    if isinstance(order, Replicate):
        return order.place.rank
    if isinstance(order, CopyShard):
        return order.rank
    return None
