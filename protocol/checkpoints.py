"""What is said of checkpoints: which save, where its parts are, what became of them, what is to be done with them.

A *save* is one attempt to save one step: (step, epoch, round). Its *shards* are one for each rank of the round's world.
A shard is *written* when its bytes are durable where it was written; a save whose shards are all written on a tier is
*complete* there; a complete save on the durable tier is *published* by its rename to `iter_NNNNNNN`.
"""

import hashlib
from collections.abc import Iterable
from enum import Enum
from math import inf

import msgspec

from .host.text import spans


class Tier(str, Enum):
    """Where a shard lies."""

    LOCAL = "local"
    """A folder of the node's own: fast, gone with the node."""
    DURABLE = "durable"
    """A folder that all nodes see."""


GIVEN_UP = "given up: another rank did not save it"
"""Why a rank has not written its shard of a save that could not be complete any more. Says nothing new to anybody."""


def due_tiers(step: int, local_every: int | None, durable_every: int | str | None) -> list[Tier]:
    """The tiers whose interval, non_persistent_save_interval or save_interval, is a number and has a save at `step`."""
    intervals = ((Tier.LOCAL, local_every), (Tier.DURABLE, durable_every))
    return [tier for tier, every in intervals if isinstance(every, int) and step > 0 and step % every == 0]


class SaveId(msgspec.Struct, frozen=True, array_like=True, order=True, gc=False):
    """One attempt to save a step.

    epoch: which journal `round` belongs to: rounds start at 0 again when a job starts with a new journal.
    """

    step: int
    epoch: int
    round: int

    def __str__(self) -> str:
        return f"step {self.step} (round {self.round})"


def left_behind(saves: Iterable[SaveId], *, youngest: int = -1) -> set[SaveId]:
    """Those that a later job has gone back behind, as it was told to (`ckpt_step`): what that has saved from there on
    is the branch that counts. It has gone back if it has saved a smaller step.

    youngest: the epoch that is the last one, whatever the clocks say that epochs are from.
    """
    least: dict[int, int] = {}
    given = list(saves)
    for save in given:
        least[save.epoch] = min(save.step, least.get(save.epoch, save.step))
    later: dict[int, float] = {}
    smallest = inf
    for epoch in sorted(least, key=lambda epoch: (epoch == youngest, epoch), reverse=True):
        later[epoch] = smallest
        smallest = min(smallest, least[epoch])
    return {save for save in given if save.step > later[save.epoch]}


class SaveEvent(str, Enum):
    """What became of a shard (`rank` >= 0) or of a whole save (`rank` -1)."""

    WRITTEN = "written"
    """A shard: its bytes are durable."""
    FAILED = "failed"
    """A shard: it could not be written. `why`."""
    BAD = "bad"
    """A shard, or a whole save: it was found unusable when it was read. `why`."""
    PUBLISHED = "published"
    """A save on the durable tier: it has its final name."""
    UNPUBLISHED = "unpublished"
    """A save on the durable tier: publishing it failed. `why`."""
    DELAYED = "delayed"
    """A save on the durable tier: publishing it fails on this node, which goes on trying. `why`."""
    CERTIFIED = "certified"
    """A published save: it is marked as certified."""
    PRUNED = "pruned"
    """A save on a tier (of `node`, where that is local): it is deleted."""


