"""Reads the shards of other nodes during one restore, over the rank's own connections.

A rank reads only the byte ranges that it needs, straight into its tensors. It needs all of its own shard, so it copies
that to its node's local tier if there is room, unless the checkpoint is still being written. The checkpoint then no
longer depends on the node that the rank has left.

A wait for another node has its own deadline, after which the next copy is tried, so it does not count as a hang.
"""

import errno
import os
import threading
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import cached_property, partial
from pathlib import Path
from queue import Empty, SimpleQueue
from time import monotonic, sleep

import msgspec

from ...protocol.checkpoints import SaveEvent, SaveId, SaveReport, ShardPlace, Tier
from ...protocol.host.background import start_thread
from ...protocol.messages.shard_transfer import ReadLocations, ReadSidecar, ShardName
from ...protocol.run_files.endpoint import Endpoint, EndpointError
from ...protocol.run_files.keys import JobKeys, KeysError, keys_for_rank
from ..fetch.connection import POLL_S, Connection, ConnectionFailed, FetchError, NoReply
from ..fetch.prefetched import Prefetched, PrefetchedConnection
from ..fetch.shard_copy import StoreError, copy_shard
from ..format.sidecar import DataFile, Sidecar
from ..settings import CheckpointSettings
from ..state.round_context import RoundContext
from ..writer.transfer import OnReport
from .locate import Fetched
from .read_watch import RESUME_WATCH, ReadProgress

LOCATE_S = 60.0
"""The timeout for a locator's answer."""
STORE_S = 60.0
"""How long a copy may make no progress. This covers the local disk: a silent daemon is given up sooner."""
IDLE_CONNECTIONS = 8


class CannotStore(OSError):
    """This node's local tier is full, failing or hung. The shard may be intact at its source."""


