"""Commits checkpoints without a controller: rank 0 commits when every rank has written its shard.

The drop-in functions (`drop_in`) use this. Ranks communicate through a store from background threads, without
collectives. Unlike under `perdure run`, there is no fencing by round, no retention and no choice of a checkpoint to
resume from.

The thread is a daemon thread rather than a pool, because a pool accepts no work once the interpreter starts to exit,
and a checkpoint that finishes then would never be committed.
"""

import threading
from collections.abc import Callable
from concurrent.futures import Future, InvalidStateError
from contextlib import suppress
from queue import Empty, SimpleQueue
from time import monotonic
from typing import Any

from torch.distributed import Store  # pyright: ignore[reportPrivateImportUsage]

from ...protocol.checkpoints import CommitOrder, SaveEvent, SaveId, SaveReport, Tier
from ...protocol.host.forking import ForkSafeProxy
from ...protocol.host.notes import described
from ...protocol.progress import report_interval_s
from ..format.names import save_key
from ..format.sidecar import Manifest, checkpoint_digest, decode_manifest, encode_manifest
from ..state.signed_store import ForgedValue
from ..state.store_threads import FIRST_PAUSE_S, LONGEST_PAUSE_S
from ..storage.commits.interface import NotPublished as NotPublished

FAILED = "failed: "
ACK_S = 5.0
"""Timeout for all ranks to read the result of a commit. The store may disappear when rank 0 exits."""


