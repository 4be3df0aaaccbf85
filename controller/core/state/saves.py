"""The controller's record of every checkpoint, of this job or an earlier one, and of the pending orders about them.

Checkpoints are ordered in two ways, which must not be confused. A round resumes from the greatest *step*. Retention
deletes by *age* (job, round, step), because after a fallback the newest checkpoints have smaller steps than the bad
ones.
"""

from collections import Counter
from dataclasses import dataclass, field
from enum import Enum

import msgspec

from ....protocol.checkpoints import CommitNotice, CommitOrder, Replicate, SaveId, ShardFailure, Tier
from ....protocol.names import AgentName
from .operator import Moves
from .phase import IllegalTransition
from .progress import Progress
from .roster import AgentRecord
from .transfers import CarriedWrite, WriteKey

Age = tuple[bool, int, int, int]
"""A sort key; greater is newer.

This job's checkpoints are always the newest, because attempt IDs come from wall clocks.
"""

NO_AGENT = AgentName("")
"""The assignee of an order while no agent is available."""


RECENT = 128
"""The number of deletions, and of saved steps per tier, that are listed individually."""


def age_of(save: SaveId, *, ours: bool) -> Age:
    return (ours, save.attempt_id, save.round, save.step)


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
    """The commit waits for the commit of another checkpoint of the same step, or for the end of a quarantine."""
    COMMITTING = "committing"
    """An agent has been ordered to give the checkpoint its final name."""
    COMMITTED = "committed"
    COMMIT_FAILED = "commit_failed"
    """No agent could commit the checkpoint. Its shards remain, and `phases/copying.py` tries again."""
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
TIER_TRANSITIONS: dict[TierState, set[TierState]] = {
    _S.WRITING: {_S.COMPLETE, _S.COMMITTED, _S.ABANDONED, _S.DELETED},
    _S.COMPLETE: {_S.QUEUED, _S.COMMITTING, _S.DISCARDED},
    _S.QUEUED: {_S.COMMITTING, _S.COMMITTED, _S.DISCARDED, _S.DELETED},
    _S.COMMITTING: {_S.COMMITTED, _S.COMMIT_FAILED, _S.DISCARDED, _S.DELETED},
    _S.COMMITTED: {_S.REPLACED, _S.RETIRED, _S.DELETED},
    _S.COMMIT_FAILED: {_S.COMPLETE, _S.COMMITTED, _S.DISCARDED, _S.DELETED},
    _S.REPLACED: {_S.COMMITTED, _S.DISCARDED, _S.DELETED},
    _S.ABANDONED: {_S.DELETED},
    _S.DISCARDED: {_S.DELETED},
    _S.RETIRED: {_S.COMMITTED, _S.DISCARDED, _S.DELETED},
    _S.DELETED: set(),
}
"""The allowed next states. Several arrows lead to COMMITTED and DELETED, because a checkpoint daemon may report either
as a fact that the controller did not order, for example in its inventory."""

_INCOMPLETE = frozenset({_S.WRITING, _S.ABANDONED, _S.DELETED})
_DROPPED = frozenset({_S.ABANDONED, _S.DISCARDED, _S.RETIRED, _S.DELETED})
_NAMED = frozenset({_S.COMMITTED, _S.RETIRED})


