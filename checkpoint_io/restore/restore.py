"""Fills a state from a save, each rank alone: no collective, no pickle but for values, every byte verified.

Any rank of any world can be filled from any save, in three passes:

- `locate` finds the shards, and what their sidecars say they have;
- `plan` compares that with what the state wants: what is read of which shard, or what does not fit;
- `shard_reader` reads it: values first, for nothing is changed before all of them can be read, then tensors.

The rank's own shard is looked at first, and those that its sidecar names; if that is not all, every shard. One that
turns out bad when it is read is read from its next place; only if none is left, and no other shard has the same
elements, the restore fails.

A value that is no tensor was pickled. What is more than data (`values`) is unpickled only if this job wrote it, which
its committed digest proves, or this user, which its seal proves (`folder_key`), or if the caller trusts the folder.

What ranks have under one name need not be the same. In a world of the same size each gets its own back. In another one
rank r gets that of rank r modulo the old size, and a line names what that is about.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, MutableMapping
from dataclasses import dataclass, replace
from time import monotonic
from typing import Any, TypeVar, cast

import torch

from ...protocol.checkpoints import Resume, SaveId, Tier
from ..folder.differing import named
from ..format.sidecar import Item
from ..state.flatten import Flat, Path, flatten
from ..state.values import NotData, NoValue, as_data, as_object
from .locate import BadShard, FoundShard, RestoreError, Shards, Where
from .plan import Plan, StateMismatch
from .shard_reader import ShardReader

__all__ = ["RestoreError", "Restored", "StateMismatch", "Untrusted", "Where", "fill", "restore"]

_TOLD = 5
_T = TypeVar("_T")


class Untrusted(RestoreError):
    """The save has values that only code of its writer's choice can make, and nothing says that this user wrote it."""


@dataclass(frozen=True)
class Restored:
    """What a restore did.

    save: which one was read.
    nbytes: read and verified.
    seconds: that it took.
    shards: which were read, and where: rank, tier, node (of a local one).
    unwanted: names that the save has and the state has not, as far as shards were looked at.
    left_out: for the log: what was most likely meant to be restored, and was not.
    notes: for the log: what of it is not to the bit what this rank saved.
    lost: names of which this rank had something of its own that was not saved: it has another rank's now.
    """

    save: SaveId
    nbytes: int
    seconds: float
    shards: tuple[tuple[int, Tier, str], ...]
    unwanted: frozenset[str] = frozenset()
    left_out: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()
    lost: tuple[str, ...] = ()


def restore(
    state: MutableMapping[str, Any], resume: Resume, where: Where, *, trust: bool = False, partial: bool = False
) -> Restored:
    """Fill `state` from the save that `resume` names, in place, as `torch.distributed.checkpoint.load` does.

    Tensors and DTensors keep their memory, device and dtype; other values are replaced where they are in the state.
    Names that only the save has are ignored; `left_out` tells of those below a mapping that is empty in the state, as
    that of an optimizer without moments is.

    trust: unpickle classes even if it is not known who wrote them.
    partial: what was not saved stays as it is in the state.

    Raises StateMismatch, with everything that does not fit, or Untrusted; nothing is changed then.
    Raises RestoreError, with every shard that could not be read and why; the state may then be partly filled, and is
    worth nothing.
    """
    return fill(state, flatten(state), resume, where, trust=trust, partial=partial)


def fill(
    state: MutableMapping[str, Any], flat: Flat, resume: Resume, where: Where, *, trust: bool, partial: bool = False
) -> Restored:
    """`restore` of a state that is flattened already."""
    restored, values = read(flat.tensors, flat.values, resume, where, trust=trust, lists=flat.lists, partial=partial)
    empty = list(_empty_in(state, "")) if restored.unwanted else []
    for fqn, value in values.items():
        _put(state, flat.paths[fqn], value)
    return replace(restored, left_out=tuple(_left_out(empty, restored.unwanted)))


