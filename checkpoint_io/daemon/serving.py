"""Answers the requests of one authenticated connection, in that connection's thread.

A request names a checkpoint, a rank and a file number. It can reach only two things: regular files in this node's local
directory, without following a symbolic link, and the staging buffers of the writers that the controller has named.
"""

import os
import socket
import stat
import threading
from collections import deque
from collections.abc import Generator, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import msgspec
from xxhash import xxh3_64

from ...protocol.checkpoints import SaveId, ShardPlace, ShardTable, places_of
from ...protocol.host.files import read_at
from ...protocol.messages.shard_transfer import (
    LENGTH,
    MESSAGE_LIMIT,
    PIECE_LIMIT,
    REQUESTS,
    Piece,
    ReadChunk,
    ReadLocations,
    ReadSidecar,
    Refused,
    Request,
    Sent,
    ShardName,
    framed,
)
from ..format.names import data_name, local_name, local_save, sidecar_name
from ..format.sidecar import CHUNK
from ..writer import offers

IDLE_S = 60.0
"""How long a client may neither send nor receive. One that still needs the daemon then connects again."""
TABLE_S = 10.0
"""How long a request waits for the controller's table, which may arrive later than the reader's rank assignment."""


class CannotRead(Exception):
    """A request cannot be answered. The message says why."""


class ServedShards:
    """What a daemon serves: its node's directory on the local tier, if any, and the controller's table. Thread-safe."""

    def __init__(self, directory: Path | None) -> None:
        self._directory = directory
        self._table: ShardTable | None = None
        self._places: dict[tuple[SaveId, int], list[ShardPlace]] = {}
        self._changed = threading.Condition()

    def set_table(self, table: ShardTable | None) -> None:
        with self._changed:
            if table == self._table:
                return
            self._table = table
            self._places = {}
            if table is not None:
                for place in places_of(table.holders):
                    self._places.setdefault((table.save, place.rank), []).append(place)
            self._changed.notify_all()

    def places(self, shard: ShardName) -> list[ShardPlace]:
        with self._changed:
            self._await_table(shard.save)
            return self._places.get((shard.save, shard.rank), [])

    def writer(self, shard: ShardName) -> str:
        """Return the address of the writer process that has staged a shard. Raises CannotRead."""
        with self._changed:
            table = self._await_table(shard.save)
        if table is not None and (address := dict(table.staged).get(shard.rank)):
            return address
        raise CannotRead("it is not in that node's memory")

    def _await_table(self, save: SaveId) -> ShardTable | None:
        if self._changed.wait_for(lambda: self._table is not None and self._table.save == save, TABLE_S):
            return self._table
        return None

    @contextmanager
    def open(self, save: SaveId, file: str) -> Generator[int]:
        """Open a file of a local checkpoint. Raises CannotRead."""
        name = local_name(save)
        if self._directory is None:
            raise CannotRead("the job has no local tier")
        if local_save(name) != save:
            raise CannotRead(f"invalid checkpoint name {name!r}")
        with ExitStack() as opened:
            try:
                root = os.open(self._directory, os.O_RDONLY | os.O_DIRECTORY)
                opened.callback(os.close, root)
                inner = os.open(name, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=root)
                opened.callback(os.close, inner)
                # Without O_NONBLOCK, opening a FIFO would block forever.
                descriptor = os.open(file, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=inner)
                opened.callback(os.close, descriptor)
            except OSError as error:
                raise CannotRead(f"{file} of {save} in {self._directory}: {error.strerror}") from None
            if not stat.S_ISREG(os.fstat(descriptor).st_mode):
                raise CannotRead(f"{file} of {save} is not a regular file")
            yield descriptor


