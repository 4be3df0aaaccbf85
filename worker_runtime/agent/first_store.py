"""Holds the ports for processes without a rank, and notices a script that serves the first round's store by itself."""

from collections.abc import Callable

import trio

from .machine.early_variables import EarlyPorts
from .processes.held_port import HeldPort

POLL_S = 0.1
"""The interval between checks of the port. Linux has no notification for a new listener."""


class FirstStore:
    """Reserves the port of the first round's torch store and the hot spares' MASTER_PORT, from `open` until `close`."""

    def __init__(self) -> None:
        self._held: list[HeldPort] = []

    def open(self) -> EarlyPorts:
        self._held = [HeldPort(), HeldPort()]
        return EarlyPorts(*(port.number for port in self._held))

    async def is_opened_while(self, is_starting: Callable[[], bool], *, unless: Callable[[], bool]) -> bool:
        """Return True once the script listens on the torch store's port, or False when `is_starting` turns false.

        unless: a listener does not count while this is true.
        """
        listened = False
        while is_starting():
            # Twice in a row, because the runtime also listens there just before it reports `Ready`.
            before = listened
            listened = self._held[0].has_listener()
            if before and listened and not unless():
                return True
            await trio.sleep(POLL_S)
        return False

    def close(self) -> None:
        for port in self._held:
            port.close()