class OnTier(msgspec.Struct):
    """One checkpoint on one tier."""

    state: TierState = TierState.WRITING
    """Change it only with `move_to`."""
    digests: dict[int, bytes] = {}
    """The digest of each written sidecar, by rank. Cleared when the checkpoint is committed or fully deleted."""
    holders: dict[int, list[str]] = {}
    """Local tier only: the nodes that have the shard of each rank."""
    held: dict[str, list[int]] = {}
    """The inverse of `holders`: the ranks whose shards each node has."""
    failures: dict[str, ShardFailure] = {}
    """Each distinct error message, with its kind."""
    failed: set[int] = set()
    """Ranks that failed to write their shard, or skipped the checkpoint."""
    bad_shards: set[tuple[int, str]] = set()
    """Individual unusable shards, as (rank, node)."""
    bad: bool = False
    """Whether the checkpoint as a whole is damaged."""
    quarantined: bool = False
    """Whether the checkpoint is excluded because rounds that resumed from it failed."""
    is_carried: bool = False
    """Whether the write is in `Saves.carried`."""
    nbytes: int = 0
    seconds: float = 0.0
    """The time from the call of `save` until the last shard was written."""
    write_s: float = 0.0
    """The longest time that a shard took to write, without its wait behind other shards."""

    def move_to(self, state: TierState) -> None:
        """Set the checkpoint's state on this tier. Raise IllegalTransition, a bug, if that change is forbidden."""
        if state is not self.state and state not in TIER_TRANSITIONS[self.state]:
            raise IllegalTransition(f"a checkpoint cannot go from {self.state.value} to {state.value}")
        self.state = state

    def drop(self) -> None:
        """Record that the checkpoint's deletion from this tier has been ordered."""
        if self.state is TierState.COMMITTED:
            self.move_to(TierState.RETIRED)
        elif self.state is TierState.WRITING:
            self.move_to(TierState.ABANDONED)
        elif not self.dropped:
            self.move_to(TierState.DISCARDED)

    def lose_name(self) -> None:
        """Record that another checkpoint of the same step is the committed one."""
        if self.state is TierState.COMMITTED:
            self.move_to(TierState.REPLACED)
        elif self.state is TierState.RETIRED:
            self.move_to(TierState.DISCARDED)

    @property
    def complete(self) -> bool:
        """Whether all of the checkpoint's shards were written in its round, or by a carried write."""
        return self.state not in _INCOMPLETE

    @property
    def dropped(self) -> bool:
        """Whether the checkpoint's deletion from this tier has been ordered or is done."""
        return self.state in _DROPPED

    def cannot_complete(self, world_size: int) -> bool:
        """Whether every rank has reported and at least one has failed, so the checkpoint can never complete."""
        # The sum spares most reports the union. It is not enough, because a rank may be in both sets.
        if not self.failed or self.complete or len(self.failed) + len(self.digests) < world_size:
            return False
        return len(self.failed | self.digests.keys()) >= world_size

    def usable_holders(self, rank: int) -> list[str]:
        return [node for node in self.holders.get(rank, ()) if (rank, node) not in self.bad_shards]

    def has_reported(self, rank: int) -> bool:
        return rank in self.digests or rank in self.failed

    @property
    def sound(self) -> bool:
        """Whether the checkpoint is complete and not damaged, quarantined or dropped. Single shards may be bad."""
        return self.complete and not (self.bad or self.quarantined or self.dropped)

    @property
    def is_expected(self) -> bool:
        """Whether a carried write is about to make the checkpoint sound."""
        return self.is_carried and not self.quarantined

    @property
    def is_present(self) -> bool:
        """Whether files of the checkpoint may exist on this tier, and their deletion has not been ordered."""
        return self.in_use and not self.dropped

    @property
    def in_use(self) -> bool:
        """Whether any files of the checkpoint may exist on this tier."""
        return bool(self.digests or self.holders or self.failures) or self.complete or self.is_carried


class CheckpointKind(str, Enum):
    """Why a checkpoint was saved. Those of an earlier job count as REGULAR, except in `saves/tracking/extras.py`."""

    REGULAR = "regular"
    """It was due, the trainer or an operator asked for it, or it replaces one that a fault has prevented."""
    RESCUE = "rescue"
    """The survivors of a fault saved it; see `saves/after_fault/rescue.py`."""
    STANDBY = "standby"
    """The ranks had kept it in host memory until a fault; see `saves/after_fault/standbys.py`."""
    PRECAUTION = "precaution"
    """The next step was expected to evaluate or save; see `checkpoint_io/saving/precautions.py`."""
    SPILL = "spill"
    """It also went to the durable tier, because a tier was failing; see `saves/tiers/spills.py`."""
    FINAL_COPY = "final_copy"
    """It was copied to the durable tier only because the job ended; see `phases/copying.py`."""


