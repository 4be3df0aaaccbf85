"""The checkpoint that a round resumes from, and the shard locations that are sent to each node.

A shard that exists only on the reader's own node is omitted. If the shard has other locations, all are sent, including
the reader's, because its own file may turn out to be damaged.

`saves/resume/locations.py` decides which locations are sent in a large job.
"""

from __future__ import annotations

from collections import Counter

import msgspec
from msgspec.structs import replace

from ....protocol.checkpoints import Resume, ShardPlace, ShardTable, Tier, holders_of

PLACES_LIMIT = 256
"""The maximum number of remote shards for which a node receives all locations."""


class ResumePlan(msgspec.Struct):
    """The checkpoint that a round resumes from.

    Attributes:
        resume: The message for the ranks, without the shard locations that differ between nodes.
        places: The locations of each shard, by rank, best first.
        own: The shards that each node has locally.
    """

    resume: Resume
    places: dict[int, tuple[ShardPlace, ...]] = {}
    own: dict[str, set[int]] = {}
    wide: bool = False
    """Whether there are too many shard locations to send all of them to each node."""
    tables: dict[str, ShardTable] = {}
    """What a node's checkpoint daemon needs to serve the ranks, by node."""
    staged: dict[str, list[tuple[int, str]]] = {}
    """`Resume.staged`, by node."""
    restored_ranks: set[int] = set()
    """The ranks that have sent their `RestoreReport`."""
    read_bytes: Counter[str] = msgspec.field(default_factory=Counter[str])
    """What those ranks have read, by the value of `RestoreSource`."""
    _cache: dict[tuple[str, tuple[int, ...]], Resume] = {}

    @property
    def tier(self) -> Tier:
        return Tier.LOCAL if self.resume.local else Tier.DURABLE

    @property
    def text(self) -> str:
        """A description of the checkpoint to resume from, for the log. Staging buffers may or may not be read."""
        where = " (local tier)" if self.resume.local and not self.staged else ""
        return f"resumes from step {self.resume.step}{where}"

    def for_node(self, node: str, ranks: tuple[int, ...]) -> Resume:
        """Return the `Resume` message with shard locations for `node`, whose ranks in the new round are `ranks`."""
        if not self.resume.local and not self.staged:
            return self.resume
        # Nodes that need the same locations share one message. In a wide plan that lists all shards, all do.
        key = (node, ranks if self.resume.partial else ())
        if self.wide and not self.resume.partial:
            key = ("", ())
        known = self._cache.get(key)
        if known is None:
            holders = self.resume.holders or holders_of(self._places(*key))
            staged = tuple(self.staged.get(node, ()))
            known = self._cache[key] = replace(self.resume, holders=holders, staged=staged)
        return known

    def _places(self, node: str, ranks: tuple[int, ...]) -> list[ShardPlace]:
        own = self.own.get(node, set())
        shards = ranks if self.resume.partial else self.places
        return [
            place
            for rank in shards
            if rank not in own or len(self.places[rank]) > 1
            for place in self.places.get(rank, ())
        ]