def read(
    tensors: Mapping[str, torch.Tensor],
    values: Iterable[str],
    resume: Resume,
    where: Where,
    *,
    trust: bool,
    lists: Mapping[str, int] | None = None,
    partial: bool = False,
) -> tuple[Restored, dict[str, object]]:
    """`restore` of single things: fills the tensors, and returns the values of these names.

    lists: how many entries those of the state have, by name.
    """
    began = monotonic()
    values = frozenset(values)
    shards = Shards(resume, where, values.union(tensors))
    plan = Plan(resume.save, tensors, values, lists, kin=shards.kin, partial=partial)
    reader = ShardReader()
    passes = _Passes(shards, plan, reader)
    try:
        passes.plan()
        found = passes.unpickled(passes.read_values(), trust)
        passes.read_tensors()
    finally:
        reader.close()
    notes, lost = _not_the_same(plan, shards)
    restored = Restored(
        save=resume.save,
        nbytes=reader.nbytes,
        seconds=monotonic() - began,
        shards=tuple((shard.rank, shard.tier, shard.node) for shard in passes.used.values()),
        unwanted=frozenset(plan.unwanted),
        notes=notes,
        lost=lost,
    )
    return restored, found


class _Passes:
    """Takes one restore from pass to pass, and back to the plan if a shard turns out bad."""

    def __init__(self, shards: Shards, plan: Plan, reader: ShardReader) -> None:
        self._shards = shards
        self._plan = plan
        self._reader = reader
        self.used: dict[int, FoundShard] = {}
        """By rank, the last one of which something was read."""

    # ---- locate and plan --------------------------------------------------------------------------------------

    def plan(self) -> None:
        """Know where everything is read from, or raise StateMismatch or RestoreError.

        First with what this rank, or its predecessor of that number, saved in a world of the same size; and with what
        it held and left others to write: its sidecar says to whom. With the same layout that is all, and no other
        shard, of maybe ten thousand, has to be looked at.
        """
        shards, plan = self._shards, self._plan
        own = shards.own
        if own is not None and (sidecar := shards.look_at(own)) is not None:
            plan.add(sidecar)
            others = plan.writers(sidecar)
            if others:
                self._look(others)
            if others is not None:
                plan.choose(rank for rank in (own, *others) if rank in shards.present)
        if not plan.complete:
            self._plan_with_all()

    def _plan_with_all(self) -> None:
        """With every shard; with one that takes a transfer between nodes only if something is missing without it."""
        shards, plan = self._shards, self._plan
        world = range(shards.resume.world_size)
        near = [rank for rank in world if shards.is_near(rank)]
        if len(near) < len(world):
            self._look(near)
        else:
            self._look_at_all()
        plan.choose(rank for rank in near if rank in shards.present)
        for rank in sorted(set(world).difference(near)):
            if plan.complete:
                return
            self._plan_with(rank)
        if not (lost := shards.lost()):
            plan.conclude()
        elif not plan.complete:
            raise RestoreError(shards.resume.save, [*lost, f"what is missing without them: {plan.missing()}"])

    def _plan_with(self, rank: int) -> None:
        """With the nearest copy of this shard that is left, if one is."""
        if (sidecar := self._shards.look_at(rank)) is not None:
            self._plan.add(sidecar)
            self._plan.choose([rank])

    def _look(self, ranks: Iterable[int]) -> None:
        for sidecar in self._shards.look(ranks):
            self._plan.add(sidecar)

    def _look_at_all(self) -> None:
        """If all shards of a tier are whole, and not those that the job committed, at those of the next tier."""
        world = range(self._shards.resume.world_size)
        self._look(world)
        while self._shards.refuse_uncommitted():
            for rank in world:
                self._plan.take_back(rank)
            self._look(world)

    # ---- read -------------------------------------------------------------------------------------------------

    def read_values(self) -> dict[str, tuple[bytes, FoundShard]]:
        """By name: each value, pickled, and where it was."""
        pickled: dict[str, tuple[bytes, FoundShard]] = {}

        def read(shard: FoundShard, items: list[Item]) -> None:
            for fqn, data in self._reader.read_values(shard, items).items():
                pickled[fqn] = data, shard

        self._read(self._plan.values, read)
        return pickled

    def unpickled(self, pickled: Mapping[str, tuple[bytes, FoundShard]], trust: bool) -> dict[str, object]:
        """All values; what is wrong with any of them in one error."""
        found: dict[str, object] = {}
        reasons: list[str] = []
        untrusted: list[str] = []
        for fqn, (data, shard) in pickled.items():
            try:
                try:
                    found[fqn] = as_data(data)
                except NotData as more:
                    if not (trust or self._is_ours(shard)):
                        untrusted.append(f"{fqn!r} ({shard}) holds {more}")
                        continue
                    found[fqn] = as_object(data)
            except NoValue as error:
                reasons.append(f"{fqn!r} ({shard}): {error}")
        if reasons:  # its bytes are what was written: it is the program that has another class now, or none
            raise StateMismatch(self._shards.resume.save, reasons)
        if untrusted:
            raise Untrusted(self._shards.resume.save, [_why_untrusted(untrusted, self._shards.no_key)])
        return found

    def read_tensors(self) -> None:
        self._read(self._plan.chunks, self._reader.read_chunks)

    def _read(self, planned: dict[int, list[_T]], read: Callable[[FoundShard, list[_T]], None]) -> None:
        """All that is planned, shard by shard. In place of one that is bad others are planned, and read here too."""
        while planned:
            rank = next(iter(planned))
            shard = self._shards.present[rank]
            try:
                read(shard, planned[rank])
            except BadShard as error:
                self._shards.reject(shard, error)
                self._plan.take_back(rank)
                self._plan_with(rank)
                if not self._plan.complete:
                    self._plan_with_all()
            else:
                del planned[rank]
                self.used[rank] = shard

    def _is_ours(self, shard: FoundShard) -> bool:
        """Whether this user wrote it, or this job."""
        if self._shards.is_sealed(shard):
            return True
        committed = self._shards.is_committed(shard)
        if committed is None:
            self._look_at_all()
            committed = self._shards.is_committed(shard)
        return bool(committed)