@dataclass(slots=True)
class CheckpointRecord:
    """One checkpoint, on both tiers."""

    save: SaveId
    world_size: int
    ours: bool
    """Whether this job wrote the checkpoint."""
    seen: bool
    """Whether the ranks reported their shards during the round, as opposed to a daemon finding them in a scan."""
    function: int = 0
    """The index of the resilient function that wrote the checkpoint."""
    kind: CheckpointKind = CheckpointKind.REGULAR
    durable: OnTier = field(default_factory=OnTier)
    local: OnTier = field(default_factory=OnTier)
    digest: bytes = b""
    """The combined digest of all sidecars on the durable tier, once all are written."""
    commit_failures: int = 0
    """How often the job has given up its commit."""
    is_from_store: bool = False
    """Whether a part of `digest` comes from a scan of an object store, and so does not prove who wrote the shards."""
    set_aside: bool = False
    """Whether another function's checkpoint has taken the final name. This one stays committed and usable."""
    is_untracked: bool = False
    """Whether it stays outside the tracker file on the durable tier; see `saves/tiers/untracked.py`."""
    quarantined_with: SaveId | None = None
    """The checkpoint whose quarantine this one shares; see `saves/trust/quarantine.py`."""
    certified: bool = False
    """Whether model replicas still agreed well after this step; see `saves/trust/certification.py`."""
    confirmed: bool = False
    """Whether a shard was found in a local directory that once held a complete checkpoint, perhaps this one."""
    is_partial: bool = False
    """Whether a round could not resume from the local shards. If some are still missing, deletion is logged."""
    is_kept: bool = False
    """Whether it is exempt from retention, because it has the mark KEEP; see `saves/tracking/kept.py`."""
    mark_checked_at: float = 0.0
    """When a checkpoint daemon was last asked whether it still has that mark."""
    was_previous: bool = False
    """Whether a checkpoint of this job has directly followed it. Set only with `save_retain_interval`."""
    is_distrusted: bool = False
    """Whether it was committed, and its deletion was ordered for another reason than retention."""
    is_superseded: bool = False
    """Whether its deletion from the durable tier was ordered only because a newer checkpoint exists."""
    is_marked_extra: bool = False
    """Whether this job or an earlier one has stored it as an extra checkpoint; see `saves/tracking/extras.py`."""
    is_for_reload: bool = False
    """Whether it was saved only because `perdure reload` has stopped the ranks at its step."""
    is_adopted: bool = False
    """Whether it was saved as an extra checkpoint, but stands for one that the script has asked for."""
    is_last: bool = False
    """Whether the trainer has passed `last=True`."""
    alone: Tier | None = None
    """The only tier that the checkpoint goes to, or None for all configured tiers."""
    reported_at: float | None = None
    """When the first rank reported on its shard, or another rank's write last advanced since then."""
    pending_ranks: list[int] = field(default_factory=list[int])
    """Cache of the ranks that may still write their shards, after other ranks went past the step without saving."""
    on: dict[Tier, OnTier] = field(init=False, repr=False)
    """`local` and `durable`, by tier."""
    step: int = field(init=False)
    age: Age = field(init=False)

    def __post_init__(self) -> None:
        self.on = {Tier.LOCAL: self.local, Tier.DURABLE: self.durable}
        self.step = self.save.step
        self.age = age_of(self.save, ours=self.ours)

    def lose_name_to(self, other: "CheckpointRecord") -> None:
        """Record that `other` has the final name of this step."""
        # The commit moves such a checkpoint aside, where it stays usable.
        if (self.is_kept and self.is_committed) or (self.durable_is_good and self.function != other.function):
            self.set_aside = True
        else:
            self.durable.lose_name()

    def is_futile(self, tier: Tier) -> bool:
        """Whether the shards on `tier` can never complete. A copy supplies those of writer processes that have died."""
        on_tier = self.on[tier]
        if not on_tier.cannot_complete(self.world_size):
            return False
        return not (self.local.sound and set(on_tier.failures.values()) == {ShardFailure.WRITER_GONE})

    def has_reported(self, rank: int) -> bool:
        """Whether `rank` has reported on its shard of this checkpoint, on either tier."""
        return self.durable.has_reported(rank) or self.local.has_reported(rank)

    @property
    def is_extra(self) -> bool:
        """Whether it was saved in addition to the regular checkpoints, so that it never displaces one of them."""
        return self.kind is not CheckpointKind.REGULAR

    @property
    def is_committed(self) -> bool:
        """Whether the checkpoint has its final name on the durable tier."""
        return self.durable.state in _NAMED

    @property
    def lacks_only_commit(self) -> bool:
        """Whether its commit has failed, and none of its shards on the durable tier is known to be unusable."""
        return self.durable.state is TierState.COMMIT_FAILED and self.durable.sound and not self.durable.bad_shards

    @property
    def durable_is_good(self) -> bool:
        """Whether every rank can resume from this checkpoint on the durable tier."""
        return self.is_committed and self.durable.sound and not self.durable.bad_shards

    def local_is_good(self, reachable: frozenset[str], *, copies: int = 1) -> bool:
        """Whether at least `copies` of the nodes in `reachable` have each local shard, which a resume needs."""
        local = self.local
        if not local.sound:
            return False
        bad = local.bad_shards
        holders = local.holders
        for rank in range(self.world_size):
            if sum(node in reachable and (rank, node) not in bad for node in holders.get(rank, ())) < copies:
                return False
        return True

    def is_usable(self, reachable: frozenset[str]) -> bool:
        """Whether every rank can resume from this checkpoint on either tier, with the nodes in `reachable`."""
        return self.durable_is_good or self.local_is_good(reachable)

    def leave_node(self, node: str) -> None:
        """Forget this checkpoint's shards on `node`."""
        local = self.local
        for rank in local.held.pop(node, ()):
            local.holders[rank].remove(node)
        # The record may stay for a while, and these tables grow with the number of ranks.
        if local.complete and local.dropped and not local.held:
            local.digests = {}
            local.holders = {}
            local.held = {}

    @property
    def is_expected(self) -> bool:
        """Whether a carried write is about to make the checkpoint sound on either tier."""
        return self.local.is_expected or self.durable.is_expected

    @property
    def was_saved(self) -> bool:
        """Whether all ranks have written the checkpoint or its write is carried, even if it is unusable now."""
        return any(on.complete or on.is_carried for on in self.on.values()) or self.spent

    @property
    def spent(self) -> bool:
        """Whether the checkpoint was once complete, but has been found damaged or has been quarantined.

        A scan reports a damaged checkpoint of an earlier job only as bad, never as committed or complete.
        """
        local = self.local
        durable = self.durable
        if (local.is_carried and local.quarantined) or (durable.is_carried and durable.quarantined):
            return True
        if durable.state is TierState.QUEUED and durable.quarantined:
            return True
        if (self.is_committed or durable.bad) and not durable.dropped and not self.durable_is_good:
            return True
        was_complete = len(local.digests.keys() | {rank for rank, _ in local.bad_shards}) == self.world_size
        return was_complete and not local.dropped and bool(local.bad or local.quarantined or local.bad_shards)


