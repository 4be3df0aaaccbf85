"""Compares the ranks' tensors: which ranks are replicas, and why a rank has none.

The ranks first gather one hash of all their tensors. If that leaves a rank without a replica, one other rank publishes
a hash of each tensor, so that the first can name a tensor that differs. The other rank has the same gradients if
possible: the two then train the same model, and the user probably expects them to be replicas.
"""

from collections import Counter
from collections.abc import Sequence
from typing import Any, NamedTuple

from torch.nn import Parameter
from xxhash import xxh3_64_intdigest

from ....checkpoint_io.state.dtensors import is_dtensor
from ....checkpoint_io.state.fsdp1 import sharded_units
from ....protocol.reports.risk import Gap, ReplicaReach
from .naming import name_of
from .snapshot import Snapshot
from .watching import gradients_of, hash_separately, large_buffers, referenced


class RankSummary(NamedTuple):
    """What all ranks learn about one rank.

    identity: a hash that is equal on replicas.
    gradients: a hash of the gradients, or 0 if there are none.
    size: the number of values that `identity` covers.
    node: a number that identifies the rank's node.
    """

    identity: int
    gradients: int
    size: int
    node: int


class Comparison(NamedTuple):
    """A rank without a replica, and the rank that it is compared with."""

    rank: int
    peer: int
    gap: Gap


class UpdateInputs:
    """The tensors that an update reads, and the large buffers and arrays, each with a 63-bit hash."""

    def __init__(self, snapshot: Snapshot) -> None:
        tensors = [*referenced(snapshot), *large_buffers(snapshot).values()]
        gradients = gradients_of(snapshot)
        gradient_hashes = hash_separately(gradients)
        self.hashes = [*hash_separately(tensors), *(digest >> 1 for digest in snapshot.array_hashes), *gradient_hashes]
        self._values: list[Any] = [*tensors, *snapshot.arrays, *gradients]
        self._snapshot = snapshot
        self._gradients = 0
        if gradients:
            self._gradients = _combined(gradient_hashes)

    def summary(self, node: int) -> RankSummary:
        return RankSummary(_combined(self.hashes), self._gradients, len(self.hashes), node)

    def describe_difference(self, comparison: Comparison, peer_hashes: Sequence[int]) -> tuple[Gap, str]:
        """Return the gap, and a clause that names a value in which this rank differs from its peer."""
        ranks = f"ranks {comparison.rank} and {comparison.peer}"
        hashed = zip(self._values, self.hashes, peer_hashes, strict=False)
        differing = [value for value, own, other in hashed if own != other]
        if not differing:
            return comparison.gap, f"{ranks} have different numbers of tensors"
        # A parameter has a name that the user knows, and explains the tensors that derive from it.
        value = next((value for value in differing if isinstance(value, Parameter)), differing[0])
        name = name_of(value, self._snapshot)
        if self._is_shard(value):
            return Gap.NO_REPLICA, f"{name} is sharded"
        return comparison.gap, f"{name} differs between {ranks}"

    def _is_shard(self, value: Any) -> bool:
        if is_dtensor(value):
            return any(placement.is_shard() for placement in value.placements)
        # FSDP1's shards are plain tensors. It also marks its parameters if it shards nothing.
        models = (parts.module for parts in self._snapshot.modules)
        return hasattr(value, "_fsdp_flattened") and any(map(sharded_units, models))


def _combined(hashes: Sequence[int]) -> int:
    return xxh3_64_intdigest(str(hashes).encode()) >> 1


def reach_of(ranks: Sequence[RankSummary]) -> ReplicaReach:
    if 1 in Counter(summary.identity for summary in ranks).values():
        return ReplicaReach.NONE
    places = {(summary.identity, summary.node) for summary in ranks}
    if 1 in Counter(identity for identity, _ in places).values():
        return ReplicaReach.SAME_NODE
    return ReplicaReach.OTHER_NODE


def choose_comparison(ranks: Sequence[RankSummary]) -> Comparison | None:
    """Return the comparison that explains why the lowest such rank has no replica, or None if all have one."""
    counts = Counter(summary.identity for summary in ranks)
    alone = next((rank for rank, summary in enumerate(ranks) if counts[summary.identity] == 1), None)
    if alone is None:
        return None
    others = [rank for rank in range(len(ranks)) if rank != alone]
    for peer in others:
        if ranks[alone].gradients and ranks[peer].gradients == ranks[alone].gradients:
            return Comparison(alone, peer, Gap.DIFFERING_ENTRY)
    return Comparison(alone, others[0], Gap.NO_REPLICA)
