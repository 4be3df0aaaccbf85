"""An agent's socket: one DEALER to the controller, which libzmq connects again whenever the connection is lost.

Nothing is queued while there is no connection: `send` returns False. So no frame of an earlier connection arrives in a
later one.
"""

import contextlib
import secrets
from typing import Any

import zmq

from ..keys import JobKeys
from .monitored_socket import BATCH, MonitoredSocket
from .wire import Connected, Disconnected, HandshakeFailed, Received, parse_monitor_event, ping_peer, resolve_address

_FAILURES = {
    int(zmq.EVENT_HANDSHAKE_FAILED_AUTH): "the controller does not know our key",
    int(zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL): "what listens there is no controller of this job",
    int(zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL): "the connection was closed during the handshake",
}
_EVENTS = int(zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_DISCONNECTED) | sum(_FAILURES)

AgentEvent = Received | Connected | Disconnected | HandshakeFailed


class AgentSocket(MonitoredSocket[AgentEvent]):
    """One agent's socket: `connect(address)`, then `events()` and `send()`."""

    def __init__(
        self, keys: JobKeys | None, *, heartbeat_timeout_s: float, context: "zmq.Context[Any] | None" = None
    ) -> None:
        """
        keys: of the job; None for plain text
        heartbeat_timeout_s: after so many seconds of silence the connection counts as lost
        context: see `MonitoredSocket`
        """
        super().__init__(zmq.DEALER, context)
        self.routing_id = secrets.token_hex(8).encode()
        self._heard: list[int] = []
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
            raw.setsockopt(zmq.CURVE_SERVERKEY, keys.server_public.encode())
            raw.setsockopt(zmq.CURVE_PUBLICKEY, keys.client_public.encode())
            raw.setsockopt(zmq.CURVE_SECRETKEY, keys.client_secret.encode())
        self._start_monitor(_EVENTS)

    async def connect(self, address: str) -> None:
        """Begin to connect to `tcp://host:port`, and leave the controller of an earlier call.

        The event `Connected` follows when the connection is there. Raises WireError if the host is unknown.
        """
        target = await resolve_address(address)
        if self._target:
            with contextlib.suppress(zmq.ZMQError):
                self._socket.raw.disconnect(self._target)
        self._target = target
        self._socket.raw.connect(target)

    def send(self, frame: bytes) -> bool:
        """True if libzmq has taken the frame; False if there is no connection, or its queue is full."""
        # libzmq reports the end of a connection a moment before it closes its queue.
        return self._connected and self._socket.send_nowait((frame,))

    def _hear(self) -> int:
        messages = self._monitor.recv_nowait(1 << 20)
        self._heard.extend(parse_monitor_event(message).kind for message in messages)
        return len(messages)

    def _collect(self) -> list[AgentEvent]:
        # The monitor first: when it reports a connection's end, all frames of that connection can be taken.
        self._hear()
        messages = self._socket.recv_nowait(BATCH)
        batch: list[AgentEvent] = [Received(b"", message[0]) for message in messages if len(message) == 1]
        if len(messages) < BATCH:
            heard, self._heard = self._heard, []
            for kind in heard:
                batch.extend(self._event(kind))
        return batch

    def _event(self, kind: int) -> list[AgentEvent]:
        if kind not in _FAILURES:
            ended: list[AgentEvent] = [Disconnected(b"")] if self._connected else []
            self._connected = kind == zmq.EVENT_HANDSHAKE_SUCCEEDED
            return [*ended, Connected()] if self._connected else ended
        return [HandshakeFailed(_FAILURES[kind], kind == zmq.EVENT_HANDSHAKE_FAILED_AUTH)]
