"""A rank's access to what its checkpoint daemon has fetched ahead; `daemon/prefetch.py` is the other end.

Before a rank requests a sidecar or a chunk from another node, it asks its own daemon over a Unix socket. The reply is a
descriptor and a range in it, or that the rank must fetch the block itself. Both ends must belong to the same user.
After any failure the rank stops asking.

A rank that needs nothing more binds a socket name for the rest of the round. Unlike a message, this *mark* costs the
rank no wait, and also reaches a daemon that has yet to begin, or that is restarted during the training.
"""

import os
import select
import socket
import struct
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from time import monotonic
from typing import NamedTuple

import msgspec
from xxhash import xxh3_64

from ...protocol.host.files import read_at
from ...protocol.host.sockets import is_ready
from ...protocol.messages.shard_transfer import ReadLocations, ReadSidecar, ShardName
from ...protocol.run_files.keys import JobKeys
from ..format.sidecar import CHUNK, DataFile
from ..writer.offers import MemoryFile, is_same_user
from .connection import POLL_S, Connection
from .rate import FetchRate

REPLY_S = 5.0
"""How long a rank waits for its daemon, which may still be receiving the chunk."""
REPLY = struct.Struct("QQ")
"""A block's offset and size in the descriptor that comes with the reply."""


class BlockName(NamedTuple):
    """One chunk of a shard's data file, or the shard's sidecar if `file` is None."""

    shard: ShardName
    file: int | None = None
    chunk: int = 0


class Block(NamedTuple):
    """Where the bytes of a fetched sidecar or chunk are."""

    memory: MemoryFile
    at: int
    nbytes: int

    def read(self) -> bytes:
        return read_at(self.memory.fd, self.nbytes, self.at)


def is_released(address: str, rank: int) -> bool:
    """Whether `rank` has set its mark. Raises OSError."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as probe:
        return probe.connect_ex(_mark_name(address, rank)) == 0


def _mark_name(address: str, rank: int) -> str:
    return f"\0{address}/{rank}"


class Prefetched:
    """One rank's use of one round's prefetch. Thread-safe. Call `close` at the end of the round."""

    def __init__(self, address: str, rank: int) -> None:
        self.rate = FetchRate()
        """Measures what the rank fetches itself."""
        self._address = address
        self._rank = rank
        self._released = threading.Lock()
        """Acquired once, by the first call of `release` or `close`."""
        self._mark: socket.socket | None = None

    def take(self, name: BlockName, check: Callable[[], None]) -> Block | None:
        """Return a block, or None if this rank must fetch it. `check` ends the wait by raising."""
        if self._released.locked():
            return None
        try:
            return self._request(name, check)
        except OSError:
            self.release()
            return None

    def release(self) -> None:
        """Let the daemon stop fetching for this rank, and free what only this rank has needed."""
        if self._released.acquire(blocking=False):
            with suppress(OSError):  # the daemon also has a deadline
                self._mark = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
                self._mark.bind(_mark_name(self._address, self._rank))
                self._mark.shutdown(socket.SHUT_RD)

    def close(self) -> None:
        self._released.acquire(blocking=False)
        if self._mark is not None:
            self._mark.close()

    def _request(self, name: BlockName, check: Callable[[], None]) -> Block | None:
        until = monotonic() + REPLY_S
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK) as end:
            end.connect(f"\0{self._address}")
            if not is_same_user(end):
                raise PermissionError("the socket belongs to another user")
            end.send(msgspec.msgpack.encode(name))
            while not is_ready(end, select.POLLIN, POLL_S):
                check()
                if monotonic() >= until:
                    raise TimeoutError(f"no reply for {REPLY_S:g} s")
            reply, descriptors, _, _ = socket.recv_fds(end, REPLY.size, 1)
        files = [MemoryFile(descriptor) for descriptor in descriptors]
        if len(reply) != REPLY.size:
            raise ConnectionResetError("the daemon has not replied")
        if not files:
            return None
        return Block(files[0], *REPLY.unpack(reply))


class PrefetchedConnection(Connection):
    """A connection to another node that requests only what this node's daemon does not have."""

    def __init__(self, address: str, keys: JobKeys | None, prefetched: Prefetched) -> None:
        super().__init__(address, keys)
        self.rate = prefetched.rate
        self._prefetched = prefetched

    def read(self, request: ReadSidecar | ReadLocations) -> bytes:
        if isinstance(request, ReadSidecar):
            block = self._prefetched.take(BlockName(request.shard), self.check)
            if block is not None:
                return block.read()
        return super().read(request)

    def read_chunk(
        self, shard: ShardName, number: int, file: DataFile, parts: Sequence[tuple[int, memoryview]]
    ) -> None:
        self.check()
        chunk = parts[0][0] // CHUNK
        block = self._prefetched.take(BlockName(shard, number, chunk), self.check)
        with suppress(OSError):
            if block is not None and _fill(parts, block) == file.digests[chunk]:
                return
        super().read_chunk(shard, number, file, parts)


def _fill(parts: Sequence[tuple[int, memoryview]], block: Block) -> int:
    """Fill the buffers from a chunk. Return the digest of their contents, together with the bytes around them."""
    descriptor = block.memory.fd
    digest = xxh3_64()
    position = block.at
    for at, buffer in parts:
        start = block.at + at % CHUNK
        digest.update(read_at(descriptor, start - position, position))
        os.preadv(descriptor, [buffer], start)
        digest.update(buffer)
        position = start + len(buffer)
    digest.update(read_at(descriptor, block.at + block.nbytes - position, position))
    return digest.intdigest()