class Session:
    """The daemon's end of one connection."""

    def __init__(self, end: socket.socket, shards: ServedShards) -> None:
        self._end = end
        self._shards = shards
        self._staged: dict[ShardName, tuple[bytes, tuple[offers.MemoryFile, ...]]] = {}
        """Keeps staging buffers readable, because a dead rank's writer may exit once it has written its shard."""

    def run(self) -> None:
        """Answer requests until the client leaves, or sends something else. Raises OSError."""
        self._end.settimeout(IDLE_S)
        with self._end.makefile("rb") as stream:
            while len(header := stream.read(LENGTH.size)) == LENGTH.size:
                (length,) = LENGTH.unpack(header)
                if length > MESSAGE_LIMIT:
                    return
                try:
                    reply = self._answer(REQUESTS.decode(stream.read(length)))
                except (CannotRead, msgspec.DecodeError) as error:
                    reply = Refused(str(error).encode(errors="backslashreplace").decode())  # a path need not be UTF-8
                self._end.sendall(framed(reply))

    def _answer(self, request: Request) -> Sent:
        shard = request.shard
        match request:
            case ReadLocations():
                self._send(msgspec.msgpack.encode(self._shards.places(shard)))
            case ReadSidecar() if shard.is_staged:
                sidecar, _ = self._staged_shard(shard)
                self._send(sidecar)
            case ReadSidecar():
                with self._shards.open(shard.save, sidecar_name(shard.rank)) as descriptor:
                    for _, piece in _pieces(descriptor, 0, os.fstat(descriptor).st_size):
                        self._send(piece)
            case ReadChunk() if shard.is_staged:
                _, files = self._staged_shard(shard)
                if request.file >= len(files):
                    raise CannotRead(f"it has no file {request.file}")
                return self._send_chunk(request, files[request.file].fd)
            case ReadChunk():
                with self._shards.open(shard.save, data_name(shard.rank, request.file)) as descriptor:
                    return self._send_chunk(request, descriptor)
        return Sent()

    def _staged_shard(self, shard: ShardName) -> tuple[bytes, tuple[offers.MemoryFile, ...]]:
        if shard not in self._staged:
            writer = self._shards.writer(shard)
            try:
                self._staged[shard] = offers.request(writer, shard.save, lambda: self._end.sendall(framed(Piece(0))))
            except OSError as error:
                raise CannotRead(f"not in memory: {error}") from None
        return self._staged[shard]

    def _send_chunk(self, request: ReadChunk, descriptor: int) -> Sent:
        """Read and hash the whole chunk, and send the requested parts."""
        begin, end = _checked_bounds(request, os.fstat(descriptor).st_size)
        unsent = deque(request.spans)
        chunk_digest = xxh3_64()
        sent_digest = xxh3_64()
        for at, piece in _pieces(descriptor, begin, end):
            chunk_digest.update(piece)
            piece_end = at + len(piece)
            while unsent and unsent[0][0] < piece_end:
                start, stop = unsent.popleft()
                if stop > piece_end:
                    unsent.appendleft((piece_end, stop))
                part = piece[start - at : stop - at]
                sent_digest.update(part)
                self._send(part)
        return Sent(chunk_digest.intdigest(), sent_digest.intdigest())

    def _send(self, data: bytes | memoryview) -> None:
        for at in range(0, len(data), PIECE_LIMIT):
            piece = data[at : at + PIECE_LIMIT]
            self._end.sendall(framed(Piece(len(piece))))
            self._end.sendall(piece)


def _checked_bounds(request: ReadChunk, size: int) -> tuple[int, int]:
    """Return the start and end of the requested chunk in a file of `size` bytes. Raises CannotRead."""
    if request.shard.is_staged:
        size = min(size, request.size)  # a staging buffer may be larger than its contents
    if size != request.size:
        raise CannotRead(f"file {request.file} has {size} bytes there, {request.size} were expected")
    begin = request.chunk * CHUNK
    end = min(begin + CHUNK, size)
    offsets = [begin, *(offset for span in request.spans for offset in span), end]
    if offsets != sorted(offsets):
        raise CannotRead(f"the requested ranges are not in order within bytes {begin} to {end}")
    return begin, end


def _pieces(descriptor: int, begin: int, end: int) -> Iterator[tuple[int, memoryview]]:
    """Yield the offset and the bytes of each piece in a range of a file. Raises CannotRead."""
    for at in range(begin, end, PIECE_LIMIT):
        nbytes = min(PIECE_LIMIT, end - at)
        try:
            data = read_at(descriptor, nbytes, at)
        except OSError as error:
            raise CannotRead(f"reading at byte {at}: {error.strerror}") from None
        if len(data) < nbytes:
            raise CannotRead(f"the file ended at byte {at + len(data)} while it was read")
        yield at, memoryview(data)