class SaveReport(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """Something that happened to a save. True for ever; telling it twice changes nothing.

    rank: of the save's own world, whose size is `world_size`.
    node: where, for the local tier; empty for the durable.
    nbytes: the shard's size.
    digest: of the shard's sidecar, which holds those of its files; of a published save: of all sidecars, see
        `digest_of_save`.
    seconds: how long it took, from the call of `save`.
    function: which of its job's resilient functions (0, 1, ...) made it; told of what was found in a folder.
    alone: the save goes to no other tier; told by ranks of their own shards.
    unconfirmed: the shard was found in a local directory in which no checkpoint has been complete yet.
    """

    save: SaveId
    event: SaveEvent
    tier: Tier
    rank: int = -1
    node: str = ""
    world_size: int = 0
    nbytes: int = 0
    digest: bytes = b""
    seconds: float = 0.0
    why: str = ""
    function: int = 0
    alone: bool = False
    unconfirmed: bool = False


class SaveReports(msgspec.Struct, frozen=True, tag="save_reports"):
    """What became of checkpoints, as a rank or a depot tells its agent, and the agent the controller."""

    reports: tuple[SaveReport, ...]


class BadFolder(msgspec.Struct, frozen=True, array_like=True):
    """A node cannot use the directory of a tier.

    why: the operation that failed and its error, or the job that owns the directory.
    in_use: another job owns the directory.
    """

    tier: Tier
    why: str
    in_use: bool = False


class JobIdentity(msgspec.Struct, frozen=True):
    """Identifies a job as the owner of checkpoint directories.

    token: random, and stored in the run directory. All controllers and attempts that use this run directory share it.
    name, run_dir: for error messages.
    """

    token: str
    name: str
    run_dir: str


class ShardPlace(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Where one shard of a save can be read on the local tier: `node`, and the address of its depot."""

    rank: int
    node: str
    address: str


class ShardHolder(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Which shards of a save are on one node.

    spans: runs of ranks: the first one, and how many.
    """

    node: str
    address: str
    spans: tuple[tuple[int, int], ...]


class FaultRate(msgspec.Struct, frozen=True, array_like=True):
    """How often a job has failed so far, by which its saves are spaced.

    faults: rounds that were ended by one.
    worked_s: how long the ranks were in the training function, in all.
    recovery_s: from a fault until all ranks were there again, on average.
    """

    faults: int = 0
    worked_s: float = 0.0
    recovery_s: float = 0.0


NO_FAULTS = FaultRate()


class Resume(msgspec.Struct, frozen=True, omit_defaults=True):
    """From which save all ranks of a round resume.

    world_size: of the world that saved it.
    digest: of the save (`digest_of_save`), empty if this job did not see it written.
    durable: it is published on the durable tier.
    local: it is complete on the local tier; `holders` then says where the shards are, but for those that are on the
        reader's own node alone.
    partial: it says so only of shards that the reader saved itself, by their numbers; others are read from the durable
        tier.
    """

    save: SaveId
    world_size: int
    digest: bytes = b""
    durable: bool = False
    local: bool = False
    holders: tuple[ShardHolder, ...] = ()
    partial: bool = False

    @property
    def step(self) -> int:
        return self.save.step

    @property
    def places(self) -> tuple[ShardPlace, ...]:
        """What `holders` says, shard by shard. Of a shard the preferred place comes first."""
        return tuple(
            ShardPlace(rank, holder.node, holder.address)
            for holder in self.holders
            for first, count in holder.spans
            for rank in range(first, first + count)
        )


def holders_of(places: Iterable[ShardPlace]) -> tuple[ShardHolder, ...]:
    """The same in few words: ranks of one node mostly follow each other. Of a shard the first place stays the first."""
    seen: dict[int, int] = {}
    by_node: dict[tuple[int, str, str], list[int]] = {}
    for place in places:
        choice = seen[place.rank] = seen.get(place.rank, -1) + 1
        by_node.setdefault((choice, place.node, place.address), []).append(place.rank)
    # Sorted by choice only: all first places come before all second ones.
    return tuple(
        ShardHolder(node, address, tuple((first, last - first + 1) for first, last in spans(sorted(ranks))))
        for (_, node, address), ranks in sorted(by_node.items(), key=lambda each: each[0][0])
    )


# ---- what an agent's depot is to do ---------------------------------------------------------------------------


class Publish(msgspec.Struct, frozen=True, array_like=True):
    """Give a complete save on the durable tier its final name. `digest`: see `digest_of_save`.

    over: the save that has this name now and must make room, whatever it looks like: it was found unusable, or is of an
        earlier job.
    """

    save: SaveId
    world_size: int
    digest: bytes
    over: SaveId | None = None


class Prune(msgspec.Struct, frozen=True, array_like=True):
    """Delete a save from a tier: this node's part of it, where that is local; published or not, where it is durable."""

    save: SaveId
    tier: Tier


class Certify(msgspec.Struct, frozen=True, array_like=True):
    """Mark a published save: its parameters were the same on all replicas, and training went on well after it."""

    save: SaveId


class Replicate(msgspec.Struct, frozen=True, array_like=True):
    """Fetch a shard of another node's local tier to this node's."""

    save: SaveId
    place: ShardPlace


class Sweep(msgspec.Struct, frozen=True, array_like=True):
    """The job is over: delete every save of `epoch` from a tier that is neither published nor one of `keep`."""

    epoch: int
    tier: Tier
    keep: tuple[SaveId, ...] = ()


class DepotOrders(msgspec.Struct, frozen=True, omit_defaults=True):
    """All that one agent's depot should have done; an order stands until a report says that it is done.

    sweep: what is to be done last, when the agent's ranks have left; no report tells of it.
    confirmed: a local checkpoint has been complete; see `checkpoint_io/folder/unconfirmed.py`.
    """

    publish: tuple[Publish, ...] = ()
    prune: tuple[Prune, ...] = ()
    certify: tuple[Certify, ...] = ()
    replicate: tuple[Replicate, ...] = ()
    sweep: tuple[Sweep, ...] = ()
    confirmed: bool = False


NO_ORDERS = DepotOrders()


def digest_of_save(sidecars: Iterable[bytes]) -> bytes:
    """One digest for a whole save, from the digests of its sidecars in order of rank."""
    return hashlib.blake2b(b"".join(sidecars), digest_size=16).digest()
