"""What is known of each save, of this job and of those before it that still lies there, and what is ordered about it.

Two orders of saves must not be mixed up. By *step*: what a round resumes from is the greatest one. By *age* (job,
round, step): what is deleted is the oldest one, for after a fall back to an older step the newest saves have smaller
steps than the ones that were found bad.
"""

from collections import Counter
from dataclasses import dataclass, field
from enum import Enum

from ....protocol.checkpoints import Publish, Replicate, SaveId, Tier
from ....protocol.names import AgentName
from .phase import IllegalTransition
from .roster import AgentRecord

Age = tuple[bool, int, int, int]
"""Of a save: greater is younger. What this job has saved is the youngest, whatever the clocks that epochs are from say.
"""

NOBODY = AgentName("")
"""Who is to carry out an order while no agent is there."""


def age_of(save: SaveId, *, ours: bool) -> Age:
    return (ours, save.epoch, save.round, save.step)


class TierState(str, Enum):
    """The life cycle of one checkpoint on one tier.

    A local checkpoint is usable once COMPLETE, and a durable one once COMMITTED. Damage and quarantine are not states:
    they can be found in any state, and do not change what happens to the files.
    """

    WRITING = "writing"
    """Some shards have not been reported as written."""
    COMPLETE = "complete"
    """All shards are written. On the durable tier, the checkpoint leaves this state within the same event."""
    QUEUED = "queued"
    """The commit waits for the commit of another checkpoint of the same step."""
    COMMITTING = "committing"
    """An agent has been ordered to give the checkpoint its final name."""
    COMMITTED = "committed"
    COMMIT_FAILED = "commit_failed"
    """No agent could commit the checkpoint. Its shards remain."""
    REPLACED = "replaced"
    """Another checkpoint of the same step has taken over the final name."""
    ABANDONED = "abandoned"
    """Deletion was ordered before the checkpoint was complete."""
    DISCARDED = "discarded"
    """Deletion was ordered for a complete checkpoint that does not have a final name."""
    RETIRED = "retired"
    """Deletion was ordered for a committed checkpoint. It occupies the final name until it is deleted."""
    DELETED = "deleted"
    """The checkpoint is gone, and is deleted again if it reappears. Local deletions are tracked per node instead."""


_S = TierState
TIER_TRANSITIONS: dict[TierState, frozenset[TierState]] = {
    _S.WRITING: frozenset({_S.COMPLETE, _S.COMMITTED, _S.ABANDONED, _S.DELETED}),
    _S.COMPLETE: frozenset({_S.QUEUED, _S.COMMITTING, _S.DISCARDED}),
    _S.QUEUED: frozenset({_S.COMMITTING, _S.COMMITTED, _S.DISCARDED, _S.DELETED}),
    _S.COMMITTING: frozenset({_S.COMMITTED, _S.COMMIT_FAILED, _S.DISCARDED, _S.DELETED}),
    _S.COMMITTED: frozenset({_S.REPLACED, _S.RETIRED, _S.DELETED}),
    _S.COMMIT_FAILED: frozenset({_S.COMMITTED, _S.DISCARDED, _S.DELETED}),
    _S.REPLACED: frozenset({_S.COMMITTED, _S.DISCARDED, _S.DELETED}),
    _S.ABANDONED: frozenset({_S.DELETED}),
    _S.DISCARDED: frozenset({_S.DELETED}),
    _S.RETIRED: frozenset({_S.DISCARDED, _S.DELETED}),
    _S.DELETED: frozenset(),
}
"""The allowed next states. Several arrows lead to COMMITTED and DELETED, because a checkpoint daemon may report either
as a fact that the controller did not order, for example in its inventory."""

_INCOMPLETE = frozenset({_S.WRITING, _S.ABANDONED, _S.DELETED})
_DROPPED = frozenset({_S.ABANDONED, _S.DISCARDED, _S.RETIRED, _S.DELETED})
_NAMED = frozenset({_S.COMMITTED, _S.RETIRED})


