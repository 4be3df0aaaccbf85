"""The nodes as places for shards: which can be reached, by which depot, and which keep copies for which.

What concerns all nodes is worked out when it is needed, and kept until an agent comes or goes: thousands of shards are
reported between two such moments. What concerns one node costs no look at the others: thousands may come in a row.
"""

from collections.abc import Iterator
from functools import cached_property

from ....protocol.names import AgentName
from .roster import AgentRecord, Roster


class Depots:
    """What the roster says of depots."""

    def __init__(self, roster: Roster) -> None:
        self._roster = roster
        self._known = _Nodes(roster)

    def speaker(self, node: str) -> AgentRecord | None:
        """The agent whose depot acts for `node`; None if the node is out of reach."""
        return self._nodes().speaker(node)

    def address(self, node: str) -> str:
        """Where the shards of `node` can be read from elsewhere; empty if nowhere."""
        speaker = self._nodes().speaker(node)
        return speaker.depot if speaker is not None else ""

    def reachable(self) -> frozenset[str]:
        """Nodes whose shards every rank can read."""
        speakers = self._nodes().speakers
        return frozenset(agent.node for agent in speakers if agent.depot or len(speakers) == 1)

    def drained(self) -> set[str]:
        """Nodes that are not lost, and may be switched off at any time."""
        return self._nodes().drained

    def first(self, other_than: frozenset[AgentName] = frozenset()) -> AgentRecord | None:
        """The attached agent that comes first in the order of agents."""
        return next((agent for agent in self._nodes().attached if agent.name not in other_than), None)

    def after(self, name: AgentName) -> AgentRecord | None:
        """The attached agent that follows agent `name`; after the last one comes the first. Itself if it is alone."""
        order = self._roster.agents[name].order
        return next((agent for agent in self._nodes().attached if agent.order > order), self.first())

    def partners(self, node: str, count: int) -> tuple[str, ...]:
        """The nodes that keep copies of the shards of `node`: in other groups where there are any, and so that every
        node keeps as many as any other."""
        return self._nodes().ring.partners(node, count)

    def _nodes(self) -> "_Nodes":
        if self._known.version != self._roster.version:
            self._known = _Nodes(self._roster)
        return self._known


class _Nodes:
    """What follows from one version of the roster."""

    def __init__(self, roster: Roster) -> None:
        self.version = roster.version
        self._roster = roster
        self._speaker_of: dict[str, AgentRecord | None] = {}

    def speaker(self, node: str) -> AgentRecord | None:
        if node not in self._speaker_of:
            there = self._roster.attached.intersection(self._roster.on_node(node))
            self._speaker_of[node] = min(there, key=lambda agent: (not agent.depot, agent.order), default=None)
        return self._speaker_of[node]

    @cached_property
    def attached(self) -> list[AgentRecord]:
        """In the order of agents."""
        return sorted(self._roster.attached, key=lambda agent: agent.order)

    @cached_property
    def speakers(self) -> list[AgentRecord]:
        return [agent for agent in self.attached if self.speaker(agent.node) is agent]

    @cached_property
    def drained(self) -> set[str]:
        agents = self._roster.attached | self._roster.away
        return {a.node for a in agents if a.drained} - {a.node for a in agents if not a.drained}

    @cached_property
    def ring(self) -> "_Ring":
        return _Ring(self.speakers, self.drained)


class _Ring:
    """All nodes in one ring, in which the next node is one of another group as long as there are any."""

    def __init__(self, speakers: list[AgentRecord], drained: set[str]) -> None:
        sizes: dict[str, int] = {}
        keys: dict[AgentRecord, tuple[int, str]] = {}
        for agent in speakers:
            sizes[agent.group] = number = sizes.get(agent.group, -1) + 1
            keys[agent] = (number, agent.group)
        self._ring = sorted(speakers, key=lambda agent: keys[agent])
        self._places = {agent.node: place for place, agent in enumerate(self._ring)}
        self._run = [1] * len(self._ring)
        """How many nodes in a row, from each place to the last one at most, are of one group."""
        for place in reversed(range(len(self._ring) - 1)):
            if self._ring[place].group == self._ring[place + 1].group:
                self._run[place] += self._run[place + 1]
        self._drained = drained
        self._partners: dict[tuple[str, int], tuple[str, ...]] = {}

    def partners(self, node: str, count: int) -> tuple[str, ...]:
        if (node, count) not in self._partners:
            self._partners[node, count] = tuple(self._choose(self._places[node], count)) if node in self._places else ()
        return self._partners[node, count]

    def _choose(self, start: int, count: int) -> Iterator[str]:
        ring, near, distance = self._ring, list[str](), 1
        while count and distance < len(ring):
            place = (start + distance) % len(ring)
            node, is_near = ring[place].node, ring[place].group == ring[start].group
            distance += self._run[place] if is_near and len(near) >= count else 1
            if node in self._drained:
                continue
            if is_near:
                near.append(node)
            else:
                count -= 1
                yield node
        yield from near[:count]