class PendingCommit(msgspec.Struct):
    """A pending order to commit a checkpoint, that is, to give it its final name on the durable tier."""

    order: CommitOrder
    since: float
    """When the commit was first ordered."""
    agent: AgentName = NO_AGENT
    """The agent that has the order now, or NO_AGENT."""
    tried: set[AgentName] = set()
    """Agents that have failed permanently to carry out the order."""
    is_late: bool = False
    """Whether a round's wait for this commit has timed out. Later rounds do not wait for it."""


@dataclass(frozen=True, slots=True)
class Suspicion:
    """A quarantined checkpoint, with the signature and step of the failure that caused the quarantine."""

    save: SaveId
    signature: str
    step: int
    is_unreadable: bool
    reached: Progress
    """Progress since this mark confirms the quarantine."""


class Suspicions(msgspec.Struct):
    """Evidence against checkpoints that rounds have resumed from; see `saves/trust/quarantine.py`."""

    known: list[Suspicion] = []
    """The latest quarantines, some of which may have been confirmed since."""
    unread: dict[SaveId, set[str]] = {}
    """For each checkpoint not known to be damaged, the nodes that failed to read it since the last progress."""
    exclusion_count: int = 0
    """How often nodes were excluded for failing to read, since the last progress."""


class StepTally(msgspec.Struct):
    """Counts the steps that the job tried to save on one tier, and those of them that it saved.

    A later round may save a step again, so the recent steps are listed and each counts once.
    """

    tried_count: int = 0
    saved_count: int = 0
    recent: dict[tuple[int, int], tuple[bool, bool]] = {}
    """For each recent resilient function and step, whether it was tried and whether it was saved."""

    def note(self, function: int, step: int, *, tried: bool = False, saved: bool = False) -> None:
        was_tried, was_saved = self.recent.get((function, step), (False, False))
        is_tried = tried or was_tried
        is_saved = saved or was_saved
        self.recent[function, step] = (is_tried, is_saved)
        if is_tried and not was_tried:
            self.tried_count += 1
        if is_tried and is_saved and not (was_tried and was_saved):
            self.saved_count += 1
        if len(self.recent) > RECENT:
            del self.recent[next(iter(self.recent))]

    def abandon(self, after: int) -> None:
        """Forget the steps after `after`. Those that were not saved are no longer missing."""
        for function, step in list(self.recent):
            if step <= after:
                continue
            tried, saved = self.recent.pop((function, step))
            if tried and not saved:
                self.tried_count -= 1

    @property
    def missing_last_step(self) -> int | None:
        """The newest step that was tried, if it was not saved."""
        last = max((key for key, (tried, _) in self.recent.items() if tried), default=None)
        if last is None:
            return None
        _, step = last
        _, is_saved = self.recent[last]
        return None if is_saved else step


