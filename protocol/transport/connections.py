"""Which peer is behind which connection of a ROUTER. No IO: callers pass in the messages and the monitor's reports.

The monitor names a connection by its file descriptor. Messages carry both descriptor and peer, and the kernel reuses
descriptors. So a connection is (descriptor, how many have been accepted on it so far). libzmq's order makes this exact:
it reports an acceptance before the connection's first message, and a message before the connection's end. Therefore

* the monitor's reports are read after messages were taken and before these are assigned to connections;
* an end is reported only after a later look at the messages found none.

One case cannot be decided: the first message of a peer is read after its connection ended *and* its descriptor was
reused. The peer is then taken for that of the new connection. Its end is noticed when the new connection's own peer
speaks or leaves, or when something is sent to it.
"""

from collections import Counter

import zmq

from .wire import MonitorEvent

_HANDSHAKE_FAILURES = {
    int(zmq.EVENT_HANDSHAKE_FAILED_AUTH): "key refused",
    int(zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL): "invalid handshake",
    int(zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL): "left during the handshake",
}
_NOT_ACCEPTED = "could not be accepted"
_SILENT = "ended without a message"

EVENTS = int(zmq.EVENT_ACCEPTED | zmq.EVENT_ACCEPT_FAILED | zmq.EVENT_DISCONNECTED) | sum(_HANDSHAKE_FAILURES)

_Connection = tuple[int, int]


class RouterConnections:
    """The connections of one ROUTER."""

    def __init__(self) -> None:
        self._failures: Counter[str] = Counter()
        self._silent = 0
        self._refusals: Counter[str] | None = None
        """Kept, since every turn of the controller asks."""
        self._accepted: Counter[int] = Counter()
        self._open: set[int] = set()
        self._peer_of: dict[_Connection, bytes] = {}
        self._connection_of: dict[bytes, _Connection] = {}
        self._ended: dict[_Connection, None] = {}
        self._displaced: list[bytes] = []
        """Peers that were taken for another one's, until that one spoke."""

    def __len__(self) -> int:
        """Peers that have spoken and are connected."""
        return len(self._connection_of)

    @property
    def refusals(self) -> Counter[str]:
        """How many connections were turned away, by reason. One that does not speak ZMTP ends without a message."""
        if self._refusals is None:
            handshakes = sum(self._failures[reason] for reason in _HANDSHAKE_FAILURES.values())
            # The sum drops what is not positive.
            self._refusals = self._failures + Counter({_SILENT: self._silent - handshakes})
        return self._refusals

    def refuse(self, reason: str) -> None:
        self._failures[reason] += 1
        self._refusals = None

    @property
    def ended(self) -> int:
        """How many ends of connections are reported and not yet taken by `take_ended`."""
        return len(self._ended) + len(self._displaced)

    def hear(self, event: MonitorEvent) -> None:
        """Take a report of the monitor."""
        if event.kind in _HANDSHAKE_FAILURES:
            self.refuse(_HANDSHAKE_FAILURES[event.kind])
        elif event.kind == zmq.EVENT_ACCEPT_FAILED:
            self.refuse(_NOT_ACCEPTED)
        elif event.kind == zmq.EVENT_DISCONNECTED:
            self._end(event.value)
        elif event.kind == zmq.EVENT_ACCEPTED:
            self._end(event.value)  # when a newer connection of a peer replaces an older one, libzmq ends that silently
            self._accepted[event.value] += 1
            self._open.add(event.value)

    def spoke(self, peer: bytes, descriptor: int) -> None:
        """A message of `peer` came by `descriptor`."""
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
        """The peers behind the first `count` reported ends, without those that have a newer connection already."""
        gone = self._displaced[:count]
        del self._displaced[:count]
        for connection in list(self._ended)[: count - len(gone)]:
            del self._ended[connection]
            peer = self._peer_of.pop(connection, None)
            if peer is None:
                self._silent += 1
                self._refusals = None
            elif self._connection_of.get(peer) == connection:
                del self._connection_of[peer]
                gone.append(peer)
        return gone

    def _end(self, descriptor: int) -> None:
        if descriptor in self._open:
            self._open.remove(descriptor)
            self._ended[descriptor, self._accepted[descriptor]] = None
