"""The rendezvous store of one round: each rank reserves a port at the restart barrier, and rank 0 serves on its port.

The socket listens from the barrier on, so no other process can take the port, and an early peer waits instead of being
refused. The TCPStore itself starts only with the round. A process may never learn of a round in which it was to be rank
0, and the keys that its peers wrote then would corrupt the next round's rendezvous.
"""

import contextlib
import os
import sys
from datetime import timedelta
from typing import Any

from ...protocol.host.sockets import create_server

BACKLOG = 4096
"""The listen backlog. The kernel caps it at net.core.somaxconn."""

ARRIVAL_LIMIT_S = 60.0
"""How long `await_ranks` waits."""
MAX_EARLY_ARRIVALS = 65_536
"""The ranks wait before every subgroup until the store has counted this many arrivals."""


class Port:
    """A listening TCP socket, which reserves a port for the next round."""

    def __init__(self, preferred: int = 0, host: str = "") -> None:
        """
        Args:
            preferred: The port to listen on. If it is 0 or in use, any free port is taken.
            host: The address to listen on, or an empty string for all interfaces.
        """
        try:
            held = create_server(host, preferred, BACKLOG)
        except OSError:
            held = create_server(host, 0, BACKLOG)
        self.host = host
        self._held = held
        self.number: int = held.getsockname()[1]

    @property
    def is_open(self) -> bool:
        return self._held.fileno() >= 0

    def take_over(self) -> int:
        """Transfer ownership of the listening fd to the caller. Returns -1 if it is already closed or transferred."""
        return self._held.detach()

    def close(self) -> None:
        self._held.close()


def host_store(port: Port | None, address: str, number: int) -> Any:
    """Start the round's TCPStore at `address:number` on rank 0, using the socket of `port` if it has that number.

    Returns None, and closes `port`, if torch is not imported yet. A store that `init_process_group` starts
    listens on all interfaces, so call this again after the import if `port` has a host.
    """
    distributed = sys.modules.get("torch.distributed")
    if distributed is None or not distributed.is_available():
        if port is not None:
            port.close()
        return None
    fd = _listening_fd(port, address, number)
    with contextlib.ExitStack() as undo:
        if fd is not None:
            undo.callback(_close_if_open, fd, os.fstat(fd).st_ino)
        store = distributed.TCPStore(
            address,
            number,
            is_master=True,
            multi_tenant=True,
            wait_for_workers=False,
            master_listen_fd=fd,
        )
        undo.pop_all()
    return store


def _listening_fd(port: Port | None, address: str, number: int) -> int | None:
    """Return a descriptor that listens at `address:number`, or None if the store has to open one itself."""
    if port is None:
        return None
    if port.host and (port.host != address or not port.is_open):
        # The node's address has changed with a new controller, or torch was imported during the round.
        port.close()
        return create_server(address, number, BACKLOG).detach()
    if port.number == number:
        return port.take_over()
    return None


def await_ranks(store: Any, world_size: int) -> None:
    """Wait until all ranks have reached this point, for at most ARRIVAL_LIMIT_S. An abort ends the wait.

    NCCL's own wait for ranks that have not connected cannot be aborted. Without this barrier before it, a rank that
    fails early in its set-up would cost all others their processes. The wait is limited because it only protects: a
    script may hold one rank back until another has created its group.
    """
    arrivals: int = store.add("perdure/arrivals", 1)
    barrier, position = divmod(arrivals - 1, world_size)  # a round may create its default group several times
    complete = f"perdure/arrived/{barrier}"
    if position == world_size - 1:
        store.set(complete, "")
    with contextlib.suppress(sys.modules["torch.distributed"].DistStoreError):
        store.wait([complete], timedelta(seconds=ARRIVAL_LIMIT_S))


def waits_before_subgroup(number: int, world_size: int) -> bool:
    """Whether the ranks call `await_ranks` before they split off their subgroup with this number, counted from 1.

    A wait before each would take the store two requests per rank and group, which is 700 million for Megatron on 8,192
    ranks. So a large job waits before its first groups, and then before the 16th, the 32nd, and so on.

    All ranks must wait equally often, and they agree only on the number of splits, which NCCL requires. Their lists may
    differ, even in size, as with `new_group([rank])`.
    """
    is_early = number * world_size <= MAX_EARLY_ARRIVALS
    is_power_of_two = number.bit_count() == 1
    return is_early or is_power_of_two


def _close_if_open(fd: int, inode: int) -> None:
    """Close `fd` if it still has `inode`. A store that failed after starting its server has closed it already."""
    with contextlib.suppress(OSError):
        if os.fstat(fd).st_ino == inode:
            os.close(fd)
