"""An abort for gloo, which has none: shuts down the TCP connections of gloo, and those to the store.

A collective that waits for a silent peer then fails at once, here and at the peers. The listening sockets stay open,
because gloo ends the process when its listener breaks.

gloo's sockets are found by the kernel's lists: each gloo device has one epoll instance, which contains its listener and
all its connections. A listener that was opened while torch made a process group marks its epoll instance as gloo's. The
user's own sockets are in no such instance.

Other threads may close and reuse an fd at any moment. So a connection is shut down through a duplicate of its fd, if
the inode of that is the one in the epoll instance.
"""

import contextlib
import os
import re
import socket
import sys
import threading
from collections.abc import Generator

KNOCKS = 4096
"""The most peers that `_knock` plays."""
KNOCK_LIMIT_S = 0.2
"""How long each may take to connect."""

_FDS = "/proc/self/fd"
_EPOLL = "anon_inode:[eventpoll]"
_WATCHED = re.compile(rb"^tfd: *(\d+) .* ino: *([0-9a-f]+)", re.MULTILINE)


class _Known:
    """Inodes of the listeners of all gloo devices in this process: a device may outlive the round that opened it."""

    listeners: set[int] = set()


class GlooConnections:
    """The connections of one round that an abort shuts down."""

    def __init__(self, store_port: int, world_size: int) -> None:
        self._store_port = store_port
        self._world_size = world_size
        self._knocked: set[int] = set()
        self._opening: list[set[int]] = []
        self._closed = False
        self._lock = threading.Lock()

    @contextlib.contextmanager
    def opening(self) -> Generator[None]:
        """For the time in which torch makes a process group: its new listeners are gloo's."""
        before = _socket_inodes()
        self._opening.append(before)
        try:
            yield
        finally:
            _Known.listeners |= _listening(_fds()[0], before)
            self._opening.remove(before)

    def close(self) -> None:
        """The round is over: shut down nothing any more, since connections may be those of the next round."""
        with self._lock:
            self._closed = True

    def shut_down(self) -> int:
        """Shut down every connection of this round. Returns how many there were."""
        with self._lock:
            if self._closed:
                return 0
            sockets, epolls = _fds()
            fresh: set[int] = set()
            for before in list(self._opening):
                fresh |= _listening(sockets, before)
            marks = _Known.listeners | fresh
            count, done = 0, set[int]()
            for epoll in epolls:
                watched = _watched_by(epoll)
                if marks.intersection(watched.values()):
                    count += sum(_shut_down(fd, inode, None) for fd, inode in watched.items())
                    done.update(watched.values())
            for fd, inode in sockets:
                if inode in fresh and inode not in self._knocked:
                    self._knocked.add(inode)
                    _knock(fd, self._world_size)
            if self._store_port:
                count += sum(_shut_down(fd, inode, self._store_port) for fd, inode in sockets if inode not in done)
            return count


def _knock(listener: int, world_size: int) -> None:
    """End the wait of a gloo device for peers that may never connect: connect in their stead, and hang up.

    For each pair of ranks one side waits for a connection that begins with the pair's number: 8 bytes, counted from 0
    by the waiting device. Until the peer has connected there is no socket to shut down.
    """
    with contextlib.suppress(OSError), socket.socket(fileno=os.dup(listener)) as copy:
        address = copy.getsockname()
        for number in range(min(world_size + 1, KNOCKS)):
            with socket.socket(copy.family, socket.SOCK_STREAM) as peer:
                peer.settimeout(KNOCK_LIMIT_S)
                peer.connect(address)
                peer.sendall(number.to_bytes(8, sys.byteorder))


def _fds() -> tuple[list[tuple[int, int]], list[int]]:
    """The sockets of this process, each with fd and inode, and the fds of its epoll instances."""
    sockets: list[tuple[int, int]] = []
    epolls: list[int] = []
    for name in os.listdir(_FDS):
        try:
            target = os.readlink(f"{_FDS}/{name}")
        except OSError:
            continue
        if target.startswith("socket:["):
            sockets.append((int(name), int(target[8:-1])))
        elif target == _EPOLL:
            epolls.append(int(name))
    return sockets, epolls


def _socket_inodes() -> set[int]:
    return {inode for _, inode in _fds()[0]}


def _listening(sockets: list[tuple[int, int]], but: set[int]) -> set[int]:
    """The inodes of those that listen."""
    found: set[int] = set()
    for fd, inode in sockets:
        if inode in but:
            continue
        with contextlib.suppress(OSError), socket.socket(fileno=os.dup(fd)) as copy:
            if copy.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
                found.add(inode)
    return found


def _watched_by(epoll: int) -> dict[int, int]:
    """fd and inode of every file in an epoll instance."""
    try:
        with open(f"/proc/self/fdinfo/{epoll}", "rb", buffering=0) as file:
            text = file.read()
    except OSError:
        return {}
    return {int(fd): int(inode, 16) for fd, inode in _WATCHED.findall(text)}


def _shut_down(fd: int, inode: int, peer_port: int | None) -> bool:
    try:
        copy = os.dup(fd)
    except OSError:
        return False
    try:
        if os.fstat(copy).st_ino != inode:
            os.close(copy)
            return False
        # The class in C: `socket.socket` costs half as much again, and rank 0 has a connection to every rank.
        connection = socket.SocketType(fileno=copy)
    except OSError:
        os.close(copy)
        return False
    with contextlib.closing(connection):
        try:
            if connection.family not in (socket.AF_INET, socket.AF_INET6) or connection.type != socket.SOCK_STREAM:
                return False
            if connection.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
                return False
            if peer_port is not None and connection.getpeername()[1] != peer_port:
                return False
            connection.shutdown(socket.SHUT_RDWR)
        except OSError:
            return False
    return True
