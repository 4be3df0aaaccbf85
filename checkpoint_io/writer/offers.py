"""Lets the restoring ranks of a node, and its checkpoint daemon, read a shard that is staged but not yet written.

A reader connects to the writer process through a Unix socket and names the checkpoint. It receives descriptors of a
sidecar and of the data files, the first of which is the staging buffer itself. Both ends must belong to the same user.
The sidecar's digests are computed while the writer owns the buffer, so a reader detects any later change of it.
"""

import os
import secrets
import socket
import struct
import weakref
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from time import monotonic
from typing import Protocol

import msgspec

from ...protocol.checkpoints import SaveId
from ...protocol.host.files import read_at, write_all
from ...protocol.host.syscalls import memfd_create

STALL_S = 120.0
"""How long a reader waits without progress while the writer hashes the buffer. Each tensor or chunk is progress."""
ACCEPT_S = 10.0
"""How long it waits for the first sign of life."""
POLL_S = 0.1
BACKLOG = 4096
"""The checkpoint daemon connects once for each of its readers, and a full backlog would refuse them."""
_CREDENTIALS = struct.Struct("iII")


class MemoryFile:
    """Owns a descriptor, which is closed with the last reference."""

    def __init__(self, descriptor: int) -> None:
        self.fd = descriptor
        weakref.finalize(self, os.close, descriptor)

    @classmethod
    def of(cls, data: bytes) -> "MemoryFile":
        file = cls(memfd_create("perdure-offer"))
        write_all(file.fd, data)
        return file

    def read(self) -> bytes:
        return read_at(self.fd, os.fstat(self.fd).st_size, 0)


class Shard(Protocol):
    """A staged shard. hashed_parts: grows while the buffer is being hashed."""

    hashed_parts: int

    def offer(self) -> Sequence[MemoryFile]: ...


def new_address() -> str:
    return f"perdure-{secrets.token_hex(8)}"


def listen(address: str) -> socket.socket:
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    try:
        listener.bind(f"\0{address}")
        listener.listen(BACKLOG)
    except OSError:
        listener.close()
        raise
    return listener


def is_same_user(end: socket.socket) -> bool:
    credentials = end.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    return _CREDENTIALS.unpack(credentials)[1] == os.geteuid()


def peer_pid(end: socket.socket) -> int:
    """Return the pid of the process that has created a socket pair."""
    credentials = end.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    return _CREDENTIALS.unpack(credentials)[0]


def answer(end: socket.socket, shard_of: Callable[[SaveId], Shard | None]) -> None:
    """Serve one reader, and close its connection. Each message without descriptors reports progress."""
    with end, suppress(OSError, msgspec.DecodeError), ThreadPoolExecutor(1, "perdure-offer") as pool:
        end.settimeout(STALL_S)
        if (shard := shard_of(msgspec.msgpack.decode(end.recv(64), type=SaveId))) is None:
            return
        offered = pool.submit(shard.offer)
        reported = -1
        while not offered.done():
            if reported != shard.hashed_parts:
                reported = shard.hashed_parts
                end.send(b".")
            wait([offered], POLL_S)
        if files := offered.result():
            socket.send_fds(end, [b"+"], [file.fd for file in files])


def request(
    address: str, save: SaveId, on_progress: Callable[[], None] = lambda: None
) -> tuple[bytes, tuple[MemoryFile, ...]]:
    """Return the sidecar and the data files of the shard that the writer at `address` has staged. Raises OSError."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as end:
        end.settimeout(POLL_S)  # so that the round can be interrupted
        end.connect(f"\0{address}")
        if not is_same_user(end):
            raise PermissionError("its writer process belongs to another user")
        end.send(msgspec.msgpack.encode(save))
        limit_s = ACCEPT_S
        while not (files := _receive(end, limit_s)):
            limit_s = STALL_S
            on_progress()
    return files[0].read(), tuple(files[1:])


def _receive(end: socket.socket, limit_s: float) -> list[MemoryFile]:
    until = monotonic() + limit_s
    while monotonic() < until:
        with suppress(TimeoutError):
            data, descriptors, _, _ = socket.recv_fds(end, 1, 3)
            if not data:
                raise OSError("its staging buffer has been released")
            return [MemoryFile(descriptor) for descriptor in descriptors]
    raise TimeoutError(f"its writer process has made no progress for {limit_s:g} s")
