"""The checkpoint writes that are under way, and the measured speeds of storage and training; see `speeds.py`."""

from dataclasses import dataclass
from typing import NamedTuple

import msgspec

from ....protocol.checkpoints import SaveId, StagedShard, Tier
from ....protocol.names import AgentName
from ....protocol.reports.standby import StandbyHistory

WriteKey = tuple[SaveId, Tier]


@dataclass(slots=True)
class ShardProgress:
    """The latest progress report of a shard that is staged but not written."""

    nbytes: int = 0
    total_bytes: int = 0
    write_s: float = 0.0

    @property
    def projected_s(self) -> float | None:
        """The duration of the whole write at its rate so far; None before the first byte."""
        if not (self.nbytes and self.total_bytes):
            return None
        return self.write_s * self.total_bytes / self.nbytes


class Write(msgspec.Struct):
    """The unfinished shards of one checkpoint on one tier."""

    shards: dict[int, ShardProgress] = {}
    is_periodic: bool = False
    logged_s: float = 0.0
    """The checkpoint's age when its progress was last logged."""
    staged: dict[int, StagedShard] = {}
    """The shards that writer processes had at a fault, even if they are written by now."""
    unconfirmed: set[int] = set()
    """Dead ranks that had announced their shards, until their writer processes report that they have received them."""
    local_shards: set[tuple[int, str]] = set()
    """For a durable write: the (rank, node) of the local shards that were written since the fault."""
    relays: dict[AgentName, list[int]] = {}
    """The ranks whose shards each agent's daemon copies; see `saves/after_fault/relays.py`."""


@dataclass(slots=True)
class CarriedWrite:
    """A write that continues beyond its round; see `saves/after_fault/carried_writes.py`."""

    write: Write
    nodes: dict[int, str]
    """The node of each rank that saved."""
    worth_s: float
    """The wait that it justifies if a round cannot restore from memory."""
    is_readable: bool = True
    is_within_nodes: bool = True
    """Whether each node has all that its ranks read."""
    is_lost: bool = False

    def leave_node(self, node: str) -> None:
        self.is_readable = self.is_readable and node not in self.nodes.values()
        self.is_lost = self.is_lost or any(self.nodes[rank] == node for rank in self.write.shards)


@dataclass(slots=True)
class TimedReplication:
    """A checkpoint whose replication is being timed; see `saves/tiers/replication_time.py`."""

    save: SaveId
    since: float
    seconds: float | None = None
    """The time until the latest copy that has succeeded."""


class TierObstacle(NamedTuple):
    """Why `replication` has no effect, as a clause that follows "because", and what the user can do."""

    why: str
    fix: str


class RoomReview(NamedTuple):
    """The facts on which retention has last run for a tight tier, apart from those that make it run anyway."""

    failed: SaveId | None
    finite_step: int


class RoundTransfers(msgspec.Struct):
    """The writes of one round. Times are on the controller's clock."""

    writes: dict[WriteKey, Write] = {}
    """Only writes that have reported progress, which fast ones never do."""
    written: dict[WriteKey, dict[int, StagedShard]] = {}
    """The shards of `Write.staged` that are written. Their staging buffers stay for the next round."""
    advanced_at: float = 0.0
    """When any of them last advanced."""
    review_at: float = 0.0
    """When their estimates may be computed again, which scans all ranks."""
    last_call: tuple[int, float] | None = None
    """The highest step for which a rank has called `save`, and when."""
    has_failed_over: bool = False
    """Whether the round began on another controller's clock."""
    awaited: WriteKey | None = None
    """The write that the restart waits for; see `saves/after_fault/write_policy.py`."""
    awaited_until: float = 0.0
    reviewed_roster: int = -1
    """The version of the roster at the latest review of that wait."""
    is_wait_over: bool = False
    are_last_carried: bool = False
    """Whether the end of the job has already chosen the writes to wait for."""
    released_step: int = -1
    """The highest step of which a rank has written its local shard, which releases its staging buffer."""
    spills: tuple[int, ...] = ()
    """The latest steps whose local checkpoints also go to the durable tier; see `saves/tiers/spills.py`."""
    replication: TimedReplication | None = None
    tier_obstacle: TierObstacle | None = None
    """Why the rest of the round does without its optional local tier; see `saves/tiers/implied_tier.py`."""
    room_after: int | None = None
    """See `LocalTierCondition`."""
    room_review: RoomReview | None = None
    recopied: SaveId | None = None
    """The latest checkpoint whose failed copies were ordered again."""


class ForgoneWork(NamedTuple):
    """A round that gave up its unsaved steps, because keeping them cost too much."""

    function: int
    fallback_step: int
    round: int


_NOTHING_FORGONE = ForgoneWork(-1, -1, -1)


class Speeds(msgspec.Struct):
    """What the job has measured, in seconds."""

    write_s: dict[Tier, list[float]] = msgspec.field(default_factory=lambda: {tier: list[float]() for tier in Tier})
    """How long the slowest shard took in each of the latest checkpoints."""
    stored_s: list[float] = []
    """The time from the call of `save` until each of the latest checkpoints was stored."""
    projected_s: float = 0.0
    """The same time, projected for a checkpoint that has not been stored; 0 if one has been stored since."""
    inherited_stop_s: float = 0.0
    """The time that a stop needed according to the previous attempt."""
    next_stop_s: float = 0.0
    """The same for the next attempt."""
    is_measured: bool = False
    """Whether this attempt or an earlier one has measured the kind of checkpoint that a stop writes."""
    own_checkpoint_s: float = 0.0
    """Like `stored_s`, for perdure's latest checkpoint in a job whose framework writes that of a stop."""
    unfinished_stop_s: float = 0.0
    """The least time for a stop, because an earlier attempt's has not finished its checkpoint; otherwise 0."""
    next_unfinished_stop_s: float = 0.0
    """The same for the next attempt."""
    pending_since_s: float = 0.0
    """The attempt's age when `JobState.pending_save` was reported."""
    step_s: dict[int, float] = {}
    """The mean duration of a step between the last two checkpoints, by resilient function."""
    failing: dict[Tier, SaveId] = {}
    """The checkpoint that could not be written to a tier, until a later one is complete there."""
    standbys: StandbyHistory | None = None
    """None until this attempt adds to the history in the training's record."""
    counted_round: int | None = None
    """The latest round that `standbys` includes."""
    last_round_s: float = 0.0
    """How long the last round had run when the job began to end."""
    forgone: ForgoneWork = _NOTHING_FORGONE
    replicated_s: list[float] = []
    """How long each of the latest local checkpoints took to replicate."""
    replication_s: float = 0.0
    """The time that an automatic local interval leaves for that."""
    lacks_copies: bool = False
    """Whether the latest replication has ended with a shard that is on only one node."""
    tight_round: int | None = None
    """The latest round that has found the local tier short of room; see `saves/tiers/tight_tier.py`."""

    @property
    def is_replicating(self) -> bool:
        """Whether local checkpoints are known to reach other nodes."""
        return bool(self.replicated_s) and not self.lacks_copies
