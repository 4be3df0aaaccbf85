"""A listening socket that can pause: at its limit of open files a process must not go on accepting.

libzmq accepts by itself. When the kernel refuses it a descriptor it tries again at once, for ever, which takes a whole
core and fills the log. It cannot be told to stop, but the socket on which it listens is ours. So at the limit a packet
filter on that socket drops what comes from outside, and agents try to connect again by themselves. Connections that
wait already are turned away by a process started for that, since this one has no descriptor to accept them with. When
descriptors are free again, the filter is removed.
"""

import contextlib
import ctypes
import errno
import fcntl
import os
import resource
import socket
import struct
import sys

import trio

from .wire import WireError, tcp_address

RESERVE = 16
"""Descriptors that are held from the start and closed at the limit, for this process's own files (journal, log)."""
ROOM = 32
"""Descriptors that must be free before connections are accepted again; a quarter of the limit, if that is less."""
LOOK_S = 1.0
"""While paused, seconds between two looks for free descriptors: the kernel does not report them."""
DRAIN_S = 5.0
"""Seconds that turning away may take."""
MANY_DESCRIPTORS = 512
"""For more the kernel's table is grown beforehand: each time that it doubles, libzmq's thread stands for some 10 ms."""

EXHAUSTED = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM})
"""Errors of accept(2) that last until this process, or the machine, gives something back."""

_SO_ATTACH_FILTER, _SO_DETACH_FILTER = 26, 27
_DROP_ALL = struct.pack("HBBI", 0x06, 0, 0, 0)
"""A classic packet filter (BPF) of one step: keep 0 bytes of everything."""

_DRAIN = """
import socket
listening = socket.socket(fileno=0)
listening.setblocking(False)
try:
    while True: listening.accept()[0].close()
except OSError: pass
"""


class Listener:
    """The socket on which libzmq listens; it is open until `close`."""

    def __init__(self, host: str, port: int, backlog: int) -> None:
        """host: a numeric address, empty for all of them. Raises OSError."""
        self._socket = _listening(host, port, backlog)
        self._reserve: list[int] = []
        self._take_reserve()

    @property
    def address(self) -> str:
        """`tcp://host:port`, as libzmq wants it."""
        return tcp_address(*self._socket.getsockname()[:2])

    def descriptor(self) -> int:
        """A duplicate, which belongs to the caller."""
        return os.dup(self._socket.fileno())

    async def pause(self) -> bool:
        """Accept nothing from now on. False if this kernel has no packet filters."""
        try:
            filter_ = struct.pack("HP", 1, ctypes.addressof(_STEPS))
            self._socket.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, filter_)
        except OSError:
            return False
        await self._drain()
        self._free_reserve()
        return True

    async def wait_for_room(self) -> None:
        """Wait until descriptors are free again, then accept again."""
        while not self._has_room():  # noqa: ASYNC110  # the kernel does not report free descriptors
            await trio.sleep(LOOK_S)
        self._take_reserve()
        with contextlib.suppress(OSError):
            self._socket.setsockopt(socket.SOL_SOCKET, _SO_DETACH_FILTER, 0)

    def close(self) -> None:
        self._free_reserve()
        self._socket.close()

    async def _drain(self) -> None:
        """Turn away the connections that wait to be accepted: libzmq would try to accept them without end."""
        actions = [(os.POSIX_SPAWN_DUP2, self._socket.fileno(), 0)]
        program = [sys.executable, "-I", "-S", "-c", _DRAIN]
        try:
            # Unlike every other way to start a process, this one needs no descriptor.
            pid = os.posix_spawn(sys.executable, program, {}, file_actions=actions)  # noqa: ASYNC221  # takes a moment
        except OSError:
            return
        with trio.move_on_after(DRAIN_S, shield=True):
            await trio.to_thread.run_sync(os.waitpid, pid, 0, abandon_on_cancel=True)

    def _has_room(self) -> bool:
        # Tried by opening as many as are wanted: to count the open ones would need a descriptor.
        soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        wanted = min(RESERVE + ROOM, max(soft // 4, 1))
        taken: list[int] = []
        try:
            while len(taken) < wanted:
                taken.append(os.dup(self._socket.fileno()))
        except OSError:
            return False
        finally:
            for descriptor in taken:
                os.close(descriptor)
        return True

    def _take_reserve(self) -> None:
        with contextlib.suppress(OSError):
            while len(self._reserve) < RESERVE:
                self._reserve.append(os.dup(self._socket.fileno()))

    def _free_reserve(self) -> None:
        while self._reserve:
            os.close(self._reserve.pop())


_STEPS = ctypes.create_string_buffer(_DROP_ALL, len(_DROP_ALL))


def _listening(host: str, port: int, backlog: int) -> socket.socket:
    if host:
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        return socket.create_server((host, port), family=family, backlog=backlog)
    if socket.has_dualstack_ipv6():
        with contextlib.suppress(OSError):
            return socket.create_server(("", port), family=socket.AF_INET6, backlog=backlog, dualstack_ipv6=True)
    return socket.create_server(("", port), backlog=backlog)


def ensure_descriptors(needed: int) -> None:
    """Raise this process's limit of open files as far as it may go. Raises WireError if that is below `needed`."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY:
        return
    for wanted in (hard, max(soft, needed)):  # the kernel refuses the first one where `hard` is no number
        with contextlib.suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
            break
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if limit != resource.RLIM_INFINITY and limit < needed:
        raise WireError(
            f"this host allows {limit} open files per process, {needed} are needed; "
            "raise the limit (ulimit -Hn, LimitNOFILE=) or start fewer agents, each with more ranks"
        )
    if needed > MANY_DESCRIPTORS:
        with contextlib.suppress(OSError), open(os.devnull, "rb") as file:
            os.close(fcntl.fcntl(file, fcntl.F_DUPFD_CLOEXEC, needed - 1))