class Fetching:
    """Reads remote shards for one restore. Thread-safe. Its methods raise OSError. Always call `close`."""

    def __init__(
        self,
        settings: CheckpointSettings,
        context: RoundContext,
        report: OnReport,
        prefetched: Prefetched | None = None,
    ) -> None:
        self._settings = settings
        self._context = context
        self._report = report
        self._prefetched = prefetched
        self._lock = threading.Lock()
        self._idle: list[Connection] = []
        """The open connections that no thread uses, oldest first."""
        self._is_closed = False
        self._silence: str | None = None
        """The error of the latest daemon that did not reply."""

    def fetch(self, save: SaveId, place: ShardPlace) -> Fetched | None:
        """See `ShardLocations.fetch`."""
        if self._is_own_and_complete(place):
            with suppress(CannotStore):
                self.copy(save, place, ReadProgress("fetched").add)
                return None
        return self._open(place.address, ShardName(save, place.rank))

    def _is_own_and_complete(self, place: ShardPlace) -> bool:
        resume = self._context.resume
        if resume is None or resume.writing is not None:
            return False
        return (place.rank, resume.world_size) == (self._context.rank, self._context.world_size)

    def fetch_staged(self, save: SaveId, place: ShardPlace) -> Fetched:
        """Open a shard in another node's memory."""
        # Behind a firewall, each node would cost a timeout, whereas the files are about to be complete.
        if self._silence is not None:
            raise OSError(f"not tried after {self._silence}")
        return self._open(place.address, ShardName(save, place.rank, is_staged=True))

    def _open(self, address: str, shard: ShardName) -> Fetched:
        with self.connection(address) as connection:
            return Fetched(connection.read(ReadSidecar(shard)), _RemoteShard(self, address, shard))

    def copy(self, save: SaveId, place: ShardPlace, on_progress: Callable[[int], None]) -> None:
        """Copy a shard to this node's local tier, in a thread that a hung disk may keep. May raise CannotStore."""
        assert self._settings.local is not None
        into = Path(self._settings.local)
        events = SimpleQueue[int | Sidecar | Exception]()
        ended = threading.Event()

        def work() -> None:
            try:
                with self.connection(place.address, ended) as connection:
                    events.put(copy_shard(connection, ShardName(save, place.rank), into, events.put))
            except Exception as error:
                events.put(error)

        try:
            start_thread("perdure-fetch", work)
            while isinstance(event := self._next_event(events), int):
                on_progress(event)
        finally:
            ended.set()
        if isinstance(event, Exception):
            raise event
        # Report the new copy, so that the controller can delete it later.
        node = self._settings.node
        self._report(SaveReport(save, SaveEvent.WRITTEN, Tier.LOCAL, place.rank, node, event.world_size, event.nbytes))

    def _next_event(self, events: SimpleQueue[int | Sidecar | Exception]) -> int | Sidecar | Exception:
        until = monotonic() + STORE_S
        while monotonic() < until:
            with suppress(Empty):
                return events.get(timeout=POLL_S)
            RESUME_WATCH.on_progress()
        raise CannotStore(f"the copy to {self._settings.local} has made no progress for {STORE_S:g} s")

    def locate(self, save: SaveId, rank: int, address: str) -> tuple[ShardPlace, ...]:
        """Ask the locator at `address` which nodes have the shard of `rank`."""
        until = monotonic() + LOCATE_S
        with self.connection(address) as connection:
            # The locator may receive its table later than this rank received its assignment.
            while monotonic() < until:
                data = connection.read(ReadLocations(ShardName(save, rank)))
                if places := msgspec.msgpack.decode(data, type=tuple[ShardPlace, ...]):
                    return places
                sleep(POLL_S)
        raise OSError(f"the checkpoint daemon at {address} has not located shard {rank} within {LOCATE_S:g} s")

    def close(self) -> None:
        """Close the connections. Requests in other threads fail promptly. If this is interrupted, call it again."""
        with self._lock:
            self._is_closed = True
            for connection in self._idle:
                connection.close()
            self._idle.clear()

    @contextmanager
    def connection(self, address: str, ended: threading.Event | None = None) -> Generator[Connection]:
        """Lend a connection to this thread, and convert its errors to OSError. ended: cancels its requests."""
        connection = self._take_idle(address) or self._new_connection(address)
        connection.check = partial(self._check, ended)
        try:
            yield connection
        except ConnectionFailed as error:
            raise ConnectionError(errno.ECONNREFUSED, str(error)) from None
        except NoReply as error:
            self._silence = str(error)
            raise ConnectionError(errno.ETIMEDOUT, str(error)) from None
        except StoreError as error:
            raise CannotStore(str(error)) from None
        except (FetchError, msgspec.DecodeError) as error:
            raise OSError(str(error)) from None
        finally:
            with self._lock:
                self._idle.append(connection)
                if self._is_closed or len(self._idle) > IDLE_CONNECTIONS:
                    self._idle.pop(0).close()

    def _new_connection(self, address: str) -> Connection:
        if self._prefetched is None:
            return Connection(address, self._keys)
        return PrefetchedConnection(address, self._keys, self._prefetched)

    def _take_idle(self, address: str) -> Connection | None:
        with self._lock:
            for connection in reversed(self._idle):
                if connection.address == address:
                    self._idle.remove(connection)
                    return connection
        return None

    def _check(self, ended: threading.Event | None) -> None:
        if self._is_closed or (ended is not None and ended.is_set()):
            raise FetchError("the restore has already ended")
        RESUME_WATCH.on_progress()

    @cached_property
    def _keys(self) -> JobKeys | None:
        """The job's keys, found as agents find them. None if the job is unencrypted."""
        if not self._settings.keys:
            return None
        path = Path(self._settings.keys)
        try:
            endpoint = Endpoint.read(path.with_name("endpoint.json"))
            if endpoint is not None and not endpoint.server_public:
                return None
            return keys_for_rank(path, os.environ)
        except (EndpointError, KeysError) as error:
            raise OSError(f"cannot load the keys for connecting to checkpoint daemons: {error}") from None


@dataclass(frozen=True)
class _RemoteShard:
    """Implements `RemoteFiles`."""

    fetching: Fetching
    address: str
    shard: ShardName

    def read_chunk(
        self, number: int, file: DataFile, parts: Sequence[tuple[int, memoryview]], ended: threading.Event
    ) -> None:
        with self.fetching.connection(self.address, ended) as connection:
            connection.read_chunk(self.shard, number, file, parts)
