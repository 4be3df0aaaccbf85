"""Saves without a controller: rank 0 publishes a save when every rank's shard is written.

For scripts that perdure does not run, and for `torch.distributed.checkpoint`'s way of saving (`drop_in`). Ranks tell
each other through a store, from threads: no collective here either. What a job under `perdure run` has beyond this is
the memory of a controller: fencing by rounds, retention, the choice of a save to resume from.

The thread is a daemon, and no pool's: a pool takes nothing more once the interpreter begins to exit, and what is
written by then would never be published.
"""

import threading
from collections.abc import Callable
from concurrent.futures import Future, InvalidStateError
from contextlib import suppress
from queue import SimpleQueue
from time import monotonic
from typing import Any

from torch.distributed import Store  # pyright: ignore[reportPrivateImportUsage]

from ...protocol.checkpoints import Publish, SaveEvent, SaveId, SaveReport, Tier
from ...protocol.errors import PerdureError
from ...protocol.host.forking import BetweenForks
from ..format.sidecar import Manifest, digest_of_save
from ..state.store_threads import FIRST_PAUSE_S, LONGEST_PAUSE_S

FAILED = "failed: "
HEARD_S = 5.0
"""For all ranks to have read that a save is published: the store may go with rank 0."""


class NotPublished(PerdureError, OSError):
    """Rank 0 has given the save up: it will never be published, and what is there of it may go."""


