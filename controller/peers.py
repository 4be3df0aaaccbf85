"""The agents' sessions: sequence numbers, acknowledgements, and when each was last heard.

A *peer* is one session of one agent process, which begins with a Hello. Of the orders to a peer only the newest is
repeated until it is acknowledged. Reports of a peer are taken once and in order.
"""

from collections import deque
from dataclasses import dataclass, field

from ..protocol.host.process_id import ProcessId, is_alive
from ..protocol.messages.controller_agent import Directive
from ..protocol.names import AgentName
from ..protocol.transport.delivery import LatestQueue, ReceiveWindow

RESEND_AFTER_S = 1.0
"""An order that is not acknowledged for so long is sent again."""
BEAT_SLACK = 1.2
"""A heartbeat is missed after so many intervals."""
ACKNOWLEDGE_WITHIN_S = 0.1
"""The next order to an agent acknowledges its reports. After so long without one, the acknowledgement goes alone."""
ACKNOWLEDGE_MANY_WITHIN_S = 0.5
MANY = 256
"""The same where so many agents wait: their next order takes longer, and acknowledgements would hold it up further."""


@dataclass(slots=True, eq=False)
class Peer:
    """One session of an agent."""

    routing_id: bytes
    """Names its connection."""
    session: int
    agent: AgentName
    heard_at: float
    """When the last message came, on the controller's clock."""
    orders: LatestQueue[Directive] = field(default_factory=lambda: LatestQueue[Directive](RESEND_AFTER_S))
    reports: ReceiveWindow = field(default_factory=lambda: ReceiveWindow(ordered=True))
    owes_ack: bool = False
    """A report came since the last message to it."""
    relay: "Peer | None" = None
    """Through which its last report or acknowledgement came, so that answers take that way; None: directly."""
    is_member: bool = False
    """It was given a relay: only one heartbeat in each half of the timeout is sure to come."""
    who: ProcessId | None = None
    """The agent's process."""
    process: ProcessId | None = None
    """The same if it was seen alive on this machine (in this pid namespace), where its death can be seen, too."""

    def look_for(self, process: ProcessId) -> None:
        self.who = process
        self.process = process if is_alive(process) else None