@dataclass(slots=True)
class DiskGrowth:
    """The commits from which `saves/tiers/disk_space.py` forecasts, and the step and time of the first of them."""

    first_step: int = 0
    first_at: float = 0.0
    commits: int = 0
    is_logged: bool = False


class Saves(msgspec.Struct):
    """The checkpoints, and all pending orders about them. An order stays pending until a report ends it."""

    records: dict[SaveId, CheckpointRecord] = {}
    """Change it only with `add` and `forget`. `saves/tracking/record_limits.py` bounds its size."""
    by_step: dict[int, list[SaveId]] = {}
    """The keys of `records`, by step."""
    dropped: dict[tuple[SaveId, Tier], None] = {}
    """The latest checkpoints whose deletion was ordered, oldest first. One that reappears is deleted again."""
    unlisted_local: tuple[int, int] = (-1, -1)
    """The (round, step) below which this job's deleted local checkpoints may no longer be listed in `dropped`."""
    forgotten_commit: tuple[int, int] = (-1, -1)
    """The (round, step) of this job's newest committed checkpoint that is no longer in `records`."""
    tallies: dict[Tier, StepTally] = msgspec.field(default_factory=lambda: {tier: StepTally() for tier in Tier})
    growth: DiskGrowth = msgspec.field(default_factory=DiskGrowth)
    lead_time_logged: bool = False
    """Whether the warning that `preempt_time` is too short has been logged."""
    replacement_logged: bool = False
    """Whether the warning that the durable tier is slower than `save_interval` has been logged."""
    passed: int = 0
    """The number of checkpoints abandoned because some ranks did not save them."""
    base_age: Age | None = None
    """The age of the newest checkpoint on which the results of completed functions depend, or None if there is none."""
    suspicions: Suspicions = msgspec.field(default_factory=Suspicions)
    furthest_offer: tuple[int, int] = (-1, -1)
    """The resilient function and the highest step that ranks have offered to save at a fault."""

    moves: Moves = msgspec.field(default_factory=Moves)

    carried: dict[WriteKey, CarriedWrite] = {}
    failed_restores: int = 0
    """The number of rounds that could not restore from their own nodes' memory."""
    failed_remote_restores: int = 0
    """The number of rounds that could not restore from other nodes' memory."""
    has_lacked_memory: bool = False
    """Whether a rank has ever run out of host memory, so that no written staging buffer waits for a restore."""
    awaited_write: WriteKey | None = None
    """The carried write that the next round waits for."""

    commits: dict[SaveId, PendingCommit] = {}
    awaited_commit: SaveId | None = None
    """While `Timer.RESUME` runs: the commit that the next round waits for; None if it waits for inventories."""
    late_agents: set[AgentRecord] = set()
    """Agents whose checkpoint inventory did not arrive in time. No further round waits for them."""
    certifications: dict[SaveId, AgentName] = {}
    """Checkpoints to mark as certified on the durable tier, with the assigned agent."""
    doubted: bool = False
    """Whether a faulty device took part in training, so that the next round must resume from a certified checkpoint."""
    durable_prunes: dict[SaveId, AgentName] = {}
    """Checkpoints to delete from the durable tier, with the assigned agent."""
    notices: list[CommitNotice] = []
    """The latest commits, if `notify_on` asks for them."""
    lost_milestone: int | None = None
    """The step of a milestone whose commit has failed, until another checkpoint is kept in its place."""
    local_prunes: dict[str, dict[SaveId, None]] = {}
    """The checkpoints that each node must delete from its local tier."""
    copy_orders: dict[str, dict[tuple[SaveId, int], Replicate]] = {}
    """The replication orders of each node, by (checkpoint, rank)."""
    copying: Counter[SaveId] = msgspec.field(default_factory=Counter[SaveId])
    """The number of pending replication orders per checkpoint. Zero counts are removed."""
    copied_from: dict[str, dict[tuple[SaveId, int, str], None]] = {}
    """The replication orders by source node, as (checkpoint, rank, destination node)."""
    deferred_shards: list[tuple[CheckpointRecord, int]] = []
    """Shards, as (checkpoint, rank), whose replication is ordered when `Timer.COPIES` expires."""
    copied_for: int = -1
    """The roster version for which all missing replicas were last ordered."""
    last_local: CheckpointRecord | None = None
    """The newest checkpoint that completed on the local tier."""
    lacks_nodes: bool = False
    """Whether the job has too few nodes for `replication`. The warning is logged when this becomes true."""
    lag_logged: bool = False
    """Whether the warning that replication is falling behind has been logged."""

    @property
    def carried_saves(self) -> tuple[SaveId, ...]:
        return tuple(sorted({save for save, _ in self.carried}))

    @property
    def has_orders(self) -> bool:
        """Whether any checkpoint daemon has a pending order."""
        return any((self.commits, self.durable_prunes, self.certifications, self.local_prunes, self.copy_orders))

    def add(self, record: CheckpointRecord) -> None:
        self.records[record.save] = record
        self.by_step.setdefault(record.step, []).append(record.save)

    def forget(self, record: CheckpointRecord) -> None:
        del self.records[record.save]
        self.by_step[record.step].remove(record.save)
        if not self.by_step[record.step]:
            del self.by_step[record.step]
        if record.ours and record.is_committed:
            self.forgotten_commit = max(self.forgotten_commit, (record.save.round, record.step))

    def of_step(self, step: int) -> list[CheckpointRecord]:
        """Return the checkpoints of `step`, from any round or job."""
        return [self.records[save] for save in self.by_step.get(step, ())]

    def note_dropped(self, save: SaveId, tier: Tier, attempt_id: int) -> None:
        """Record that a checkpoint is deleted from `tier`. `attempt_id` is this job's."""
        self.dropped[save, tier] = None
        if len(self.dropped) > RECENT:
            oldest, its_tier = next(iter(self.dropped))
            del self.dropped[oldest, its_tier]
            if its_tier is Tier.LOCAL and oldest.attempt_id == attempt_id:
                self.unlisted_local = max(self.unlisted_local, (oldest.round, oldest.step + 1))
