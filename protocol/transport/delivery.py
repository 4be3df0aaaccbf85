"""Reliable delivery with sequence numbers, acknowledgements and retransmission. No IO; callers pass in `now`.

A message is lost only when a connection breaks or a queue is full, so retransmission is rare and can be simple
(go-back-N): when the oldest unacknowledged message times out, all unacknowledged messages are resent in order, and the
receiver drops duplicates. The timeout doubles after each retransmission, up to `BACKOFF` times its initial value, and
an acknowledgement resets it. This limits the duplicates that pile up for a suspended peer.

Sequence numbers are per session, which is one connection of an agent. `reset` starts a new session.
"""

from collections import deque
from math import inf

LIMIT = 10_000
"""Maximum number of unacknowledged messages in a queue."""

BACKOFF = 8
"""The longest retransmission timeout, as a multiple of the first."""


class LinkFull(Exception):
    """The send queue is full because the peer has stopped acknowledging messages."""


class ReliableQueue:
    """A send queue that delivers every message once and in order. The receiver uses an ordered `ReceiveWindow`."""

    def __init__(self, resend_after_s: float, limit: int = LIMIT) -> None:
        assert resend_after_s > 0
        self._first_s = resend_after_s
        self._wait_s = resend_after_s
        self._resend_at = inf
        """When the unacknowledged messages are sent again, if there are any."""
        self._limit = limit
        self._last_seq = 0
        self._sent: deque[tuple[int, bytes]] = deque()
        """The messages that await an acknowledgement, as (seq, body) pairs."""
        self._new: deque[tuple[int, bytes]] = deque()
        """The messages that were never sent."""
        self._pushed_at = 0.0
        """When the oldest of those was queued."""

    def __len__(self) -> int:
        return len(self._sent) + len(self._new)

    def push(self, body: bytes, now: float) -> None:
        """Queue `body` for immediate sending. Raises LinkFull."""
        if len(self) >= self._limit:
            raise LinkFull(f"{self._limit} messages are unacknowledged")
        self._last_seq += 1
        if not self._new:
            self._pushed_at = now
        self._new.append((self._last_seq, body))

    def acknowledge(self, seq: int) -> None:
        """Record that the peer has received all messages up to and including `seq`.

        A number that was never sent is ignored, because it is invalid or belongs to another session.
        """
        if not self._sent:
            return
        oldest_seq, _ = self._sent[0]
        newest_seq, _ = self._sent[-1]
        if not oldest_seq <= seq <= newest_seq:
            return
        for _ in range(oldest_seq, seq + 1):  # the numbers are consecutive
            self._sent.popleft()
        self._wait_s = self._first_s

    def due(self, now: float) -> list[tuple[int, bytes]]:
        """Return the messages to send now as (seq, body) pairs, in order. They count as sent even if sending fails."""
        batch = list(self._new)
        if not self._sent:
            self._resend_at = now + self._wait_s
        elif now >= self._resend_at:
            batch = [*self._sent, *batch]
            self._wait_s = min(self._wait_s * 2, self._first_s * BACKOFF)
            self._resend_at = now + self._wait_s
        self._sent.extend(self._new)
        self._new.clear()
        return batch

    def deadline(self) -> float | None:
        """Return the time at which `due` next has messages to send, or None if the queue is empty."""
        if self._new:
            return self._pushed_at
        if self._sent:
            return self._resend_at
        return None

    def reset(self) -> list[bytes]:
        """Empty the queue, restart sequence numbers at 1, and return the unacknowledged bodies."""
        bodies = [body for _, body in (*self._sent, *self._new)]
        self._sent.clear()
        self._new.clear()
        self._last_seq = 0
        self._wait_s = self._first_s
        return bodies


class LatestQueue[T]:
    """A send queue that delivers only the newest message. The receiver uses an unordered `ReceiveWindow`."""

    __slots__ = ("_first_s", "_wait_s", "deadline", "order", "seq")

    def __init__(self, resend_after_s: float) -> None:
        self._first_s = resend_after_s
        self._wait_s = resend_after_s
        self.order: T | None = None
        """The newest message, or None once it is acknowledged."""
        self.seq = 0
        """The sequence number of the newest message."""
        self.deadline = inf
        """The time at which the message must be resent."""

    def sent(self, order: T, now: float) -> int:
        """Record that `order` is being sent, replacing any earlier one, and return its sequence number."""
        self.order = order
        self._wait_s = self._first_s
        self.deadline = now + self._first_s
        self.seq += 1
        return self.seq

    def sent_again(self, now: float) -> None:
        """Record that the newest message is being resent, and double the timeout."""
        self._wait_s = min(self._wait_s * 2, self._first_s * BACKOFF)
        self.deadline = now + self._wait_s

    def acknowledge(self, seq: int) -> None:
        """Record that the peer has received message `seq`. Only the newest one matters."""
        if seq == self.seq:
            self.order = None
            self.deadline = inf


class ReceiveWindow:
    """Filters out duplicate and out-of-order sequence numbers."""

    def __init__(self, ordered: bool) -> None:
        """If `ordered`, accept only the next sequence number; otherwise accept any higher one."""
        self._ordered = ordered
        self.acked = 0
        """The last accepted sequence number, which is the one to acknowledge."""

    def accept(self, seq: int) -> bool:
        """Record the arrival of message `seq`, and return whether the receiver should handle it."""
        if self._ordered:
            is_accepted = seq == self.acked + 1
        else:
            is_accepted = seq > self.acked
        if is_accepted:
            self.acked = seq
        return is_accepted

    def reset(self) -> None:
        """Restart sequence numbers for a new session."""
        self.acked = 0
