"""The controller's sessions with agents: sequence numbers, acknowledgements and liveness.

A *peer* is one session of one agent process, and begins with a Hello. Only the newest order (`Directive`, the desired
state) is resent to a peer until it is acknowledged. A peer's reports are accepted exactly once and in order.
"""

from collections import deque
from dataclasses import dataclass, field

from ..protocol.host.process_id import ProcessId, is_alive
from ..protocol.messages.controller_agent import Directive, Phase
from ..protocol.names import AgentName
from ..protocol.transport.delivery import LatestQueue, ReceiveWindow
from .core.state.events import AbortIgnored

RESEND_AFTER_S = 1.0
"""Seconds after which an unacknowledged order is resent."""
BEAT_SLACK = 1.2
"""A heartbeat counts as missed after this many intervals."""
ACKNOWLEDGE_WITHIN_S = 0.1
"""Acknowledgements are piggybacked on the next order, or sent separately after this many seconds without one."""
ACKNOWLEDGE_MANY_WITHIN_S = 0.5
MANY_PEERS = 256
"""When this many peers await an acknowledgement, ACKNOWLEDGE_MANY_WITHIN_S applies. Their next order takes longer to
produce, and separate acknowledgements would delay it further."""


@dataclass(slots=True, eq=False)
class Peer:
    """One session of an agent."""

    routing_id: bytes
    """Identifies the peer's connection."""
    session: int
    agent: AgentName
    last_received_at: float
    """When the last message arrived, on the controller's clock."""
    orders: LatestQueue[Directive] = field(default_factory=lambda: LatestQueue[Directive](RESEND_AFTER_S))
    reports: ReceiveWindow = field(default_factory=lambda: ReceiveWindow(ordered=True))
    owes_ack: bool = False
    """Whether a report has arrived since the last message was sent to this peer."""
    identity: ProcessId | None = None
    """The agent's process, as given in its Hello."""
    process: ProcessId | None = None
    """Equal to `identity` if the process was seen alive in this pid namespace, so that its death is detectable."""
    abort_sent_at: float | None = None
    """When the first order to abort was sent after the last message from this peer, if one was."""

    def note_directive(self, directive: Directive, now: float) -> None:
        """Record that `directive` is being sent, in place of any unacknowledged one."""
        self.orders.sent(directive, now)
        if directive.phase is Phase.ABORT and self.abort_sent_at is None:
            self.abort_sent_at = now

    def note_message(self, now: float) -> None:
        self.last_received_at = now
        self.abort_sent_at = None

    def watch_process(self, process: ProcessId) -> None:
        self.identity = process
        self.process = process if is_alive(process) else None


