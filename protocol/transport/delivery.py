"""Delivery in spite of loss: sequence numbers, acknowledgement, resending. No IO and no clock; `now` is an argument.

A message is lost only if its connection breaks or a queue is full, so resending is rare and simple: when the oldest
unacknowledged message is overdue, all of them are sent again, in order (go-back-N), and the receiver drops duplicates.
The wait doubles each time, up to `BACKOFF` times the first one, until something is acknowledged: so a peer that stands
still does not find many copies when it goes on.

Numbers belong to a session, which is one connection of an agent. `reset` ends it.
"""

from collections import deque
from math import inf
from typing import Generic, TypeVar

T = TypeVar("T")

LIMIT = 10_000
"""Unacknowledged messages that a queue holds."""

BACKOFF = 8


class LinkFull(Exception):
    """The queue is at its limit, since the peer has acknowledged nothing for long."""


class _Timer:
    """When to send again. The wait doubles with each `back_off`, until `stop`."""

    def __init__(self, first_s: float) -> None:
        if first_s <= 0:
            raise ValueError(f"resend_after_s is {first_s}; it must be positive")
        self._first_s = first_s
        self._wait_s = first_s
        self.at: float | None = None

    def start(self, now: float) -> None:
        self.at = now + self._wait_s

    def expired(self, now: float) -> bool:
        return self.at is not None and now >= self.at

    def back_off(self) -> None:
        self._wait_s = min(self._wait_s * 2, self._first_s * BACKOFF)

    def stop(self) -> None:
        self.at = None
        self._wait_s = self._first_s


class ReliableQueue:
    """Delivers every body once and in order, to an ordered `ReceiveWindow`."""

    def __init__(self, resend_after_s: float, limit: int = LIMIT) -> None:
        self._timer = _Timer(resend_after_s)
        self._limit = limit
        self._last_seq = 0
        self._sent: deque[tuple[int, bytes]] = deque()
        self._new: deque[tuple[int, bytes]] = deque()
        self._pushed_at = 0.0

    def __len__(self) -> int:
        return len(self._sent) + len(self._new)

    def push(self, body: bytes, now: float) -> int:
        """Add a body, to be sent at once. Returns its number. Raises LinkFull."""
        if len(self) >= self._limit:
            raise LinkFull(f"{self._limit} messages are unacknowledged")
        self._last_seq += 1
        if not self._new:
            self._pushed_at = now
        self._new.append((self._last_seq, body))
        return self._last_seq

    def acknowledge(self, seq: int) -> None:
        """The peer has everything up to and including `seq`.

        A number that was never sent is ignored: it is of another session, or a lie.
        """
        if not self._sent or not self._sent[0][0] <= seq <= self._sent[-1][0]:
            return
        while self._sent and self._sent[0][0] <= seq:
            self._sent.popleft()
        restart = self._timer.at
        self._timer.stop()
        if self._sent and restart is not None:
            self._timer.at = restart

    def due(self, now: float) -> list[tuple[int, bytes]]:
        """Numbers and bodies that are to be sent now, in order. They count as sent, even if that fails."""
        batch: list[tuple[int, bytes]] = []
        if self._timer.expired(now):
            batch.extend(self._sent)
            self._timer.back_off()
            self._timer.start(now)
        if self._new:
            batch.extend(self._new)
            self._sent.extend(self._new)
            self._new.clear()
            if self._timer.at is None:
                self._timer.start(now)
        return batch

    def unacknowledged(self) -> list[tuple[int, bytes]]:
        """Numbers and bodies that were sent and may be lost, in order."""
        return list(self._sent)

    def is_overdue(self, now: float) -> bool:
        """Whether `due` would repeat them."""
        return self._timer.expired(now)

    def deadline(self) -> float | None:
        """When `due` has something to return, if nothing is acknowledged before; None if never."""
        return self._pushed_at if self._new else self._timer.at

    def reset(self) -> list[bytes]:
        """Empty the queue for a new session, with numbers from 1. Returns the unacknowledged bodies."""
        bodies = [body for _, body in (*self._sent, *self._new)]
        self._sent.clear()
        self._new.clear()
        self._last_seq = 0
        self._timer.stop()
        return bodies


class LatestQueue(Generic[T]):
    """Delivers the newest order, which replaces earlier ones, to an unordered `ReceiveWindow`."""

    __slots__ = ("_first_s", "_wait_s", "deadline", "order", "seq")

    def __init__(self, resend_after_s: float) -> None:
        self._first_s = self._wait_s = resend_after_s
        self.order: T | None = None
        """The newest one, until it is acknowledged."""
        self.seq = 0
        """Its number."""
        self.deadline = inf
        """When it is to be sent again."""

    def sent(self, order: T, now: float) -> int:
        """A new order is being sent. Returns its number."""
        self.order, self._wait_s, self.deadline = order, self._first_s, now + self._first_s
        self.seq += 1
        return self.seq

    def sent_again(self, now: float) -> None:
        self._wait_s = min(self._wait_s * 2, self._first_s * BACKOFF)
        self.deadline = now + self._wait_s

    def acknowledge(self, seq: int) -> None:
        if seq == self.seq:
            self.order, self.deadline = None, inf


class ReceiveWindow:
    """Decides which of the received numbers are new."""

    def __init__(self, ordered: bool) -> None:
        """ordered: whether only the next number is new, or any higher one"""
        self._ordered = ordered
        self.acked = 0
        """The last number that was accepted, to be acknowledged."""
        self.refused = 0

    def accept(self, seq: int) -> bool:
        fresh = seq == self.acked + 1 if self._ordered else seq > self.acked
        if fresh:
            self.acked = seq
        else:
            self.refused += 1
        return fresh

    def reset(self) -> None:
        """A new session: numbers start again."""
        self.acked = 0