class Committer:
    """One rank's part in committing checkpoints without a controller. Store calls block only this object's thread.

    connect: opens a connection to the shared store; None in a world of one rank.
    commit: commits a checkpoint; called on rank 0.
    limit_s: how long a rank waits for the others while no shard advances.
    directory_of: returns this rank's directory for a checkpoint, to check that all ranks use the same.
    moved_at: returns the monotonic time at which this rank's writer last advanced.
    on_progress: called with the oldest pending checkpoint while the shard of any rank advances.
    """

    def __init__(
        self,
        rank: int,
        world_size: int,
        connect: Callable[[], Store] | None,
        commit: Callable[[CommitOrder], Manifest],
        limit_s: float,
        directory_of: Callable[[SaveId], object] = str,
        moved_at: Callable[[], float] = float,
        on_progress: Callable[[SaveId], None] = lambda save: None,
    ) -> None:
        self._moved_at = moved_at
        self._on_progress = on_progress
        self._interval_s = report_interval_s(0.0, world_size, limit_s)
        self._followed_at = self._advanced_at = self._streamed_at = self._counted_at = 0.0
        self._advances = 0
        """How often the ranks together have found that their shards advance."""
        self._directory_of = directory_of
        self._rank = rank
        self._world_size = world_size
        self._connect = connect
        self._store: Any = None
        self._lost: str | None = None
        """The error with which the store was lost. It never recovers, and each retry would print a long trace."""
        self._commit_order = commit
        self._limit_s = limit_s
        self._reports: SimpleQueue[SaveReport | None] = SimpleQueue()
        self._thread: threading.Thread | None = None
        self._closing = threading.Event()
        self._changed = threading.Condition()
        self._futures: dict[SaveId, Future[Manifest]] = {}
        """Pending checkpoints, from `expect` until the protocol has finished."""

    def expect(self, save: SaveId) -> "Future[Manifest]":
        """Register a checkpoint before it is written. The future completes when the checkpoint is committed."""
        future: Future[Manifest] = Future()
        future.set_running_or_notify_cancel()
        with self._changed:
            if not self._futures:
                self._followed_at = monotonic()  # a fast save needs no report
            self._futures[save] = future
        if self._thread is None:
            self._thread = threading.Thread(target=self._work, name="perdure-commit", daemon=True)
            self._thread.start()
        return future

    def on_report(self, report: SaveReport) -> None:
        """Receive a report from a `Saver`. Called in the writer client's thread."""
        if report.event is SaveEvent.PROGRESS:
            self._streamed_at = monotonic()
        if (
            report.tier is Tier.DURABLE
            and report.event in (SaveEvent.WRITTEN, SaveEvent.FAILED)
            and report.save in self._futures
        ):
            self._reports.put(report)

    def give_up(self, save: SaveId, why: str) -> None:
        """Report that this rank cannot write `save`, so that the other ranks do not wait for it."""
        self.on_report(SaveReport(save, SaveEvent.FAILED, Tier.DURABLE, self._rank, "", self._world_size, why=why))

    def wait(self, timeout: float) -> list[SaveId]:
        """Wait up to `timeout` seconds for all pending checkpoints, and return those that are still pending."""
        with self._changed:
            self._changed.wait_for(lambda: not self._futures, timeout)
            return list(self._futures)

    def close(self) -> None:
        """Process the shard reports received so far, and fail all other pending checkpoints."""
        if self._thread is not None:
            self._reports.put(None)
            self._thread.join(ACK_S)
            # The thread may be waiting for a dead rank, and must not be inside the store client at exit.
            self._closing.set()
            self._thread.join(ACK_S)
        with self._changed:
            left = list(self._futures.values())
            self._futures.clear()
        for future in left:
            _settle(future, OSError("not every rank had written the checkpoint at shutdown"))

    def _work(self) -> None:
        """Commit checkpoints in call order, which is the same on all ranks.

        An immediate failure is reported before an earlier checkpoint finishes, so ranks that handled reports in arrival
        order could deadlock.
        """
        reports: dict[SaveId, SaveReport] = {}
        while (report := self._next_report()) is not None:
            if report.save in self._futures:
                reports.setdefault(report.save, report)
            while (save := self._first()) in reports:
                self._commit(reports.pop(save), self._futures[save])

    def _next_report(self) -> SaveReport | None:
        while True:
            with suppress(Empty):
                return self._reports.get(timeout=self._interval_s)
            with suppress(OSError):  # the commit reports a lost store
                self._follow()

    def _follow(self) -> None:
        """Once in each interval, count this rank's progress in the store, and notice that of the other ranks."""
        if monotonic() < self._followed_at + self._interval_s or (save := self._first()) is None:
            return
        moved_at = max(self._moved_at(), self._streamed_at)
        own, self._counted_at, self._followed_at = int(moved_at > self._counted_at), moved_at, monotonic()
        key = f"perdure/save/{save.attempt_id:x}/advances"
        advances = self._call_store("add", key, own) if self._world_size > 1 and self._connect else self._advances + own
        if advances != self._advances:
            self._advances, self._advanced_at = advances, monotonic()
            self._on_progress(save)

    def _first(self) -> SaveId | None:
        with self._changed:
            return next(iter(self._futures), None)

    def _commit(self, report: SaveReport, future: "Future[Manifest]") -> None:
        try:
            _settle(future, self._agree(report))
        except Exception as error:
            _settle(future, error)
        with suppress(OSError):  # a rank that has not read the result by now never will
            self._acknowledge(report.save)
        with self._changed:
            self._futures.pop(report.save, None)
            self._changed.notify_all()

    def _acknowledge(self, save: SaveId) -> None:
        """Make rank 0 wait until all ranks have read a commit's result, because the store may exit with rank 0."""
        if self._store is None:
            return
        heard = f"{_key(save)}/heard"
        if self._rank != 0:
            self._call_store("set", f"{heard}/{self._rank}", "")
            return
        everyone = [f"{heard}/{rank}" for rank in range(1, self._world_size)]
        self._wait(everyone, monotonic() + ACK_S, "all ranks to have read it", is_total=True)

    def _agree(self, report: SaveReport) -> Manifest:
        mine = (
            FAILED + report.why
            if report.event is SaveEvent.FAILED
            else f"{report.digest.hex()} {self._directory_of(report.save)}"
        )
        if self._world_size == 1 or self._connect is None:
            return self._commit_results(report.save, [mine])
        key = _key(report.save)
        self._call_store("set", f"{key}/{self._rank}", mine)
        deadline = monotonic() + self._limit_s
        if self._rank != 0:
            self._wait([f"{key}/published"], deadline, "rank 0 to commit")
            answer = self._call_store("get", f"{key}/published").decode()
            if answer:
                raise NotPublished(answer)
            return decode_manifest(self._call_store("get", f"{key}/manifest"))
        try:
            manifest = self._commit_results(report.save, self._collect(key, deadline))
        except Exception as error:
            why = str(error) if isinstance(error, NotPublished) else described(error)
            self._call_store("set", f"{key}/published", why)
            raise
        self._call_store("set", f"{key}/manifest", encode_manifest(manifest))
        self._call_store("set", f"{key}/published", "")
        return manifest

    def _collect(self, key: str, deadline: float) -> list[str]:
        results: list[str] = []
        for rank in range(self._world_size):
            self._wait([f"{key}/{rank}"], deadline, f"rank {rank} to write its shard")
            results.append(self._call_store("get", f"{key}/{rank}").decode())
        return results

    def _wait(self, keys: list[str], deadline: float, whom: str, *, is_total: bool = False) -> None:
        pause = FIRST_PAUSE_S
        # Poll, because the client's blocking wait cannot be cancelled and the interpreter must not exit in it.
        while not self._call_store("check", keys):
            self._follow()
            if self._advanced_at and not is_total:
                deadline = max(deadline, self._advanced_at + self._limit_s)
            if monotonic() >= deadline or self._closing.wait(min(pause, max(deadline - monotonic(), 0.0))):
                raise TimeoutError(f"timed out waiting for {whom} (at most {self._limit_s:g} s without progress)")
            pause = min(pause * 1.5, LONGEST_PAUSE_S)

    def _call_store(self, what: str, *arguments: object) -> Any:
        """Call a method of the store. Raises ConnectionError, or NotPublished for a forged value."""
        if not self._lost:
            try:
                if self._store is None and self._connect is not None:
                    self._store = ForkSafeProxy(self._connect)
                return getattr(self._store, what)(*arguments)
            except ForgedValue as error:
                raise NotPublished(f"the checkpoint's commit cannot be confirmed: {error}") from None
            except RuntimeError as error:  # all store errors are RuntimeErrors
                self._lost = str(error).partition("\n")[0]
        raise ConnectionError(f"lost the connection to the process group's store: {self._lost}")

    def _commit_results(self, save: SaveId, results: list[str]) -> Manifest:
        name = self._directory_of(save)
        failed = [f"rank {rank}: {text}" for rank, text in enumerate(results) if text.startswith(FAILED)]
        if failed:
            raise NotPublished(f"{name} was not committed: {'; '.join(failed[:8])}")
        written = [text.partition(" ") for text in results]
        for rank, (_, _, directory) in enumerate(written):
            if directory != written[0][2]:
                raise NotPublished(
                    f"{name} was not committed: rank {rank} was given {directory}, but all ranks must pass the same "
                    "directory (a timestamp in its name may differ between ranks)"
                )
        digest = checkpoint_digest(bytes.fromhex(each) for each, _, _ in written)
        return self._commit_order(CommitOrder(save, self._world_size, digest))


def _settle(future: "Future[Manifest]", outcome: Manifest | Exception) -> None:
    with suppress(InvalidStateError):  # closed meanwhile
        if isinstance(outcome, Exception):
            future.set_exception(outcome)
        else:
            future.set_result(outcome)


def _key(save: SaveId) -> str:
    return f"perdure/save/{save_key(save)}"
