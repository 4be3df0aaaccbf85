"""What the agents' socket and the controller's share: a ZeroMQ socket, and libzmq's monitor, which reports connections.

libzmq reports a connection's end by the monitor and its frames by the socket. A subclass merges the two into one stream
of events, in which all frames of a connection stand before its end.
"""

import contextlib
import secrets
from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from typing import Any, Generic, Self, TypeVar

import trio
import zmq

from .trio_socket import Socket
from .wire import end_context, new_context, set_common_options

BATCH = 1000
"""Frames that are taken at once."""

EventT = TypeVar("EventT")


class MonitoredSocket(ABC, Generic[EventT]):
    """Is used inside `async with socket.running():`, or while a task runs `run()`."""

    def __init__(self, kind: int, context: "zmq.Context[Any] | None" = None) -> None:
        """
        kind: zmq.DEALER or zmq.ROUTER
        context: is shared with other sockets, and ended by whoever made it; without one the socket has its own
        """
        self._own_context = context is None
        self._context = context or new_context()
        self._socket = Socket(self._context, kind)
        self._monitor = Socket(self._context, zmq.PAIR)
        set_common_options(self._socket.raw)

    def _start_monitor(self, events: int) -> None:
        address = f"inproc://monitor-{secrets.token_hex(8)}"
        self._socket.raw.monitor(address, events)
        # libzmq waits for room in this queue, inside bind() too. So it has no limit, and is connected before bind().
        self._monitor.raw.setsockopt(zmq.RCVHWM, 0)
        self._monitor.raw.connect(address)

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve the socket until cancelled; then close everything."""
        try:
            async with trio.open_nursery() as nursery:
                for task in self._tasks():
                    nursery.start_soon(task)
                task_status.started()
        finally:
            await self.close()

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncGenerator[Self]:
        """Run in the background, and close at the end of the block. What the block raises is raised as it is."""
        failure: Exception | None = None
        async with trio.open_nursery() as nursery:
            await nursery.start(self.run)
            try:
                yield self
            except Exception as error:  # the nursery would raise a group with it, which no caller expects
                failure = error
            finally:
                nursery.cancel_scope.cancel()
        if failure is not None:
            raise failure

    async def events(self) -> list[EventT]:
        """What happened, oldest first, at least one event. For one task at a time."""
        await trio.lowlevel.checkpoint()
        while not (batch := self._collect()):
            await self._socket.readable()
        return batch

    async def close(self) -> None:
        if not self._socket.closed:
            self._socket.raw.disable_monitor()
        self._monitor.close()
        self._socket.close()
        if self._own_context:
            await end_context(self._context)

    def _tasks(self) -> Sequence[Callable[[], Awaitable[None]]]:
        """What runs in the background."""
        return [self._watch_monitor]

    async def _watch_monitor(self) -> None:
        while True:
            await self._monitor.readable()
            if self._hear():
                self._socket.wake()

    @abstractmethod
    def _hear(self) -> int:
        """Take what the monitor has reported; how many reports there were."""

    @abstractmethod
    def _collect(self) -> list[EventT]:
        """All events up to now."""