class Peers:
    """The sessions of all agents. Times are those of the controller's clock."""

    def __init__(self) -> None:
        self._by_id: dict[bytes, Peer] = {}
        self._by_agent: dict[AgentName, Peer] = {}
        self._pending_hellos: dict[AgentName, deque[Peer]] = {}
        """Peers with an unanswered Hello, by agent name and in arrival order. One batch may contain several per
        name."""
        self._rivals: dict[AgentName, tuple[ProcessId, float]] = {}
        """For each contested agent name: the second process that uses it, and the time of its first Hello."""
        self._acks_owed: dict[bytes, Peer] = {}
        """Peers whose reports the controller has not acknowledged yet."""
        self._acks_owed_since = 0.0
        self._awaiting_ack: dict[bytes, Peer] = {}
        """Peers that have not acknowledged their order yet."""
        self._next_resend_at: float | None = None
        """The earliest resend deadline in `_awaiting_ack`."""

    def __len__(self) -> int:
        return len(self._by_agent)

    def all(self) -> list[Peer]:
        """Return the accepted peers."""
        return list(self._by_agent.values())

    def of(self, routing_id: bytes, session: int) -> Peer | None:
        peer = self._by_id.get(routing_id)
        return peer if peer is not None and peer.session == session else None

    def agent(self, name: AgentName) -> Peer | None:
        return self._by_agent.get(name)

    def greeted(self, routing_id: bytes, session: int, agent: AgentName, now: float) -> Peer:
        """Record an agent's Hello in a new or known session and return its peer. This does not accept the agent."""
        peer = self.of(routing_id, session)
        if peer is None or peer.agent != agent:
            peer = self._by_id[routing_id] = Peer(routing_id, session, agent, now)
        peer.note_message(now)
        self._pending_hellos.setdefault(agent, deque()).append(peer)
        return peer

    def must_wait(self, agent: AgentName, process: ProcessId, now: float) -> bool:
        """Whether to defer the Hello of `process`, because another process that may be alive has the name `agent`.

        If both are on the same machine, liveness is known immediately. Otherwise (a pod was rescheduled, for example),
        wait until the old process either sends a message after the first Hello of `process`, or is dropped by
        `drop_timed_out`.
        """
        former = self._by_agent.get(agent)
        if (
            former is None
            or former.identity is None
            or former.identity == process
            or former.identity.boot == process.boot
        ):
            self._rivals.pop(agent, None)
            return False
        rival, since = self._rivals.get(agent, (process, now))
        if rival != process:
            since = now
        self._rivals[agent] = process, since
        return former.last_received_at <= since

    def is_replaced(self, agent: AgentName, process: ProcessId) -> bytes | None:
        """Return the routing id of a different process that has the name `agent` and is known to be dead, or None."""
        former = self._by_agent.get(agent)
        if former is None or former.identity == process or not self.is_dead(former.routing_id):
            return None
        return former.routing_id

    def newcomer(self, agent: AgentName) -> Peer | None:
        """Remove and return the next peer with an unanswered Hello as `agent`, or None if its session has ended."""
        waiting = self._pending_hellos.get(agent)
        if not waiting:
            return None
        peer = waiting.popleft()
        if not waiting:
            del self._pending_hellos[agent]
        return peer if self.of(peer.routing_id, peer.session) is peer else None

    def is_greeting(self, agent: AgentName) -> bool:
        """Whether a Hello with this name awaits its answer."""
        return agent in self._pending_hellos

    def is_accepted(self, peer: Peer) -> bool:
        return self._by_agent.get(peer.agent) is peer

    def accept(self, peer: Peer) -> None:
        former = self._by_agent.get(peer.agent)
        if former is not None and former is not peer and self._by_id.get(former.routing_id) is former:
            del self._by_id[former.routing_id]
        self._by_agent[peer.agent] = peer

    def drop_timed_out(self, now: float, interval_s: float, timeout_s: float) -> list[Peer]:
        """Drop and return the agent sessions (peers) that have sent nothing for `timeout_s`, longest silence first.

        The controller itself may be the one that is cut off. A peer is therefore dropped only if a message from another
        peer arrived after its heartbeat was due, or if all peers have timed out.
        """
        latest = max((peer.last_received_at for peer in self._by_agent.values()), default=now)
        overdue = [peer for peer in self._by_agent.values() if now - peer.last_received_at >= timeout_s]
        if len(overdue) < len(self._by_agent):
            overdue = [peer for peer in overdue if peer.last_received_at + interval_s * BEAT_SLACK < latest]
        for peer in overdue:
            self.drop(peer.routing_id)
        return sorted(overdue, key=lambda peer: peer.last_received_at)

    def unheard_since(self, since: float) -> list[AgentName]:
        """Return the agents whose last message has arrived before `since`."""
        return [peer.agent for peer in self._by_agent.values() if peer.last_received_at < since]

    def ignored_abort(self, now: float, limit_s: float, step: int = -1) -> AbortIgnored | None:
        """Return the event for the agents that have ignored an order to abort for `limit_s`, if there are any.

        It waits for those that are halfway there, so that the core does not take a silent node for a spare.
        """
        ages = {peer.agent: now - peer.abort_sent_at for peer in self.all() if peer.abort_sent_at is not None}
        late = {agent: age_s for agent, age_s in ages.items() if age_s >= limit_s / 2}
        if not late or min(late.values()) < limit_s:
            return None
        return AbortIgnored(tuple(late), min(late.values()), step)

    def end_session(self, agent: AgentName) -> None:
        peer = self._by_agent.get(agent)
        if peer is not None:
            self.drop(peer.routing_id)

    def is_dead(self, routing_id: bytes) -> bool:
        """Whether the agent process on this connection is known to be dead, and so will not reconnect."""
        peer = self._by_id.get(routing_id)
        return peer is not None and peer.process is not None and not is_alive(peer.process)

    def drop(self, routing_id: bytes) -> AgentName | None:
        """Remove the peer of a closed connection. Return the agent's name if this was its accepted session."""
        peer = self._by_id.pop(routing_id, None)
        if peer is None or self._by_agent.get(peer.agent) is not peer:
            return None
        del self._by_agent[peer.agent]
        return peer.agent

    # ---- timers -----------------------------------------------------------------------------------------------
    # There may be thousands of peers, so each loop iteration visits only those with an expired timer.

    def deadline(self) -> float | None:
        """Return when an acknowledgement or a resend to an agent is next due, or None if nothing is pending."""
        acknowledge = self._acknowledge_at() if self._acks_owed else None
        return min((at for at in (acknowledge, self._next_resend_at) if at is not None), default=None)

    def _acknowledge_at(self) -> float:
        return self._acks_owed_since + (
            ACKNOWLEDGE_WITHIN_S if len(self._acks_owed) < MANY_PEERS else ACKNOWLEDGE_MANY_WITHIN_S
        )

    def owe(self, peer: Peer, now: float) -> None:
        """Record that a report from `peer` must be acknowledged."""
        if not self._acks_owed:
            self._acks_owed_since = now
        peer.owes_ack = True
        self._acks_owed[peer.routing_id] = peer

    def owed(self, now: float) -> list[Peer]:
        """Remove and return the agent sessions whose reports must be acknowledged now."""
        if not self._acks_owed or now < self._acknowledge_at():
            return []
        owing = self._acks_owed
        self._acks_owed = {}
        return [peer for peer in owing.values() if peer.owes_ack and self.of(peer.routing_id, peer.session) is peer]

    def expect(self, peer: Peer) -> None:
        """Start waiting for `peer` to acknowledge the directive that was just sent."""
        self._awaiting_ack[peer.routing_id] = peer
        if self._next_resend_at is None or peer.orders.deadline < self._next_resend_at:
            self._next_resend_at = peer.orders.deadline

    def overdue(self, now: float) -> list[Peer]:
        """Remove and return the agent sessions whose unacknowledged directive must be resent now."""
        if self._next_resend_at is None or now < self._next_resend_at:
            return []
        self._next_resend_at = None
        waiting = list(self._awaiting_ack.values())
        self._awaiting_ack = {}
        late: list[Peer] = []
        for peer in waiting:
            if peer.orders.order is None or self.of(peer.routing_id, peer.session) is not peer:
                continue
            if peer.orders.deadline <= now:
                late.append(peer)
            else:
                self.expect(peer)
        return late
