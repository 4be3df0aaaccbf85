"""Aborts gloo by shutting down its TCP connections and those to the store.

gloo has no abort, and a thread in one of its collectives waits in C++, where no signal handler runs. If a peer hangs or
its machine disappears, that wait lasts until the group's timeout, 30 minutes by default. But gloo does handle broken
connections: it fails the pending operations with an exception. So this module breaks the connections, and the
collective fails at once, on this rank and on its peers.

Finding the sockets
-------------------
Neither gloo nor torch exposes them, and the trainer's own sockets must stay intact. They are identified through /proc:

1. Each gloo device has one listening socket, and one epoll instance that watches the listener and every connection.
2. A listener that appears while torch creates a process group is taken to be gloo's. `hooks.py` wraps the creation in
   `GlooConnections.opening` for this purpose.
3. /proc/self/fdinfo lists the members of each epoll instance. An instance that contains such a listener is gloo's, and
   so are all its other sockets.

Connections to the store are recognized by their peer port.

Breaking them safely
--------------------
- Sockets are shut down, not closed. `shutdown` wakes the threads that wait on a socket and leaves the descriptor to its
  owner.
- Listeners are left alone, because gloo terminates the process if its listener breaks.
- Another thread may close a descriptor and reuse its number at any time. So each descriptor is duplicated first, and
  the duplicate is used only if it has the expected inode.

Two kinds of wait have no connection to break. `_knock` ends the wait for a peer that has not connected yet, and
`gloo_waits.py` ends a wait that gloo has lost track of. A group waits for its peers to connect while it is created, or
in any operation if it is lazy.
"""

import contextlib
import os
import re
import socket
import sys
import threading
from collections.abc import Generator, Iterable

KNOCKS = 4096
"""The maximum number of peers that `_knock` stands in for while a group is created."""
KNOCK_LIMIT_S = 0.2
"""The timeout for each connection of `_knock`."""

_FDS = "/proc/self/fd"
_TRUE_FOR_TORCH = ("1", "t", "true", "y", "yes")
_EPOLL = "anon_inode:[eventpoll]"
_WATCHED = re.compile(rb"^tfd: *(\d+) .* ino: *([0-9a-f]+)", re.MULTILINE)

_listeners: set[int] = set()
"""The listener inodes of all gloo devices. They are process-wide, because a device may outlive its round."""
_lazy_sizes: dict[int, int] = {}
"""The size of each lazy group that has not been aborted, by the inode of its listener."""


class GlooConnections:
    """Finds and shuts down the gloo and store connections of one round."""

    def __init__(self, store_port: int, world_size: int) -> None:
        self._store_port = store_port
        self._world_size = world_size
        self._knocked: set[int] = set()
        self._opening: list[set[int]] = []
        self._closed = False
        self._lock = threading.Lock()

    @contextlib.contextmanager
    def opening(self, group_size: int = 0) -> Generator[None]:
        """Record listening sockets that appear during the block as gloo's. Wrap torch's creation of a group in this."""
        is_lazy = os.environ.get("TORCH_GLOO_LAZY_INIT", "").lower() in _TRUE_FOR_TORCH
        before = {inode for _, inode in _fds()[0]}
        self._opening.append(before)
        try:
            yield
        finally:
            opened = _listening(_fds()[0], before)
            _listeners.update(opened)
            if is_lazy:
                _lazy_sizes.update(dict.fromkeys(opened, group_size))
            self._opening.remove(before)

    def close(self) -> None:
        """Disable `shut_down` when the round is over, because later connections may belong to the next round."""
        with self._lock:
            self._closed = True

    def shut_down(self) -> None:
        """Shut down every gloo and store connection of this round."""
        with self._lock:
            if self._closed:
                return
            sockets, epolls = _fds()
            # A group that is still being created has not recorded its listeners yet.
            fresh: set[int] = set()
            for before in list(self._opening):
                fresh |= _listening(sockets, before)
            marks = _listeners | fresh
            done = set[int]()
            for watched in map(_watched_by, epolls):
                if marks.intersection(watched.values()):
                    _shut_down(watched.items(), None)
                    done.update(watched.values())
            for fd, inode in sockets:
                if inode in fresh and inode not in self._knocked:
                    self._knocked.add(inode)
                    _knock(fd, min(self._world_size + 1, KNOCKS))
                elif inode in _lazy_sizes:
                    _knock(fd, _lazy_sizes.pop(inode))
            if self._store_port:
                _shut_down([(fd, inode) for fd, inode in sockets if inode not in done], self._store_port)


def _knock(listener: int, peers: int) -> None:
    """End a gloo device's wait for peers that may never connect, by connecting in their place and hanging up.

    For each pair of ranks, one side waits for a connection that starts with the pair's sequence number: 8 bytes,
    counted from 0 by the waiting device. Until the peer connects there is no socket to shut down. The awaited numbers
    are not visible, so all are tried. gloo accepts the connection, reads end-of-file and fails the wait.
    """
    with contextlib.suppress(OSError), socket.socket(fileno=os.dup(listener)) as copy:
        address = copy.getsockname()
        for number in range(peers):
            with socket.socket(copy.family, socket.SOCK_STREAM) as peer:
                peer.settimeout(KNOCK_LIMIT_S)
                peer.connect(address)
                peer.sendall(number.to_bytes(8, sys.byteorder))


def _fds() -> tuple[list[tuple[int, int]], list[int]]:
    """Return this process's sockets as (fd, inode) pairs, and the fds of its epoll instances."""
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


def _listening(sockets: list[tuple[int, int]], excluded: set[int]) -> set[int]:
    """Return the inodes of the listening sockets in `sockets`, except those in `excluded`."""
    found: set[int] = set()
    for fd, inode in sockets:
        if inode in excluded:
            continue
        with contextlib.suppress(OSError), socket.socket(fileno=os.dup(fd)) as copy:
            if copy.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
                found.add(inode)
    return found


def _watched_by(epoll: int) -> dict[int, int]:
    """Return the inode, by fd, of every file that an epoll instance watches."""
    try:
        with open(f"/proc/self/fdinfo/{epoll}", "rb", buffering=0) as file:
            text = file.read()
    except OSError:
        return {}
    return {int(fd): int(inode, 16) for fd, inode in _WATCHED.findall(text)}


def _shut_down(files: Iterable[tuple[int, int]], peer_port: int | None) -> None:
    """Shut down the TCP connections among these (fd, inode) pairs. With `peer_port`, only those to that port."""
    for fd, inode in files:
        with contextlib.suppress(OSError), contextlib.ExitStack() as cleanup:
            copy = os.dup(fd)
            cleanup.callback(os.close, copy)
            if os.fstat(copy).st_ino != inode:
                continue
            # Use the C class: `socket.socket` is 50% slower, and rank 0 has a connection to every rank.
            connection = socket.SocketType(fileno=copy)
            cleanup.callback(connection.detach)
            is_tcp = connection.family in (socket.AF_INET, socket.AF_INET6) and connection.type == socket.SOCK_STREAM
            if not is_tcp or connection.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
                continue
            if peer_port is None or connection.getpeername()[1] == peer_port:
                connection.shutdown(socket.SHUT_RDWR)
