"""A ZeroMQ socket for trio: no thread, no background task, no lost wake-up.

libzmq has one file descriptor per socket. It becomes readable when the socket's *state may have changed*. Every
operation (send, receive, reading EVENTS) makes it unreadable again, even if another task was waiting for it. Hence:

* After every operation, and after EVENTS was read, the tasks that wait for the present state are woken (`_notify`,
  `_wait`).
* No other task runs between the moment in which the socket is found not ready and the wait for the descriptor.
* trio lets one task at a time wait for a descriptor. The first waiter leads, the others are parked. When the leader
  ends its wait all are woken, and one of them leads next.
* A cancelled receive has taken no message, and a cancelled send has sent none.

A socket belongs to the thread that runs trio.
"""

import errno
from collections.abc import Callable, Sequence
from typing import Any, TypeVar

import trio
import zmq
import zmq.backend
from trio.lowlevel import ParkingLot, cancel_shielded_checkpoint, checkpoint_if_cancelled, notify_closing, wait_readable

T = TypeVar("T")

BATCH = 512
"""The most messages of one `recv_many`: other tasks must run, too."""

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
        self._is_router = kind == zmq.ROUTER
        self._readers = 0
        self._writers = 0
        self._wakes = 0
        self._looks = 0
        self._leader: trio.CancelScope | None = None
        self._followers = ParkingLot()

    @property
    def closed(self) -> bool:
        return self.raw.closed

    # ---- receiving ----

    async def recv(self) -> list[bytes]:
        """The next message, as its frames."""
        return (await self.recv_many(1))[0]

    async def recv_many(self, limit: int = BATCH) -> list[list[bytes]]:
        """The messages that are there, at least one and at most `limit`."""
        return await self._when(_IN, lambda: self._take(limit))

    def recv_nowait(self, limit: int = BATCH) -> list[list[bytes]]:
        """The messages that are there, perhaps none. If there are fewer than `limit`, the socket is empty."""
        return self._drain(lambda: [frame.bytes for frame in self._take_frames()], limit)

    def recv_frames_nowait(self, limit: int = BATCH) -> list[list[zmq.Frame]]:
        """Like `recv_nowait`, but as `zmq.Frame`, which also has the connection's descriptor."""
        return self._drain(self._take_frames, limit)

    async def readable(self) -> None:
        """Wait until a receive would find something, or until `wake`."""
        await checkpoint_if_cancelled()
        if not await self._wait(_IN):
            await cancel_shielded_checkpoint()

    def wake(self) -> None:
        """Wake every waiting task. `readable` returns; other methods wait on if there is nothing for them."""
        self._wakes += 1
        self._wake_all()

    # ---- sending ----

    async def send(self, frames: Sequence[bytes]) -> None:
        """Send when there is room. Not for a ROUTER, which is writable when *some* peer is: waiting would spin."""
        if self._is_router:
            raise TypeError("a ROUTER cannot wait for one peer: use send_nowait")
        await self._when(_OUT, lambda: self.raw.send_multipart(frames, zmq.DONTWAIT))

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
        """Close at once; tasks that wait get `trio.ClosedResourceError`. Unsent messages are dropped."""
        if self.raw.closed:
            return
        notify_closing(self._fd)
        self.raw.close(0)
        self._followers.unpark_all()

    # ---- waiting ----

    async def _when(self, flag: int, operation: Callable[[], T]) -> T:
        await checkpoint_if_cancelled()
        waited = False
        while True:
            try:
                result = operation()
            except zmq.Again:
                waited = await self._wait(flag) or waited
                continue
            except zmq.ZMQError as error:
                raise _translated(error) from error
            finally:
                self._notify()
            if not waited:
                await cancel_shielded_checkpoint()
            return result

    async def _wait(self, flag: int) -> bool:
        """Wait until EVENTS has `flag`, or for `wake`. Returns whether other tasks could run meanwhile."""
        wakes = self._wakes
        waited = False
        self._count(flag, 1)
        try:
            while self._wakes == wakes:
                events = self._events()
                if events & flag:
                    break
                self._wake_concerned(events)  # after EVENTS was read, the descriptor may not wake other tasks any more
                waited = True
                if self._leader is None:
                    await self._lead()
                else:
                    await self._followers.park()
        finally:
            self._count(flag, -1)
        return waited

    async def _lead(self) -> None:
        self._looks = 0
        try:
            with trio.CancelScope() as self._leader:
                await wait_readable(self._fd)
        finally:
            self._leader = None
            self._followers.unpark_all()

    def _count(self, flag: int, change: int) -> None:
        if flag == _IN:
            self._readers += change
        else:
            self._writers += change

    def _events(self) -> int:
        try:
            return int(self.raw.getsockopt(zmq.EVENTS))
        except zmq.ZMQError as error:
            raise _translated(error) from error

    def _notify(self) -> None:
        """To be called after every operation: after it the descriptor may not wake a waiting task any more."""
        sleeps = bool(self._followers) or (self._leader is not None and not self._leader.cancel_called)
        if sleeps and not self.raw.closed:  # a task that was woken reads EVENTS itself before it waits again
            self._looks += 1
            self._wake_concerned(self._events() if self._looks < LOOKS else _IN | _OUT)

    def _wake_concerned(self, events: int) -> None:
        if (events & _IN and self._readers) or (events & _OUT and self._writers):
            self._wake_all()

    def _wake_all(self) -> None:
        if self._leader is not None:
            self._leader.cancel()
        self._followers.unpark_all()

    # ---- taking ----

    def _take(self, limit: int) -> list[list[bytes]]:
        """At least one message; raises zmq.Again if there is none."""
        receive = self.raw.recv_multipart
        messages = [receive(zmq.DONTWAIT)]
        try:
            while len(messages) < limit:
                messages.append(receive(zmq.DONTWAIT))
        except zmq.Again:
            pass
        return messages

    def _take_frames(self) -> list[zmq.Frame]:
        frames = [self.raw.recv(_NOW, copy=False)]
        while frames[-1].more:
            frames.append(self.raw.recv(_NOW, copy=False))
        return frames

    def _drain(self, receive: Callable[[], T], limit: int) -> list[T]:
        # Mostly there is one message or none, and to ask costs a fraction of pyzmq's exception.
        messages: list[T] = []
        events = self._events()
        if not events & _IN:
            self._wake_concerned(events)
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
