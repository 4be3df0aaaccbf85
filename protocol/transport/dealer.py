"""The agent's DEALER socket to the controller. libzmq reconnects it automatically.

While disconnected, `send` returns False instead of queueing, so a frame meant for one connection is never delivered on
a later one.
"""

import contextlib
import secrets
from typing import Any

import zmq

from ..run_files.keys import JobKeys
from .monitored_socket import BATCH, MonitoredSocket
from .wire import (
    Connected,
    Disconnected,
    HandshakeFailed,
    Received,
    encrypt_client,
    parse_monitor_event,
    ping_peer,
    resolve_address,
)

_FAILURES = {
    int(zmq.EVENT_HANDSHAKE_FAILED_AUTH): "the controller rejected this client's key",
    int(zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL): "the server at that address is not a controller of this job",
    int(zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL): "the connection was closed during the handshake",
}
_EVENTS = int(zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_DISCONNECTED) | sum(_FAILURES)

AgentEvent = Received | Connected | Disconnected | HandshakeFailed


class AgentSocket(MonitoredSocket[AgentEvent]):
    """An agent's connection to the controller. Call `connect`, then use `events` and `send`."""

    def __init__(
        self, keys: JobKeys | None, *, heartbeat_timeout_s: float, context: "zmq.Context[Any] | None" = None
    ) -> None:
        """
        Args:
            keys: The job's keys, or None for an unencrypted connection.
            heartbeat_timeout_s: Seconds without traffic after which the connection is considered lost.
            context: See `MonitoredSocket`.
        """
        super().__init__(zmq.DEALER, context)
        self.routing_id = secrets.token_hex(8).encode()
        self._monitor_events: list[int] = []
        self._target = ""
        self._connected = False
        raw = self._socket.raw
        ping_peer(raw, heartbeat_timeout_s)
        raw.setsockopt(zmq.ROUTING_ID, self.routing_id)
        raw.setsockopt(zmq.IMMEDIATE, 1)
        raw.setsockopt(zmq.CONNECT_TIMEOUT, 10_000)
        raw.setsockopt(zmq.RECONNECT_IVL, 100)
        raw.setsockopt(zmq.RECONNECT_IVL_MAX, 2_000)
        if keys is not None:
            encrypt_client(raw, keys)
        self._start_monitor(_EVENTS)

    @property
    def is_connected(self) -> bool:
        """Whether the connection is open, as of the latest `events`."""
        return self._connected

    async def connect(self, address: str) -> None:
        """Start connecting to `tcp://host:port`, after disconnecting from any previous address.

        A `Connected` event follows the handshake. Raises WireError if the host cannot be resolved.
        """
        target = await resolve_address(address)
        if self._target:
            with contextlib.suppress(zmq.ZMQError):
                self._socket.raw.disconnect(self._target)
        self._target = target
        self._socket.raw.connect(target)

    def send(self, frame: bytes) -> bool:
        """Queue `frame` for sending. Return False if the socket is disconnected or its queue is full."""
        # libzmq reports a disconnect shortly before it closes the queue, so check `_connected` too.
        return self._connected and self._socket.send_nowait((frame,))

    def _read_monitor(self) -> int:
        messages = self._monitor.recv_nowait(1 << 20)
        self._monitor_events.extend(parse_monitor_event(message).kind for message in messages)
        return len(messages)

    def _collect(self) -> list[AgentEvent]:
        # Read the monitor first: once it reports a disconnect, all frames of that connection can be received.
        self._read_monitor()
        messages = self._socket.recv_nowait(BATCH)
        batch: list[AgentEvent] = [Received(b"", message[0]) for message in messages if len(message) == 1]
        if len(messages) < BATCH:
            kinds = self._monitor_events
            self._monitor_events = []
            for kind in kinds:
                batch.extend(self._translate_event(kind))
        return batch

    def _translate_event(self, kind: int) -> list[AgentEvent]:
        if kind not in _FAILURES:
            ended: list[AgentEvent] = [Disconnected(b"")] if self._connected else []
            self._connected = kind == zmq.EVENT_HANDSHAKE_SUCCEEDED
            return [*ended, Connected()] if self._connected else ended
        return [HandshakeFailed(_FAILURES[kind], kind == zmq.EVENT_HANDSHAKE_FAILED_AUTH)]
