"""Which agents relay for which others, and what waits to be sent through them.

In a large job most of the controller's time goes into sockets and encryption, message by message. So agents form
groups, and one of each, the *relay*, exchanges one message with the controller for all other *members*.

A relay is only a short cut (`protocol/transport/relay.py`). Every member keeps its own connection, by which it is
known to live, and on which goes whatever has to be repeated. The core knows nothing of relays, nor does the journal.
"""

from dataclasses import dataclass, field

from msgspec.structs import replace

from ..protocol.messages.controller_agent import Directive, Forward, ToMember
from .peers import Peer, Peers

GROUP = 64
"""Agents of one group, its relay included."""
FEWEST = 16
"""Agents that come later, or come back, speak for themselves until they are so many."""
SETTLE_S = 2.0
"""Groups are formed so long after an agent has come or gone: first the round that follows from that is to begin."""


@dataclass(slots=True)
class _Parcel:
    """What will be the next `Forward` to one relay."""

    directives: list[Directive] = field(default_factory=list[Directive])
    members: list[ToMember] = field(default_factory=list[ToMember])


class Relays:
    """The groups of one controller. Times are those of its clock."""

    def __init__(self, peers: Peers, min_agents: int | None) -> None:
        """min_agents: a smaller job has no relays; None: no job has"""
        self._peers = peers
        self._min_agents = min_agents
        self._groups: dict[Peer, dict[int, Peer]] = {}
        """The members of each relay, by their sessions."""
        self._parcels: dict[Peer, _Parcel] = {}
        self._version = peers.version
        self._most = 0
        """Agents that were there at once."""
        self.deadline: float | None = None
        """When `appoint` may have something to return."""

    def members_of(self, relay: Peer) -> dict[int, Peer]:
        """By their sessions; some may be over. Empty if `relay` is none."""
        return self._groups.get(relay, {})

    def dissolve(self, now: float) -> list[Peer]:
        """End the groups whose relay is gone. Returns their members, which speak for themselves again."""
        peers = self._peers
        if self._version == peers.version:
            return []
        self._version = peers.version
        # While the job grows its groups would be of chance neighbours. Agents that only come back hold up nothing.
        grows, self._most = len(peers) > self._most, max(len(peers), self._most)
        if (grows or self.deadline is None) and self._min_agents is not None and len(peers) >= self._min_agents:
            self.deadline = now + SETTLE_S
        gone = [relay for relay in self._groups if not peers.is_accepted(relay)]
        alone = [member for relay in gone for member in self._groups.pop(relay).values() if peers.is_accepted(member)]
        for member in alone:
            member.relay = None
        return alone

    def appoint(self, now: float) -> list[Peer]:
        """Form groups of the agents that are in none, if it is time. Returns the new relays."""
        if self.deadline is None or now < self.deadline:
            return []
        self.deadline = None
        grouped = {peer for relay, members in self._groups.items() for peer in (relay, *members.values())}
        # Machines with similar names mostly stand near each other.
        free = sorted((peer for peer in self._peers.all() if peer not in grouped), key=lambda peer: peer.agent)
        appointed: list[Peer] = []
        fewest = FEWEST if self._groups else 2
        for first in range(0, len(free) - fewest + 1, GROUP):
            *members, relay = free[first : first + GROUP]  # not the very first: that one has the controller beside it
            self._groups[relay] = {member.session: member for member in members}
            for member in members:
                member.is_member = True
            appointed.append(relay)
        return appointed

    def add(self, relay: Peer, member: Peer, seq: int = 0, directive: Directive | None = None) -> None:
        """Have `relay` pass on a directive and its number; without one only the acknowledgement of reports."""
        parcel = self._parcels.get(relay) or self._parcels.setdefault(relay, _Parcel())
        member.owes_ack = False
        if directive is None:
            parcel.members.append(ToMember(member.session, 0, member.reports.acked))
            return
        seats, group_rank, known = directive.seats, directive.group_rank, parcel.directives
        shared = replace(directive, seats=(), group_rank=0) if seats else directive
        if not known or (known[-1] is not shared and known[-1] != shared):
            known.append(shared)
        parcel.members.append(ToMember(member.session, seq, member.reports.acked, len(known) - 1, seats, group_rank))

    def take(self) -> list[tuple[Peer, Forward]]:
        """What was added, as one message for each relay."""
        parcels, self._parcels = self._parcels, {}
        return [(relay, Forward(tuple(each.directives), tuple(each.members))) for relay, each in parcels.items()]