class Committer:
    """One rank's part in publishing what it and the others have written.

    connect: opens a connection to the store that all ranks share; None for a world of one. publish: called on rank 0.
    limit_s: from the first rank that is done to the last. folder_of: of a save, as this rank knows it, if the ranks
    might not have the same. Nothing here blocks but its own thread.
    """

    def __init__(
        self,
        rank: int,
        world_size: int,
        connect: Callable[[], Store] | None,
        publish: Callable[[Publish], Manifest],
        limit_s: float,
        folder_of: Callable[[SaveId], object] = str,
    ) -> None:
        self._folder_of = folder_of
        self._rank = rank
        self._world_size = world_size
        self._connect = connect
        self._store: Any = None
        self._lost = ""
        """Why the store is gone. It never comes back, and each further try would print a page."""
        self._publisher = publish
        self._limit_s = limit_s
        self._reports: SimpleQueue[SaveReport | None] = SimpleQueue()
        self._thread: threading.Thread | None = None
        self._closing = threading.Event()
        self._changed = threading.Condition()
        self._futures: dict[SaveId, Future[Manifest | None]] = {}
        """From `expect` until nothing more is to be done for the save."""

    def expect(self, save: SaveId) -> "Future[Manifest | None]":
        """Before the save is given to the writer. The future is done when it is published, by whichever rank."""
        future: Future[Manifest | None] = Future()
        future.set_running_or_notify_cancel()
        with self._changed:
            self._futures[save] = future
        if self._thread is None:
            self._thread = threading.Thread(target=self._work, name="perdure-commit", daemon=True)
            self._thread.start()
        return future

    def tell(self, report: SaveReport) -> None:
        """What a `Saver` tells: from its writer's thread."""
        if (
            report.tier is Tier.DURABLE
            and report.event in (SaveEvent.WRITTEN, SaveEvent.FAILED)
            and report.save in self._futures
        ):
            self._reports.put(report)

    def give_up(self, save: SaveId, why: str) -> None:
        """This rank cannot even begin to write `save`: the others must not wait for it."""
        self.tell(SaveReport(save, SaveEvent.FAILED, Tier.DURABLE, self._rank, "", self._world_size, why=why))

    def wait(self, timeout: float) -> list[SaveId]:
        """Until nothing is left to do; what still is after `timeout` seconds."""
        with self._changed:
            self._changed.wait_for(lambda: not self._futures, timeout)
            return list(self._futures)

    def close(self) -> None:
        """What was told is seen to; whatever else is expected has failed."""
        if self._thread is not None:
            self._reports.put(None)
            self._thread.join(HEARD_S)
            # It may be waiting for a rank that is gone, and must not be in the store's client when the process exits.
            self._closing.set()
            self._thread.join(HEARD_S)
        with self._changed:
            left = list(self._futures.values())
            self._futures.clear()
        for future in left:
            _settle(future, OSError("not every rank had written it by the end"))

    def _work(self) -> None:
        """Saves are committed in the order of their calls, which is the same on all ranks. One that fails at once is
        told of before an earlier one that is still being written: two ranks that each took what came first would wait
        for each other."""
        told: dict[SaveId, SaveReport] = {}
        while (report := self._reports.get()) is not None:
            if report.save in self._futures:
                told.setdefault(report.save, report)
            while (save := self._first()) in told:
                self._commit(told.pop(save), self._futures[save])

    def _first(self) -> SaveId | None:
        with self._changed:
            return next(iter(self._futures), None)

    def _commit(self, report: SaveReport, future: "Future[Manifest | None]") -> None:
        try:
            _settle(future, self._agree(report))
        except Exception as error:
            _settle(future, error)
        with suppress(OSError):  # whoever has not heard it in time will not
            self._see_heard(report.save)
        with self._changed:
            self._futures.pop(report.save, None)
            self._changed.notify_all()

    def _see_heard(self, save: SaveId) -> None:
        """Rank 0 may be about to leave, and the store with it: see to it that the others have the answer."""
        if self._store is None:
            return
        heard = f"{_key(save)}/heard"
        if self._rank != 0:
            self._ask("set", f"{heard}/{self._rank}", "")
            return
        everyone = [f"{heard}/{rank}" for rank in range(1, self._world_size)]
        self._wait(everyone, monotonic() + HEARD_S, "all ranks to have read it")

    def _agree(self, report: SaveReport) -> Manifest | None:
        mine = (
            FAILED + report.why
            if report.event is SaveEvent.FAILED
            else f"{report.digest.hex()} {self._folder_of(report.save)}"
        )
        if self._world_size == 1 or self._connect is None:
            return self._publish(report.save, [mine])
        key = _key(report.save)
        self._ask("set", f"{key}/{self._rank}", mine)
        deadline = monotonic() + self._limit_s
        if self._rank != 0:
            self._wait([f"{key}/published"], deadline, "rank 0 to publish")
            answer = self._ask("get", f"{key}/published").decode()
            if answer:
                raise NotPublished(answer)
            return None
        try:
            manifest = self._publish(report.save, self._collect(key, deadline))
        except Exception as error:
            self._ask("set", f"{key}/published", str(error) if isinstance(error, NotPublished) else _told(error))
            raise
        self._ask("set", f"{key}/published", "")
        return manifest

    def _collect(self, key: str, deadline: float) -> list[str]:
        said: list[str] = []
        for rank in range(self._world_size):
            self._wait([f"{key}/{rank}"], deadline, f"rank {rank} to write its shard")
            said.append(self._ask("get", f"{key}/{rank}").decode())
        return said

    def _wait(self, keys: list[str], deadline: float, whom: str) -> None:
        pause = FIRST_PAUSE_S
        # Asked again and again: the client's own wait cannot be ended, and an interpreter must not exit in it.
        while not self._ask("check", keys):
            if monotonic() >= deadline or self._closing.wait(min(pause, max(deadline - monotonic(), 0.0))):
                raise TimeoutError(f"waited in vain for {whom} (at most {self._limit_s:g} s)")
            pause = min(pause * 1.5, LONGEST_PAUSE_S)

    def _ask(self, what: str, *arguments: object) -> Any:
        """A call of the store. Raises ConnectionError."""
        if not self._lost:
            try:
                if self._store is None and self._connect is not None:
                    self._store = BetweenForks(self._connect)
                return getattr(self._store, what)(*arguments)
            except RuntimeError as error:  # every error of a store is one
                self._lost = str(error).partition("\n")[0]
        raise ConnectionError(f"the store of the process group, by which the ranks speak, is gone: {self._lost}")

    def _publish(self, save: SaveId, said: list[str]) -> Manifest:
        name = self._folder_of(save)
        failed = [f"rank {rank}: {text}" for rank, text in enumerate(said) if text.startswith(FAILED)]
        if failed:
            raise NotPublished(f"{name} is not published: {'; '.join(failed[:8])}")
        written = [text.partition(" ") for text in said]
        for rank, (_, _, folder) in enumerate(written):
            if folder != written[0][2]:
                raise NotPublished(
                    f"{name} is not published: rank {rank} was given {folder}, and all ranks must name the same folder"
                    " (one with the time in its name is not the same)"
                )
        digest = digest_of_save(bytes.fromhex(each) for each, _, _ in written)
        return self._publisher(Publish(save, self._world_size, digest))


def _told(error: Exception) -> str:
    return f"{type(error).__name__}: {error}"


def _settle(future: "Future[Manifest | None]", outcome: Manifest | Exception | None) -> None:
    with suppress(InvalidStateError):  # closed meanwhile
        if isinstance(outcome, Exception):
            future.set_exception(outcome)
        else:
            future.set_result(outcome)


def _key(save: SaveId) -> str:
    return f"perdure/save/{save.step}-{save.epoch:x}-{save.round}"
