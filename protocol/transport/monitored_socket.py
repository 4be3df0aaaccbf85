"""Base class of the agent and controller sockets: a ZeroMQ socket together with its libzmq monitor.

Frames arrive on the socket and disconnects on the monitor. Subclasses merge both into one event stream in which all
frames of a connection precede its disconnect.
"""

import contextlib
import secrets
from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from typing import Any, Self

import trio
import zmq

from .trio_socket import Socket
from .wire import end_context, new_context, set_common_options

BATCH = 1000
"""Maximum number of frames received per batch."""


class MonitoredSocket[EventT](ABC):
    """A socket with connection events. Use it inside `async with socket.running():`, or while a task runs `run`."""

    def __init__(self, kind: int, context: "zmq.Context[Any] | None" = None) -> None:
        """
        Args:
            kind: `zmq.DEALER` or `zmq.ROUTER`.
            context: A shared context, which the caller must terminate. By default the socket creates its own.
        """
        self._own_context = context is None
        self._context = context or new_context()
        self._socket = Socket(self._context, kind)
        self._monitor = Socket(self._context, zmq.PAIR)
        set_common_options(self._socket.raw)

    def _start_monitor(self, events: int) -> None:
        address = f"inproc://monitor-{secrets.token_hex(8)}"
        self._socket.raw.monitor(address, events)
        # libzmq blocks when the monitor's queue is full, even in bind(). Make it unbounded and connect it first.
        self._monitor.raw.setsockopt(zmq.RCVHWM, 0)
        self._monitor.raw.connect(address)

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run the socket's background tasks until cancelled, then close the socket."""
        try:
            async with trio.open_nursery() as nursery:
                for task in self._tasks():
                    nursery.start_soon(task)
                task_status.started()
        finally:
            await self.close()

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncGenerator[Self]:
        """Run the socket for the duration of the block, then close it. Exceptions propagate unwrapped."""
        failure: Exception | None = None
        async with trio.open_nursery() as nursery:
            await nursery.start(self.run)
            try:
                yield self
            except Exception as error:  # keep the nursery from wrapping it in an ExceptionGroup
                failure = error
            finally:
                nursery.cancel_scope.cancel()
        if failure is not None:
            raise failure

    async def events(self) -> list[EventT]:
        """Wait for received frames or connection changes, and return them oldest first. Only one task may wait."""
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
        """Return the socket's background tasks for `run` to start."""
        return [self._watch_monitor]

    async def _watch_monitor(self) -> None:
        while True:
            await self._monitor.readable()
            if self._read_monitor():
                self._socket.wake()

    @abstractmethod
    def _read_monitor(self) -> int:
        """Process pending events from ZeroMQ's socket monitor and return their number."""

    @abstractmethod
    def _collect(self) -> list[EventT]:
        """Return the pending received frames and connection changes without waiting."""
