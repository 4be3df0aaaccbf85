"""The nodes as shard storage: which are reachable, through which checkpoint daemon, and where their copies go.

Results about all nodes are computed on demand and cached until an agent joins or leaves, because thousands of shards
are reported in between. A query about one node never scans the others, because thousands of agents may join in a row.
"""

from collections.abc import Container, Iterator
from functools import cached_property

from ....protocol.names import AgentName
from .roster import AgentRecord, Roster


class CheckpointDaemons:
    """A cached view of the agents' checkpoint daemons, valid for one version of the roster; see `JobState.daemons`."""

    def __init__(self, roster: Roster) -> None:
        self._roster = roster
        self.version = roster.version
        self._speaker_of: dict[str, AgentRecord | None] = {}

    def speaker(self, node: str) -> AgentRecord | None:
        """Return the agent whose checkpoint daemon serves `node`, or None if the node is unreachable."""
        if node not in self._speaker_of:
            there = self._roster.attached.intersection(self._roster.on_node(node))
            self._speaker_of[node] = min(there, key=lambda agent: (not agent.daemon_address, agent.order), default=None)
        return self._speaker_of[node]

    def address(self, node: str) -> str:
        """Return the address at which other nodes can read the checkpoint shards of `node`, or "" if there is none."""
        speaker = self.speaker(node)
        return speaker.daemon_address if speaker is not None else ""

    @cached_property
    def remaining(self) -> frozenset[str]:
        """The nodes with an agent that is connected, or may still reconnect."""
        return frozenset(agent.node for agent in self._roster.agents.values() if not agent.lost)

    def reachable(self) -> frozenset[str]:
        """Return the nodes whose checkpoint shards every rank can read."""
        speakers = self.speakers
        # A job on one node reads its shards from disk, so it needs no address.
        return frozenset(agent.node for agent in speakers if agent.daemon_address or len(speakers) == 1)

    def first(self, other_than: Container[AgentName] = ()) -> AgentRecord | None:
        """Return the first connected agent that is not in `other_than`."""
        return next((agent for agent in self.attached if agent.name not in other_than), None)

    def after(self, name: AgentName) -> AgentRecord | None:
        """Return the connected agent that follows `name`, wrapping around. That is `name` itself if it is alone."""
        order = self._roster.agents[name].order
        return next((agent for agent in self.attached if agent.order > order), self.first())

    def partners(self, node: str, count: int) -> tuple[str, ...]:
        """Return the nodes that keep checkpoint copies for `node`: evenly loaded, and in other groups if possible."""
        return self.ring.partners(node, count)

    @cached_property
    def attached(self) -> list[AgentRecord]:
        """The connected agents, in agent order."""
        return sorted(self._roster.attached, key=lambda agent: agent.order)

    @cached_property
    def speakers(self) -> list[AgentRecord]:
        return [agent for agent in self.attached if self.speaker(agent.node) is agent]

    @cached_property
    def drained(self) -> set[str]:
        """The nodes that are still present but may be shut down at any time."""
        agents = self._roster.attached | self._roster.away
        # A node with several agents is drained only if all of them are.
        return {a.node for a in agents if a.drained} - {a.node for a in agents if not a.drained}

    @cached_property
    def ring(self) -> "_Ring":
        return _Ring(self.speakers, self.drained)


class _Ring:
    """All nodes in a ring, ordered so that neighbours belong to different groups wherever possible."""

    def __init__(self, speakers: list[AgentRecord], drained: set[str]) -> None:
        sizes: dict[str, int] = {}
        keys: dict[AgentRecord, tuple[int, str]] = {}
        for agent in speakers:
            # Sorting by the position within the group interleaves the groups.
            sizes[agent.group] = number = sizes.get(agent.group, -1) + 1
            keys[agent] = (number, agent.group)
        self._ring = sorted(speakers, key=lambda agent: keys[agent])
        self._places = {agent.node: place for place, agent in enumerate(self._ring)}
        self._run = [1] * len(self._ring)
        """For each position, the number of consecutive nodes of the same group from there, without wrapping."""
        for place in reversed(range(len(self._ring) - 1)):
            if self._ring[place].group == self._ring[place + 1].group:
                self._run[place] += self._run[place + 1]
        self._drained = drained
        self._partners: dict[tuple[str, int], tuple[str, ...]] = {}

    def partners(self, node: str, count: int) -> tuple[str, ...]:
        if (node, count) not in self._partners:
            chosen = self._choose(self._places[node], count) if node in self._places else ()
            self._partners[node, count] = tuple(chosen)
        return self._partners[node, count]

    def _choose(self, start: int, count: int) -> Iterator[str]:
        ring = self._ring
        # Nodes of the same group may fail together, so they only make up for a lack of others.
        near = list[str]()
        distance = 1
        while count and distance < len(ring):
            place = (start + distance) % len(ring)
            node = ring[place].node
            is_near = ring[place].group == ring[start].group
            # With enough of those in reserve, skip the whole run of the group.
            if is_near and len(near) >= count:
                distance += self._run[place]
            else:
                distance += 1
            if node in self._drained:
                continue
            if is_near:
                near.append(node)
            else:
                count -= 1
                yield node
        yield from near[:count]
