"""A ZeroMQ socket for trio: no thread, no background task, no lost wake-up.

libzmq has one file descriptor per socket. It becomes readable when the socket's *state may have changed*. Every
operation (send, receive, reading EVENTS) makes it unreadable again, even if another task was waiting for it. Hence:

* After every operation the task that waits is woken if there is something for it (`_notify`).
* No other task runs between the moment in which the socket is found empty and the wait for the descriptor.
* The only wait is `readable`, which takes nothing: no cancellation loses a message.

A socket belongs to the thread that runs trio.
"""

import errno
from collections.abc import Callable, Sequence
from typing import Any, TypeVar

import trio
import zmq
import zmq.backend
from trio.lowlevel import cancel_shielded_checkpoint, checkpoint_if_cancelled, notify_closing, wait_readable

T = TypeVar("T")

BATCH = 512
"""The most messages that are taken at once: other tasks must run, too."""

_GONE = (zmq.ENOTSOCK, zmq.ETERM)

# Plain numbers: to combine pyzmq's flags, as its functions for several frames do, costs more than to send a frame.
_IN, _OUT = int(zmq.POLLIN), int(zmq.POLLOUT)
_NOW, _NOW_AND_MORE = int(zmq.DONTWAIT), int(zmq.DONTWAIT | zmq.SNDMORE)
_send = zmq.backend.Socket.send  # without the wrapper in Python, for the same reason

LOOKS = 16
"""After so many looks at EVENTS for a task that sleeps, it is woken: that costs less than a look for each of thousands
of messages."""


class UnknownPeer(LookupError):
    """A ROUTER has no connection to this peer."""


class Socket:
    """One ZeroMQ socket.

    Options are set, and bind and connect called, on `raw`; messages go through this object only.
    """

    def __init__(self, context: "zmq.Context[Any]", kind: int) -> None:
        self.raw: zmq.Socket[bytes] = context.socket(kind)
        self.raw.setsockopt(zmq.LINGER, 0)
        self._fd = int(self.raw.getsockopt(zmq.FD))
        self._is_woken = False
        self._looks = 0
        self._sleep: trio.CancelScope | None = None

    @property
    def closed(self) -> bool:
        return self.raw.closed

    # ---- receiving ----

    def recv_nowait(self, limit: int = BATCH) -> list[list[bytes]]:
        """The messages that are there, perhaps none. If there are fewer than `limit`, the socket is empty."""
        return self._drain(lambda: [frame.bytes for frame in self._take_frames()], limit)

    def recv_frames_nowait(self, limit: int = BATCH) -> list[list[zmq.Frame]]:
        """Like `recv_nowait`, but as `zmq.Frame`, which also has the connection's descriptor."""
        return self._drain(self._take_frames, limit)

    async def readable(self) -> None:
        """Wait until a receive would find something, or until `wake`. For one task at a time."""
        await checkpoint_if_cancelled()
        if self._sleep is not None:
            raise trio.BusyResourceError("another task waits for this ZeroMQ socket")
        if self._events() & _IN:
            await cancel_shielded_checkpoint()
            return
        self._is_woken = False
        while True:
            self._looks = 0
            try:
                with trio.CancelScope() as self._sleep:
                    await wait_readable(self._fd)
            finally:
                self._sleep = None
            if self._is_woken or self._events() & _IN:
                return

    def wake(self) -> None:
        """If a task is in `readable`, it returns."""
        self._is_woken = True
        if self._sleep is not None:
            self._sleep.cancel()

    # ---- sending ----

    def send_nowait(self, frames: Sequence[bytes]) -> bool:
        """True if libzmq has taken the frames; False if its queue is full.

        On a ROUTER frames[0] is the peer's routing id; raises UnknownPeer if that is not connected.
        """
        try:
            if self._try_send(frames):
                return True
            # While sending, libzmq updates its state only now and then, so the queue may have room. Reading EVENTS
            # updates it.
            return bool(self._events() & _OUT) and self._try_send(frames)
        finally:
            self._notify()

    def _try_send(self, frames: Sequence[bytes]) -> bool:
        try:
            for frame in frames[:-1]:
                _send(self.raw, frame, _NOW_AND_MORE)
            _send(self.raw, frames[-1], _NOW)
        except zmq.Again:
            return False
        except zmq.ZMQError as error:
            if error.errno == errno.EHOSTUNREACH:
                raise UnknownPeer(frames[0]) from None
            raise _translated(error) from error
        return True

    # ---- life ----

    def close(self) -> None:
        """Close at once; a task that waits gets `trio.ClosedResourceError`. Unsent messages are dropped."""
        if self.raw.closed:
            return
        notify_closing(self._fd)
        self.raw.close(0)

    # ---- waiting ----

    def _events(self) -> int:
        try:
            return int(self.raw.getsockopt(zmq.EVENTS))
        except zmq.ZMQError as error:
            raise _translated(error) from error

    def _notify(self) -> None:
        """To be called after every operation: after it the descriptor may not wake a waiting task any more."""
        sleep = self._sleep
        if sleep is not None and not sleep.cancel_called and not self.raw.closed:  # once woken, it reads EVENTS itself
            self._looks += 1
            if self._looks >= LOOKS or self._events() & _IN:
                sleep.cancel()

    # ---- taking ----

    def _take_frames(self) -> list[zmq.Frame]:
        frames = [self.raw.recv(_NOW, copy=False)]
        while frames[-1].more:
            frames.append(self.raw.recv(_NOW, copy=False))
        return frames

    def _drain(self, receive: Callable[[], T], limit: int) -> list[T]:
        # Mostly there is one message or none, and to ask costs a fraction of pyzmq's exception.
        messages: list[T] = []
        if not self._events() & _IN:
            return messages
        try:
            messages.append(receive())
            limit = limit if self._events() & _IN else 1
            while len(messages) < limit:
                messages.append(receive())
        except zmq.Again:
            pass
        except zmq.ZMQError as error:
            raise _translated(error) from error
        finally:
            self._notify()
        return messages


def _translated(error: zmq.ZMQError) -> Exception:
    return trio.ClosedResourceError("the ZeroMQ socket is closed") if error.errno in _GONE else error
