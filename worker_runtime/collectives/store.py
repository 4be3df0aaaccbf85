"""The rendezvous store of one round: a port that each rank opens at the gate, and the TCPStore of rank 0 on it.

The socket listens from the gate on. So no other process can take the port, and a peer that connects early waits instead
of being refused. The store is not started at the gate: a process may never hear of a round in which it was to be rank
0, and what its peers had written then would mislead those of the next round.
"""

import contextlib
import os
import socket
import sys
from typing import Any

BACKLOG = 4096
"""Connections that may wait for the store; the kernel allows at most net.core.somaxconn."""


class Port:
    """A TCP port of this host, on all interfaces, held for the next round."""

    def __init__(self, preferred: int = 0) -> None:
        """Listen on the port `preferred`, or on any free one if that is 0 or in use."""
        try:
            held = _listen(preferred)
        except OSError:
            held = _listen(0)
        self._held: socket.socket | None = held
        self.number: int = held.getsockname()[1]

    def take_over(self) -> int:
        """The listening fd, which belongs to the caller from now on; -1 if there is none."""
        held, self._held = self._held, None
        return held.detach() if held is not None else -1

    def close(self) -> None:
        if self._held is not None:
            self._held.close()
            self._held = None


def _listen(number: int) -> socket.socket:
    try:
        return socket.create_server(("", number), family=socket.AF_INET6, dualstack_ipv6=True, backlog=BACKLOG)
    except (OSError, ValueError):
        return socket.create_server(("", number), family=socket.AF_INET, backlog=BACKLOG)


def host_store(port: Port | None, address: str, number: int) -> Any:
    """Serve the round's store at `address:number`, on rank 0. None if torch is not imported: then the trainer does it.

    port: the port that this process holds, if it does; it is used if its number is `number`
    """
    distributed = sys.modules.get("torch.distributed")
    if distributed is None or not distributed.is_available():
        if port is not None:
            port.close()
        return None
    fd = None
    if port is not None and port.number == number:
        fd = port.take_over()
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


def _close_if_open(fd: int, inode: int) -> None:
    """A store that fails after its server has started has closed the socket, and `fd` may be another file by now."""
    with contextlib.suppress(OSError):
        if os.fstat(fd).st_ino == inode:
            os.close(fd)
