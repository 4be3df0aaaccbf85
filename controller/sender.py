"""Sends the controller's messages to agents, and resends unacknowledged directives."""

import time
from collections.abc import Callable

from ..protocol.checkpoints import ControllerTerm
from ..protocol.host.process_id import this_process
from ..protocol.log_events.processes import RefusedEvent
from ..protocol.messages.codec import encode_body, pack
from ..protocol.messages.controller_agent import (
    Acknowledge,
    Directive,
    Done,
    FromController,
    InProgress,
    Refused,
    Unknown,
    Welcome,
)
from ..protocol.names import AgentName
from ..protocol.settings import Settings
from ..protocol.transport.router import AuthenticatedRouter
from ..protocol.transport.trio_socket import UnknownPeer
from ..protocol.transport.wire import Disconnected
from .clock import Clock
from .log.logbook import Logbook
from .options import ControllerOptions
from .peers import Peer, Peers

ACKNOWLEDGE = encode_body(Acknowledge())


class MessageSender:
    """The outgoing half of the controller's transport. No method blocks."""

    def __init__(
        self,
        options: ControllerOptions,
        incarnation: int,
        wire: AuthenticatedRouter,
        peers: Peers,
        clock: Clock,
        logbook: Logbook,
        on_lost: Callable[[Disconnected], None],
    ) -> None:
        """`on_lost` is called when a send finds that the peer's connection has closed."""
        self._options = options
        self._incarnation = incarnation
        self._process = this_process()
        self.term = ControllerTerm(options.attempt, incarnation, time.time_ns() // 1_000_000)
        self._wire = wire
        self._peers = peers
        self._clock = clock
        self._log = logbook
        self._on_lost = on_lost
        self._encoded: tuple[Directive | None, bytes] = (None, b"")
        """The last directive and its encoding, because many agents often get the same object."""

    def direct(self, agent: AgentName, directive: Directive) -> None:
        """Send `directive` to `agent`, replacing any unacknowledged one."""
        peer = self._peers.agent(agent)
        if peer is None:
            return  # the agent gets the newest directive when it reconnects
        peer.note_directive(directive, self._clock.now())
        self._peers.expect(peer)
        self._send_order(peer)

    def _send_order(self, peer: Peer) -> None:
        """Send the unacknowledged directive of `peer`, if any."""
        directive = peer.orders.order
        if directive is None:
            return
        known, body = self._encoded
        if known is not directive:
            body = encode_body(directive)
            self._encoded = (directive, body)
        self._send(peer, peer.orders.seq, body)

    def send_once(self, agent: AgentName, message: FromController) -> None:
        """Send `message` if `agent` is connected. It is not resent if it is lost."""
        peer = self._peers.agent(agent)
        if peer is not None:
            self._send(peer, 0, encode_body(message))

    def welcome(self, agent: AgentName, settings: Settings, origin: float) -> None:
        """Accept the session of an agent whose Hello the core has accepted."""
        peer = self._peers.newcomer(agent)
        if peer is not None:
            self._peers.accept(peer)
            welcome = Welcome(self._incarnation, settings, self._options.identity, origin, self._process, self.term)
            self._send(peer, 0, encode_body(welcome))

    def refuse(self, agent: AgentName, reason: str) -> None:
        """Log why the core has refused an agent's Hello, and send it the reason."""
        self._log.line(RefusedEvent(reason, level="error"))
        peer = self._peers.newcomer(agent)
        if peer is not None:
            self._send(peer, 0, encode_body(Refused(reason)))

    def _send(self, peer: Peer, seq: int, body: bytes) -> None:
        """Send one frame. seq: the number of a directive, or 0 for a message that needs no acknowledgement."""
        # Losing a message is harmless: directives are resent until acknowledged, and a Hello until it is answered.
        frame = pack(self._options.job, self._incarnation, peer.session, seq, peer.reports.acked, body)
        peer.owes_ack = False
        try:
            self._wire.send(peer.routing_id, frame)
        except UnknownPeer:
            self._on_lost(Disconnected(peer.routing_id))

    def answer(
        self, routing_id: bytes, session: int, message: Unknown | Refused | InProgress | Done | Acknowledge
    ) -> None:
        """Send a message on a connection that has no accepted session."""
        frame = pack(self._options.job, self._incarnation, session, 0, 0, encode_body(message))
        try:
            self._wire.send(routing_id, frame)
        except UnknownPeer:
            pass  # the peer starts a new session when it reconnects

    def call_roll(self) -> None:
        """Make all agents send a message now. An agent acknowledges a repeated sequence number at once."""
        for peer in self._peers.all():
            if peer.orders.order is None:
                self._send(peer, peer.orders.seq, ACKNOWLEDGE)
            else:
                self._send_order(peer)

    def send_due(self) -> None:
        """Send overdue acknowledgements, and resend unacknowledged directives."""
        now = self._clock.now()
        for peer in self._peers.owed(now):
            self._send(peer, 0, ACKNOWLEDGE)
        for peer in self._peers.overdue(now):
            peer.orders.sent_again(now)
            self._peers.expect(peer)
            self._send_order(peer)
