"""The true contents of the disks, which outlast the jobs that write them."""

from __future__ import annotations

from dataclasses import dataclass, field
from math import inf

from perdure.protocol.checkpoints import SaveId
from perdure.protocol.training import TrainingRecord


@dataclass
class Checkpoint:
    """What a checkpoint really holds. perdure sees only `save` and `world_size`.

    training: the name of the training that computed the weights.
    branch: the number of rollbacks that the user had asked for by then.
    is_poisoned: the checkpoint can be read, but training fails after restoring it.
    is_damaged: no rank can read the checkpoint.
    is_old_format: a release that stored no identity has written it.
    is_trial: a search has saved it before its round restored a higher step.
    is_due: the script has saved it for `save`.
    was_refused: a tier has refused one of its shards, or its commit.
    written_at: the Unix time of its latest shard or replica on the local tier.
    """

    save: SaveId
    world_size: int
    training: str
    branch: int
    is_rescue: bool
    is_old_format: bool
    is_poisoned: bool = False
    is_damaged: bool = False
    is_trial: bool = False
    is_due: bool = False
    was_refused: bool = False
    written_at: float = 0.0

    @property
    def step(self) -> int:
        return self.save.step

    @property
    def is_intact(self) -> bool:
        return not (self.is_poisoned or self.is_damaged)


@dataclass
class Directory:
    """A `save` directory, or one node's directory on the local tier.

    shards: the ranks whose shards exist, for each local or uncommitted checkpoint.
    committed: the `iter_N` directories by step.
    replaced: the `bad_N.*` directories.
    marked: those of `replaced` that are marked as quarantined.
    records: the training records, by ID on a node, and under IN_HOME in `save`.
    confirmed: the IDs of the trainings that have completed a local checkpoint.
    capacity: the number of checkpoints that fit.
    is_failing: every write fails.
    is_read_only: so does every deletion.
    broken_at, repaired_at, refused_at: the Unix times at which it last broke, was repaired, and refused a write.
    refusal: the error of that write.
    """

    path: str
    shards: dict[SaveId, set[int]] = field(default_factory=dict)
    committed: dict[int, SaveId] = field(default_factory=dict)
    replaced: list[SaveId] = field(default_factory=list)
    marked: list[SaveId] = field(default_factory=list)
    records: dict[int, TrainingRecord] = field(default_factory=dict)
    confirmed: set[int] = field(default_factory=set)
    capacity: int | None = None
    is_failing: bool = False
    is_read_only: bool = False
    broken_at: float = -inf
    repaired_at: float = -inf
    refused_at: float = -inf
    refusal: str = ""

    @property
    def works(self) -> bool:
        return not self.is_failing and self.capacity is None

    def works_since(self, wall: float) -> bool:
        return self.works and self.repaired_at <= wall

    def error(self, save: SaveId) -> str:
        """Return the error with which a shard of `save` would fail, or an empty string."""
        if self.is_failing:
            return READ_ONLY if self.is_read_only else FAILING
        used = len(self.shards.keys() - {save}) + len(self.committed) + len(self.replaced)
        if self.capacity is not None and used >= self.capacity:
            return FULL
        return ""

    def write(self, save: SaveId, rank: int) -> str:
        """Write a shard. Return the error, or an empty string."""
        error = self.error(save)
        if not error:
            self.shards.setdefault(save, set()).add(rank)
        return error

    def store_record(self, name: int, record: TrainingRecord) -> None:
        if not self.is_failing and record.replaces(self.records.get(name)):
            self.records[name] = record

    def delete(self, save: SaveId) -> None:
        self.shards.pop(save, None)
        if save in self.replaced:
            self.replaced.remove(save)
        if self.committed.get(save.step) == save:
            del self.committed[save.step]


IN_HOME = -1
FAILING, FULL = "EACCES: Permission denied", "ENOSPC: No space left on device"
READ_ONLY = "EROFS: Read-only file system"
TRANSIENT = (FULL, READ_ONLY)
"""The errors after which a writer or a daemon tries again."""


class Disks:
    """The local directories by node, the `save` directories by path, and every checkpoint that was ever begun."""

    def __init__(self, nodes: int) -> None:
        self.local = {f"host{number}": Directory(f"/local/host{number}") for number in range(nodes)}
        self.durable: dict[str, Directory] = {}
        self.checkpoints: dict[SaveId, Checkpoint] = {}

    def is_complete_locally(self, save: SaveId, nodes: set[str] | None = None) -> bool:
        ranks = {rank for node in nodes or self.local for rank in self.local[node].shards.get(save, ())}
        return len(ranks) == self.checkpoints[save].world_size