@dataclass(slots=True)
class OnTier:
    """One save on one tier."""

    state: TierState = TierState.WRITING
    """Change it only with `move_to`."""
    digests: dict[int, bytes] = field(default_factory=dict[int, bytes])
    """Of the sidecars that are written, by rank; empty again once it is published, or deleted everywhere."""
    holders: dict[int, list[str]] = field(default_factory=dict[int, list[str]])
    """Local tier: the nodes that have the shard of each rank."""
    held: dict[str, list[int]] = field(default_factory=dict[str, list[int]])
    """The same the other way round: the shards of each node that has any."""
    failures: dict[str, int] = field(default_factory=dict[str, int])
    """What went wrong, and for which rank first; -1 for a copy."""
    failed: set[int] = field(default_factory=set[int])
    """Ranks that could not write, or skipped it."""
    bad_shards: set[tuple[int, str]] = field(default_factory=set[tuple[int, str]])
    """Single shards that cannot be used, as rank and node."""
    bad: bool = False
    """The whole of it cannot be used."""
    quarantined: bool = False
    """Rounds that resumed from it failed."""
    nbytes: int = 0
    seconds: float = 0.0
    """From the call of `save` to the last shard."""

    def move_to(self, state: TierState) -> None:
        """Enter `state`, or stay in it. Raise IllegalTransition, which indicates a bug, if the table forbids that."""
        if state is not self.state and state not in TIER_TRANSITIONS[self.state]:
            raise IllegalTransition(f"a checkpoint cannot go from {self.state.value} to {state.value}")
        self.state = state

    def drop(self) -> None:
        """Record that deletion has been ordered."""
        if self.state is TierState.COMMITTED:
            self.move_to(TierState.RETIRED)
        elif not self.dropped:
            self.move_to(TierState.DISCARDED if self.complete else TierState.ABANDONED)

    def lose_name(self) -> None:
        """Record that another checkpoint of the same step has the final name."""
        if self.state in _NAMED:
            self.move_to(TierState.DISCARDED if self.dropped else TierState.REPLACED)

    @property
    def complete(self) -> bool:
        """Whether all shards were written before the next round was planned."""
        return self.state not in _INCOMPLETE

    @property
    def dropped(self) -> bool:
        """Whether deletion has been ordered or is done."""
        return self.state in _DROPPED

    def is_hopeless(self, world_size: int) -> bool:
        """Every rank has answered, and not every one has written."""
        if not self.failed or self.complete or len(self.failed) + len(self.digests) < world_size:
            return False
        return len(self.failed | self.digests.keys()) >= world_size

    def usable_holders(self, rank: int) -> list[str]:
        return [node for node in self.holders.get(rank, ()) if (rank, node) not in self.bad_shards]

    def has_heard(self, rank: int) -> bool:
        return rank in self.digests or rank in self.failed

    @property
    def sound(self) -> bool:
        """Nothing speaks against it as a whole."""
        return self.complete and not (self.bad or self.quarantined or self.dropped)

    @property
    def in_use(self) -> bool:
        """Something of it may lie there."""
        return bool(self.digests or self.holders or self.failures) or self.complete


@dataclass(slots=True)
class SaveRecord:
    """One save."""

    save: SaveId
    world_size: int
    ours: bool
    """It is of this job."""
    seen: bool
    """This job saw it written."""
    function: int = 0
    """Which of its job's resilient functions (0, 1, ...) made it."""
    durable: OnTier = field(default_factory=OnTier)
    local: OnTier = field(default_factory=OnTier)
    digest: bytes = b""
    """Of all sidecars on the durable tier, once they are all written."""
    certified: bool = False
    """Replicas agreed after it, and training went on well."""
    confirmed: bool = False
    """A shard was found in a local directory that has held a complete checkpoint, so this may have been complete."""
    is_partial: bool = False
    """A round could not resume from its local shards. If some are still missing, its deletion is logged."""
    alone: Tier | None = None
    """The only tier that it goes to; None: it goes to each that there is."""
    reported_at: float | None = None
    """When a rank first said what became of its shard."""
    hoped_for: list[int] = field(default_factory=list[int])
    """Ranks that had neither saved nor passed it, when others had passed it."""
    on: dict[Tier, OnTier] = field(init=False, repr=False)
    """`local` and `durable`, by tier."""
    step: int = field(init=False)
    age: Age = field(init=False)

    def __post_init__(self) -> None:
        self.on = {Tier.LOCAL: self.local, Tier.DURABLE: self.durable}
        self.step = self.save.step
        self.age = age_of(self.save, ours=self.ours)

    def has_heard(self, rank: int) -> bool:
        """Whether it is known that this rank has called `save`."""
        return self.durable.has_heard(rank) or self.local.has_heard(rank)

    @property
    def published(self) -> bool:
        """Whether the checkpoint has its final name on the durable tier."""
        return self.durable.state in _NAMED

    @property
    def durable_is_good(self) -> bool:
        """Every rank can resume from the durable tier."""
        return self.published and self.durable.sound and not self.durable.bad_shards

    def local_is_good(self, reachable: frozenset[str]) -> bool:
        """Every rank can resume from the local tier: each shard is on a node that can be reached."""
        local = self.local
        if not local.sound:
            return False
        bad, holders = local.bad_shards, local.holders
        for rank in range(self.world_size):
            if not any(node in reachable and (rank, node) not in bad for node in holders.get(rank, ())):
                return False
        return True

    def leave_node(self, node: str) -> None:
        """Nothing of it is known to lie on `node` any more."""
        local = self.local
        for rank in local.held.pop(node, ()):
            local.holders[rank].remove(node)
        if local.complete and local.dropped and not local.held:  # the record stays as long as its round
            local.digests, local.holders, local.held = {}, {}, {}

    @property
    def spent(self) -> bool:
        """It was complete once, and has been found unusable since: by this job, or when it took stock.

        A damaged one that was there before this job is told as bad only, and was never known as published or complete.
        """
        local, durable = self.local, self.durable
        if (self.published or durable.bad) and not durable.dropped and not self.durable_is_good:
            return True
        was_complete = len(local.digests.keys() | {rank for rank, _ in local.bad_shards}) == self.world_size
        return was_complete and not local.dropped and bool(local.bad or local.quarantined or local.bad_shards)


