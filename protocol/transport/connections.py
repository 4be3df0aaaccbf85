"""Maps the connections of a ROUTER socket to peers. No IO: the caller passes in messages and monitor events.

libzmq's monitor identifies a connection only by its file descriptor, which the kernel reuses. A message carries both
the descriptor and the peer's routing id. A connection is therefore identified by (descriptor, number of connections
accepted on that descriptor so far). This is exact because libzmq reports an accept before the connection's first
message, and delivers every message before the disconnect. To preserve that order, the caller must

* read monitor events after receiving messages, but before assigning those messages to connections;
* report a disconnect only after a later receive has emptied the socket.

One case is ambiguous: a peer's first message is read after its connection closed *and* its descriptor was reused. The
peer is then assigned to the new connection. Its disconnect is detected when the real peer of that connection sends a
message or disconnects, or when a send to the old peer fails.
"""

from collections import Counter

import zmq

from .wire import MonitorEvent

_HANDSHAKE_FAILURES = {
    int(zmq.EVENT_HANDSHAKE_FAILED_AUTH): "key refused",
    int(zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL): "invalid handshake",
    int(zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL): "disconnected during the handshake",
}
_NOT_ACCEPTED = "could not be accepted"
_NO_MESSAGE = "ended without a message"

EVENTS = int(zmq.EVENT_ACCEPTED | zmq.EVENT_ACCEPT_FAILED | zmq.EVENT_DISCONNECTED) | sum(_HANDSHAKE_FAILURES)

_Connection = tuple[int, int]


class RouterConnections:
    """Tracks the open and closed connections of one ZeroMQ ROUTER socket."""

    def __init__(self) -> None:
        self._failures: Counter[str] = Counter()
        self._closed_without_message = 0
        self._refusals: Counter[str] | None = None
        """Cached, because the controller reads `refusals` in every loop iteration."""
        self._accepted: Counter[int] = Counter()
        self._open: set[int] = set()
        self._peer_of: dict[_Connection, bytes] = {}
        self._connection_of: dict[bytes, _Connection] = {}
        self._ended: dict[_Connection, None] = {}
        self._displaced: list[bytes] = []
        """Disconnected peers that had been assigned to another peer's connection (the ambiguous case)."""

    def __len__(self) -> int:
        """Return the number of connected peers that have sent a message."""
        return len(self._connection_of)

    @property
    def refusals(self) -> Counter[str]:
        """Counts of refused connections by reason. A non-ZMTP client counts as "ended without a message"."""
        if self._refusals is None:
            handshakes = sum(self._failures[reason] for reason in _HANDSHAKE_FAILURES.values())
            # Adding Counters drops counts that are not positive.
            self._refusals = self._failures + Counter({_NO_MESSAGE: self._closed_without_message - handshakes})
        return self._refusals

    def refuse(self, reason: str) -> None:
        self._failures[reason] += 1
        self._refusals = None

    @property
    def ended(self) -> int:
        """The number of recorded disconnects that `take_ended` has not returned yet."""
        return len(self._ended) + len(self._displaced)

    def record_event(self, event: MonitorEvent) -> None:
        """Record an accepted, refused or closed connection that ZeroMQ's socket monitor reports."""
        if event.kind in _HANDSHAKE_FAILURES:
            self.refuse(_HANDSHAKE_FAILURES[event.kind])
        elif event.kind == zmq.EVENT_ACCEPT_FAILED:
            self.refuse(_NOT_ACCEPTED)
        elif event.kind == zmq.EVENT_DISCONNECTED:
            self._end(event.value)
        elif event.kind == zmq.EVENT_ACCEPTED:
            self._end(event.value)  # libzmq reports no disconnect for a connection that a newer one replaced
            self._accepted[event.value] += 1
            self._open.add(event.value)

    def record_message(self, peer: bytes, descriptor: int) -> None:
        """Record that a message from `peer` arrived on `descriptor`."""
        connection = descriptor, self._accepted[descriptor]
        if self._connection_of.get(peer) == connection:
            return
        other = self._peer_of.get(connection)
        if other is not None and self._connection_of.get(other) == connection:
            del self._connection_of[other]
            self._displaced.append(other)
        self._peer_of[connection] = peer
        self._connection_of[peer] = connection
        if descriptor not in self._open:
            self._ended[connection] = None

    def take_ended(self, count: int) -> list[bytes]:
        """Remove the first `count` disconnects and return their peers, except peers that have reconnected."""
        gone = self._displaced[:count]
        del self._displaced[:count]
        for connection in list(self._ended)[: count - len(gone)]:
            del self._ended[connection]
            peer = self._peer_of.pop(connection, None)
            if peer is None:
                self._closed_without_message += 1
                self._refusals = None
            elif self._connection_of.get(peer) == connection:
                del self._connection_of[peer]
                gone.append(peer)
        return gone

    def _end(self, descriptor: int) -> None:
        if descriptor in self._open:
            self._open.remove(descriptor)
            self._ended[descriptor, self._accepted[descriptor]] = None
