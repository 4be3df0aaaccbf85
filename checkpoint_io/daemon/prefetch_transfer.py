"""Fetches what one rank will read: its own shard, and the tensors that its sidecar leaves to its replicas' shards.

Each shard comes from the location that the restore tries first (`restore/locate.py`). Nothing is reported as bad,
because the restore finds that out by itself.
"""

import errno
import os
from collections.abc import Container, Iterator
from contextlib import closing, suppress
from functools import partial
from pathlib import Path

from ...protocol.checkpoints import Resume, ShardPlace, Tier, places_of
from ...protocol.host.files import write_all
from ...protocol.host.grouping import grouped
from ...protocol.host.syscalls import memfd_create
from ...protocol.messages.agent_daemon import Begin
from ...protocol.messages.shard_transfer import ReadSidecar, ShardName
from ..fetch.connection import Connection, FetchError
from ..fetch.prefetched import Block, BlockName
from ..fetch.rate import FetchRate
from ..fetch.shard_copy import checked_sidecar
from ..format.names import local_name
from ..format.shards import read_sidecar
from ..format.sidecar import CHUNK, DataFile, Sidecar
from ..memory_budget import PREFETCH_RESERVE, prefetch_shortage
from ..storage.commits.stores import checkpoint_store
from ..storage.location import Location, location_of
from ..writer.offers import MemoryFile
from .prefetch_store import BlockStore


class Sources:
    """Where a node finds the shards of a checkpoint."""

    def __init__(self, resume: Resume, begin: Begin) -> None:
        self._resume = resume
        self._begin = begin
        self._stagers = {place.rank: place for place in places_of(resume.stagers)}
        self._holders = grouped((place.rank, place) for place in resume.places)

    def remote(self, rank: int) -> Iterator[tuple[ShardPlace, ShardName]]:
        """Yield the copies of a shard that a restore tries before any on this node, best first."""
        node = self._begin.node
        stager = self._stagers.get(rank)
        if stager is not None:
            if stager.node == node:
                return
            yield stager, ShardName(self._resume.save, rank, is_staged=True)
        holders = self._holders.get(rank, ())
        if holders and all(place.node != node for place in holders):
            yield holders[0], ShardName(self._resume.save, rank)

    def written_sidecar(self, rank: int) -> Sidecar | None:
        """Return a sidecar that needs no other node, such as the one that a rescue has written for a dead rank."""
        begin = self._begin
        save = self._resume.save
        directories: list[Location] = []
        if self._resume.writing is Tier.DURABLE and begin.save is not None:
            root = location_of(self._resume.directory or begin.save)
            directories += checkpoint_store(root).directories_around_commit(save)
        elif begin.local is not None:
            directories.append(Path(begin.local, begin.node, local_name(save)))
        for directory in directories:
            with suppress(FileNotFoundError):
                sidecar, _, _ = read_sidecar(directory, rank)
                return sidecar
        return None


class RankTransfer:
    """The prefetch for one rank, in one thread. Its memory is freed with the last of its blocks."""

    def __init__(self, rank: int, sources: Sources, store: BlockStore, begin: Begin, rate: FetchRate) -> None:
        self._rank = rank
        self._sources = sources
        self._store = store
        self._begin = begin
        self._rate = rate
        self._memory = MemoryFile(memfd_create("perdure-prefetch"))
        self._buffer = memoryview(bytearray(CHUNK))

    def run(self) -> None:
        """Raises Unwanted, FetchError, BadFormat, OSError. What has arrived by then stays usable."""
        own = self._fetch_shard(self._rank, None) or self._sources.written_sidecar(self._rank)
        if own is None:
            return
        present = {item.fqn for item in own.items}
        held = zip(own.writers, own.held, strict=False)
        for writer, names in grouped((writer, name) for writer, name in held if name not in present).items():
            self._fetch_shard(writer, set(names))

    def _fetch_shard(self, rank: int, names: Container[str] | None) -> Sidecar | None:
        """Fetch the named items of a shard, or all of it. Return its sidecar, or None if no other node serves it."""
        for place, shard in self._sources.remote(rank):
            with closing(Connection(place.address, self._begin.keys)) as connection:
                connection.check = partial(self._store.check_wanted, self._rank)
                connection.rate = self._rate
                sidecar = self._sidecar(connection, shard)
                if sidecar is None:
                    continue
                for number, chunk in _chunks_of(sidecar, names):
                    fetch = partial(self._fetch_chunk, connection, shard, number, sidecar.files[number], chunk)
                    self._store.add(BlockName(shard, number, chunk), self._rank, fetch)
                return sidecar
        return None

    def _sidecar(self, connection: Connection, shard: ShardName) -> Sidecar | None:
        name = BlockName(shard)
        try:
            self._store.add(name, self._rank, partial(self._fetch_sidecar, connection, shard))
        except FetchError as error:
            # A plain refusal is normal: the staging buffer is released once the shard is written.
            if not shard.is_staged or type(error) is not FetchError:
                raise
        block = self._store.wait_for(name, self._begin.limit_s)
        if block is None:
            return None
        return checked_sidecar(block.read(), shard.save, shard.rank)

    def _fetch_sidecar(self, connection: Connection, shard: ShardName) -> Block:
        data = connection.read(ReadSidecar(shard))
        checked_sidecar(data, shard.save, shard.rank)  # a rank would blame a damaged one on every copy
        return self._append(data)

    def _fetch_chunk(self, connection: Connection, shard: ShardName, number: int, file: DataFile, chunk: int) -> Block:
        at = chunk * CHUNK
        data = self._buffer[: file.size - at]
        if why := prefetch_shortage(self._store.held_bytes + len(data), PREFETCH_RESERVE):
            raise OSError(errno.ENOMEM, why)
        connection.read_chunk(shard, number, file, [(at, data)])
        return self._append(data)

    def _append(self, data: bytes | memoryview) -> Block:
        at = os.fstat(self._memory.fd).st_size
        write_all(self._memory.fd, data)
        return Block(self._memory, at, len(data))


def _chunks_of(sidecar: Sidecar, names: Container[str] | None) -> list[tuple[int, int]]:
    """Return the file number and the index of each chunk with a part of the named items, or of any item."""
    chunks: set[tuple[int, int]] = set()
    for item in sidecar.items:
        if names is None or item.fqn in names:
            last = (item.at + item.length - 1) // CHUNK
            chunks.update((item.file, chunk) for chunk in range(item.at // CHUNK, last + 1))
    # A restore reads the values first, and they are in the last file.
    return sorted(chunks, key=lambda chunk: (-chunk[0], chunk[1]))