@dataclass(slots=True)
class Publication:
    """The order to give a save its final name."""

    order: Publish
    since: float
    """When it was ordered first."""
    agent: AgentName = NOBODY
    """Who is to do it now; NOBODY while nobody is there."""
    tried: set[AgentName] = field(default_factory=set[AgentName])
    """Who has failed for good."""
    is_late: bool = False
    """A round has waited for it until the limit. No further round waits."""


@dataclass(frozen=True, slots=True)
class Suspicion:
    """A save is in quarantine because of a failure with this signature, at this step."""

    save: SaveId
    signature: str
    step: int


@dataclass(slots=True)
class Suspicions:
    """What speaks against saves that rounds have resumed from; see `saves/quarantine.py`."""

    last: tuple[SaveId, Tier, str] | None = None
    """What the last round resumed from and how it ended, if that may be held against the save."""
    furthest: int = -1
    """The furthest step when the last round ended."""
    known: list[Suspicion] = field(default_factory=list[Suspicion])
    """Since the furthest step last moved on."""
    excused: set[str] = field(default_factory=set[str])
    """Failures that came back whatever was resumed from."""
    unread: dict[SaveId, set[str]] = field(default_factory=dict[SaveId, set[str]])
    """Saves of which nothing bad is known, and the nodes that could not read them since there was progress."""
    times_left_out: int = 0
    """How often nodes were left out for that since then."""


@dataclass(slots=True)
class Saves:
    """Every save, and all orders about them. An order stands until a report ends it."""

    records: dict[SaveId, SaveRecord] = field(default_factory=dict[SaveId, SaveRecord])
    dropped: set[tuple[SaveId, Tier]] = field(default_factory=set[tuple[SaveId, Tier]])
    """What was to be deleted at any time, and is deleted again if it shows up again."""
    asked: set[tuple[Tier, int]] = field(default_factory=set[tuple[Tier, int]])
    """Steps that this job was to save on each tier."""
    kept: set[tuple[Tier, int]] = field(default_factory=set[tuple[Tier, int]])
    """Steps that it has saved there."""
    is_lead_told: bool = False
    """It was said that `preempt_time` is too short."""
    passed: int = 0
    """Saves that were given up because ranks had passed them."""
    rests_on: Age | None = None
    """The youngest save on which the results of the completed functions rest; None: they have begun anew, and saved
    nothing."""
    suspicions: Suspicions = field(default_factory=Suspicions)
    publications: dict[SaveId, Publication] = field(default_factory=dict[SaveId, Publication])
    awaited_commit: SaveId | None = None
    """While `Timer.RESUME` runs: the commit that the next round waits for; None if it waits for inventories."""
    late_agents: set[AgentRecord] = field(default_factory=set[AgentRecord])
    """Agents whose checkpoint inventory did not arrive in time. No further round waits for them."""
    certifications: dict[SaveId, AgentName] = field(default_factory=dict[SaveId, AgentName])
    """What is to be marked as certified on the durable tier, and by whom."""
    doubted: bool = False
    """A device that has taken part in them is broken: the next round goes back to a certified one."""
    durable_prunes: dict[SaveId, AgentName] = field(default_factory=dict[SaveId, AgentName])
    """What is to be deleted from the durable tier, and by whom."""
    local_prunes: dict[str, dict[SaveId, None]] = field(default_factory=dict[str, dict[SaveId, None]])
    """What each node is to delete from its local tier."""
    replicas: dict[str, dict[tuple[SaveId, int], Replicate]] = field(
        default_factory=dict[str, dict[tuple[SaveId, int], Replicate]]
    )
    """What each node is to copy, by save and rank."""
    copying: Counter[SaveId] = field(default_factory=Counter[SaveId])
    """How many of those orders are of each save that has any."""
    copied_from: dict[str, dict[tuple[SaveId, int, str], None]] = field(
        default_factory=dict[str, dict[tuple[SaveId, int, str], None]]
    )
    """Those orders by the node that has the shard: save, rank, and the node that is to copy it."""
    put_off: list[tuple[SaveRecord, int]] = field(default_factory=list[tuple[SaveRecord, int]])
    """Shards, by save and rank, whose copies are ordered after the present pause."""
    copied_for: int = -1
    """The version of the roster for which all copies were ordered."""
    last_local: SaveRecord | None = None
    """The youngest one that was complete on the local tier."""
    lacks_nodes: bool = False
    """There are too few for `replication`, which was told."""
    is_lag_told: bool = False
    """It was said that copies do not keep up with saves."""