class Peers:
    """The sessions of all agents. Times are those of the controller's clock."""

    def __init__(self) -> None:
        self._by_id: dict[bytes, Peer] = {}
        self._by_agent: dict[AgentName, Peer] = {}
        self._asking: dict[AgentName, deque[Peer]] = {}
        """By name, the peers whose Hello has no answer yet, in order: one batch may bring several."""
        self._claims: dict[AgentName, tuple[ProcessId, float]] = {}
        """A process that said Hello under the name of another one, and when it did first."""
        self._owing: dict[bytes, Peer] = {}
        """Peers that wait for an acknowledgement."""
        self._owing_since = 0.0
        self._expecting: dict[bytes, Peer] = {}
        """Peers that have an order to acknowledge."""
        self._look_at: float | None = None
        """When the first of them is late."""
        self.version = 0
        """Grows whenever a peer is accepted or dropped."""

    def __len__(self) -> int:
        return len(self._by_agent)

    def all(self) -> list[Peer]:
        """The accepted peers."""
        return list(self._by_agent.values())

    def of(self, routing_id: bytes, session: int) -> Peer | None:
        peer = self._by_id.get(routing_id)
        return peer if peer is not None and peer.session == session else None

    def agent(self, name: AgentName) -> Peer | None:
        return self._by_agent.get(name)

    def greeted(self, routing_id: bytes, session: int, agent: AgentName, now: float) -> Peer:
        """Take a Hello, of a known session or a new one. Returns its peer, which is not yet accepted."""
        peer = self.of(routing_id, session)
        if peer is None or peer.agent != agent:
            peer = self._by_id[routing_id] = Peer(routing_id, session, agent, now)
        peer.heard_at = now
        self._asking.setdefault(agent, deque()).append(peer)
        return peer

    def must_wait(self, agent: AgentName, process: ProcessId, now: float) -> bool:
        """Whether `process` gets no answer yet, because another process has the name `agent` and may still live.

        On the same machine that is known at once. On another machine (a pod was started again elsewhere, say) the other
        process shows that it lives by a message after the first Hello of `process`, else `take_silent` drops it.
        """
        former = self._by_agent.get(agent)
        if former is None or former.who is None or former.who == process or former.who.boot == process.boot:
            self._claims.pop(agent, None)
            return False
        claimant, since = self._claims.get(agent, (process, now))
        if claimant != process:
            since = now
        self._claims[agent] = process, since
        return former.heard_at <= since

    def is_replaced(self, agent: AgentName, process: ProcessId) -> bytes | None:
        """The routing id of another process that had this agent's name, if it is known to be dead."""
        former = self._by_agent.get(agent)
        if former is None or former.who == process or not self.is_dead(former.routing_id):
            return None
        return former.routing_id

    def newcomer(self, agent: AgentName) -> Peer | None:
        """The peer whose Hello as `agent` is to be answered next; None if its session is over by now."""
        waiting = self._asking.get(agent)
        if not waiting:
            return None
        peer = waiting.popleft()
        if not waiting:
            del self._asking[agent]
        return peer if self.of(peer.routing_id, peer.session) is peer else None

    def is_accepted(self, peer: Peer) -> bool:
        return self._by_agent.get(peer.agent) is peer

    def accept(self, peer: Peer) -> None:
        former = self._by_agent.get(peer.agent)
        if former is not None and former is not peer and self._by_id.get(former.routing_id) is former:
            del self._by_id[former.routing_id]
        self._by_agent[peer.agent] = peer
        self.version += 1

    def take_silent(self, now: float, interval_s: float, timeout_s: float) -> list[Peer]:
        """Drop the peers that were not heard for `timeout_s`, and return them, the longest silence first.

        Perhaps it is this controller that hears nothing. So a peer counts as silent only if another one was heard after
        the beat of this one was due, or if all are overdue.
        """
        latest = max((peer.heard_at for peer in self._by_agent.values()), default=now)
        overdue = [peer for peer in self._by_agent.values() if now - peer.heard_at >= timeout_s]
        if len(overdue) < len(self._by_agent):
            apart_s = {False: interval_s, True: max(interval_s, timeout_s / 2)}
            overdue = [peer for peer in overdue if peer.heard_at + apart_s[peer.is_member] * BEAT_SLACK < latest]
        for peer in overdue:
            self.drop(peer.routing_id)
        return sorted(overdue, key=lambda peer: peer.heard_at)

    def is_dead(self, routing_id: bytes) -> bool:
        """Whether the agent behind this connection is known to be dead, so that it will not come back."""
        peer = self._by_id.get(routing_id)
        return peer is not None and peer.process is not None and not is_alive(peer.process)

    def drop(self, routing_id: bytes) -> AgentName | None:
        """A connection has ended. Returns the agent's name if this was its accepted session."""
        peer = self._by_id.pop(routing_id, None)
        if peer is None or self._by_agent.get(peer.agent) is not peer:
            return None
        del self._by_agent[peer.agent]
        self.version += 1
        return peer.agent

    # ---- what is due ------------------------------------------------------------------------------------------
    # There may be thousands of peers: each turn of the loop looks only at those for which something is due.

    def deadline(self) -> float | None:
        """When `owed` or `overdue` has something to return."""
        acknowledge = self._acknowledge_at() if self._owing else None
        return min((at for at in (acknowledge, self._look_at) if at is not None), default=None)

    def _acknowledge_at(self) -> float:
        return self._owing_since + (ACKNOWLEDGE_WITHIN_S if len(self._owing) < MANY else ACKNOWLEDGE_MANY_WITHIN_S)

    def owe(self, peer: Peer, now: float) -> None:
        """`peer` has sent a report, which must be acknowledged."""
        if not self._owing:
            self._owing_since = now
        peer.owes_ack = True
        self._owing[peer.routing_id] = peer

    def owed(self, now: float) -> list[Peer]:
        """Peers whose reports must be acknowledged now."""
        if not self._owing or now < self._acknowledge_at():
            return []
        owing, self._owing = self._owing, {}
        return [peer for peer in owing.values() if peer.owes_ack and self.of(peer.routing_id, peer.session) is peer]

    def expect(self, peer: Peer) -> None:
        """An order was sent to `peer`, which has to acknowledge it."""
        self._expecting[peer.routing_id] = peer
        if self._look_at is None or peer.orders.deadline < self._look_at:
            self._look_at = peer.orders.deadline

    def overdue(self, now: float) -> list[Peer]:
        """Peers that have not acknowledged their order in time: it is to be sent again."""
        if self._look_at is None or now < self._look_at:
            return []
        self._look_at = None
        waiting, self._expecting = list(self._expecting.values()), {}
        late: list[Peer] = []
        for peer in waiting:
            if peer.orders.order is None or self.of(peer.routing_id, peer.session) is not peer:
                continue
            if peer.orders.deadline <= now:
                late.append(peer)
            else:
                self.expect(peer)
        return late
