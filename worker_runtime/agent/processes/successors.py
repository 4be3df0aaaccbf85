"""The agent's side of the forks that are held until their slot needs a process; see `machine/slot_table.py`.

A successor is a copy of the fork server with a socket of its own. It answers one fork request, by becoming the rank
itself. Only that request has the command, the environment and the rank's descriptors. Until then the successor has read
no file of the user, so neither an edit nor another rank assignment can outdate it. It exits when its socket is closed.
"""

import array
import json
import os
import signal
import socket
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import trio

from .fork_child import LIMIT
from .reaper import register_child, release_child


class Successor:
    """One held process. Its owner calls either `ask` or `discard`, once."""

    def __init__(self, pid: int, sock: socket.socket) -> None:
        """Take over the agent's child `pid` and the socket to it."""
        self._pid = register_child(pid)
        self._sock = trio.socket.from_stdlib_socket(sock)

    async def ask(self, request: dict[str, Any], descriptors: Sequence[int], limit_s: float) -> Any | None:
        """Return the reply to a fork request. Discard the process and return None if it is dead, stuck or refuses."""
        rights = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, array.array("i", descriptors))]
        reply = None
        try:
            with trio.move_on_after(limit_s), suppress(OSError):
                await self._sock.sendmsg([json.dumps(request | {"id": 0}).encode()], rights)
                if data := await self._sock.recv(LIMIT):
                    reply = json.loads(data)
        finally:
            if reply is None:
                self.discard()
            else:
                self._release()
        return reply

    def discard(self) -> None:
        os.kill(self._pid, signal.SIGKILL)  # a registered child keeps its pid, even if it is dead
        os.waitpid(self._pid, os.WNOHANG)  # the reaper handles a child that dies later
        self._release()

    def _release(self) -> None:
        release_child(self._pid)
        self._sock.close()