def _why_untrusted(values: list[str], no_key: str) -> str:
    more = f" and {len(values) - _TOLD} more" if len(values) > _TOLD else ""
    why = f" ({no_key})" if no_key else ""
    return (
        f"{', '.join(values[:_TOLD])}{more}; unpickling that runs code, and it is not known that this user wrote"
        f" it{why}. If you trust whoever did, pass trust=True: round.checkpointer.restore(state, trust=True)"
    )


def _not_the_same(plan: Plan, shards: Shards) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Lines for the log, and the names of what this rank had and was not saved."""
    notes: list[str] = []
    moved: list[str] = []
    lost: list[str] = []
    for fqn, found in sorted(plan.digests.items()):
        if len(set(found.values())) < 2:
            continue  # all ranks had the same, as far as their shards were looked at
        mine = found.get(shards.kin)
        origins = (rank for rank, names in plan.taken.items() if fqn in names)
        if all(rank in found and found[rank] == mine for rank in origins):
            if not shards.same_world:
                moved.append(fqn)
        elif shards.same_world:
            lost.append(fqn)
        else:
            moved.append(fqn)
    if moved:
        size = shards.resume.world_size
        notes.append(
            f"{named(moved)}: not the same on all {size} ranks that saved it; rank r now has that of rank r % {size}"
        )
    if lost:
        notes.append(f"{named(lost)}: this rank's own was not saved, and it has another rank's now; kept from now on")
    if plan.converted:
        kinds = sorted({f"{saved} to {wanted}" for saved, wanted in plan.converted.values()})
        notes.append(f"{named(sorted(plan.converted))}: converted, {', '.join(kinds).replace('torch.', '')}")
    return tuple(notes), tuple(lost)


# ---- the state ------------------------------------------------------------------------------------------------


def _put(state: MutableMapping[str, Any], path: Path, value: object) -> None:
    """Replace what is at `path`, whose keys of mappings are strings whatever they are in the state."""
    *outer, last = path
    inside: Any = state
    for key in outer:
        inside = inside[_key(inside, key)]
    inside[_key(inside, last)] = value


def _key(inside: Any, key: str | int) -> Any:
    if isinstance(inside, Mapping) and key not in inside:
        return next(_same(cast("Mapping[Any, object]", inside), str(key)))
    return key


def _same(inside: Mapping[Any, object], key: str) -> Iterator[Any]:
    return (own for own in inside if str(own) == key)


def _empty_in(inside: Any, prefix: str) -> Iterator[str]:
    """The flattened names of mappings that have nothing in them."""
    if isinstance(inside, Mapping):
        for key, each in cast("Mapping[Any, Any]", inside).items():
            if isinstance(each, Mapping) and not each:
                yield f"{prefix}{key}"
            else:
                yield from _empty_in(each, f"{prefix}{key}.")


def _left_out(empty: Iterable[str], unwanted: frozenset[str]) -> Iterator[str]:
    for name in empty:
        if count := sum(fqn.startswith(f"{name}.") for fqn in unwanted):
            yield (
                f"{name!r} is empty in the state and has {count} entries in the checkpoint, which are not restored; an"
                " optimizer makes its moments at its first step, and get_state_dict makes them before"
            )
