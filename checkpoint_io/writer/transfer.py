"""The deadline and the progress of a shard that is being written."""

import threading
from collections.abc import Callable
from concurrent.futures import Future
from math import inf
from time import monotonic

from msgspec.structs import replace

from ...protocol.checkpoints import SaveEvent, SaveReport
from ...protocol.host.background import start_thread
from ...protocol.progress import ProgressPacer
from .messages import WriteSave
from .shard_file import WrittenShard

POLL_S = 0.1


OnReport = Callable[[SaveReport], None]
"""Sends a report about a shard to the controller."""


class WriteTimeout(TimeoutError):
    """The deadline for writing a shard has passed."""


class Transfer:
    """Tracks one shard through its tiers. One thread advances it, and others may read it. Times are monotonic.

    moved_at: when bytes were last hashed or written.
    nbytes, total_bytes: how much of the current tier is written, and its size.
    """

    def __init__(self, began: float, world_size: int, stall_s: float, total_s: float = inf) -> None:
        """stall_s: the time allowed without progress. total_s: the time allowed from `began`, apart from queueing."""
        self.began = began
        self.stall_s = stall_s
        self._total_s = total_s
        self.moved_at = self._reported_at = monotonic()
        self.nbytes = self.total_bytes = 0
        self._until = began + total_s
        self._queued_at: float | None = None
        self._tier_began: float | None = None
        self._pacer = ProgressPacer(self.moved_at, world_size, min(stall_s, total_s))
        self._is_abandoned = False

    @classmethod
    def of(cls, order: WriteSave) -> "Transfer":
        total_s = order.deadline_s if order.is_total else inf
        transfer = cls(order.began, order.world_size, order.deadline_s, total_s)
        transfer._until += order.queued_s
        return transfer

    def enqueue(self) -> None:
        """Stop the clock, because the shard waits behind others, which have their own deadlines."""
        self._queued_at = monotonic()
        self._tier_began = None
        self.nbytes = 0

    def dequeue(self) -> None:
        self.advance()
        if self._queued_at is not None:
            self._until += self.moved_at - self._queued_at
        self._queued_at = None

    def begin_tier(self, total_bytes: int) -> None:
        self._tier_began = monotonic()
        self.nbytes = 0
        self.total_bytes = total_bytes

    def advance(self, nbytes: int = 0) -> None:
        self.moved_at, self.nbytes = monotonic(), min(self.nbytes + nbytes, self.total_bytes)

    @property
    def write_s(self) -> float:
        """The time since the write to the current tier began."""
        began = self._tier_began  # read once, because the writing thread may reset it
        if began is None:
            return 0.0
        return monotonic() - began

    @property
    def due(self) -> float:
        """When the shard fails unless it advances. For a queued shard, as if it left the queue now."""
        if (queued_at := self._queued_at) is not None:
            return monotonic() + min(self.stall_s, self._until - queued_at)
        return min(self.moved_at + self.stall_s, self._until)

    def check(self) -> None:
        """Raise WriteTimeout if the deadline has passed."""
        if monotonic() >= self._until:
            raise WriteTimeout(f"not written within {self._total_s:g} s of the save; the disk is too slow for it")
        if self._is_abandoned or monotonic() >= self.due:
            raise WriteTimeout(f"writing made no progress for {self.stall_s:g} s")

    def progress(self, shard: SaveReport, moved_at: float) -> SaveReport | None:
        """Return a progress report, if one is due. moved_at: when this shard, or the one ahead of it, last advanced."""
        now = monotonic()
        # Report only real progress, because a report extends the wait for this shard.
        if moved_at <= self._reported_at or not self._pacer.is_due(now):
            return None
        self._reported_at = now
        return replace(
            shard,
            event=SaveEvent.PROGRESS,
            nbytes=self.nbytes,
            total_bytes=self.total_bytes,
            seconds=now - self.began,
            write_s=self.write_s,
        )

    def written(self, shard: SaveReport, files: WrittenShard) -> SaveReport:
        """Return the report that the current tier is written."""
        return replace(
            shard,
            event=SaveEvent.WRITTEN,
            nbytes=files.nbytes,
            digest=files.digest,
            seconds=monotonic() - self.began,
            write_s=self.write_s,
        )

    def run[T](self, work: Callable[[], T], wait: Callable[[threading.Thread], object]) -> T:
        """Run `work` in a thread, because a file system may be frozen, and wait for it while it advances.

        `wait` is called repeatedly, and must join the thread briefly. `work` must call `check` before it publishes
        anything, which fails once the caller has stopped waiting. Raises WriteTimeout, or the error of `work`.
        """
        done = Future[T]()

        def run() -> None:
            try:
                done.set_result(work())
            except BaseException as error:
                done.set_exception(error)

        try:
            thread = start_thread("perdure-write", run)
            while not done.done():
                self.check()
                wait(thread)
        except BaseException:
            # The thread may still be running, and must not publish anything from now on.
            self._is_abandoned = True
            raise
        return done.result()

    def reporting(self, shard: SaveReport, send: OnReport) -> Callable[[threading.Thread], None]:
        """Return a `wait` function for `run` that sends progress reports about `shard`."""

        def wait(thread: threading.Thread) -> None:
            if report := self.progress(shard, self.moved_at):
                send(report)
            thread.join(POLL_S)

        return wait
