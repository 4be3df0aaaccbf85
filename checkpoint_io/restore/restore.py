"""Fills a state from a checkpoint. Each rank works alone, without a collective, and verifies every byte it reads.

A restore has four steps:

- `locate` finds the shards and their sidecars;
- `target` matches the caller's state to the structure that this rank saved;
- `plan` decides which part of which shard is read, or reports what does not fit;
- `shard_reader` reads the values and then the tensors, so that nothing changes unless all values can be read.

The rank's own sidecar is read first, then the sidecars that it names, then those that the checkpoint's guide names, and
all sidecars only if something is still missing. A shard that fails verification is read from its next location. The
restore fails if no location is left and no other shard has the same data.

Values other than tensors are pickled. A value that is more than safe data (see `values`) is unpickled only if this job
committed the checkpoint, if this user sealed it (`directory_key`), or if the caller trusts it.

In a world of the same size, every rank gets exactly what it saved. In another world, rank r takes over the values and
small tensors of rank r modulo the old size, and a note names those that differed between ranks.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, MutableMapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any

import torch

from ...protocol.checkpoints import Resume, SaveId, Tier
from ...protocol.errors import note_other_checkpoint
from ...protocol.host.text import first_few
from ...protocol.reports.restore import RestoreSource
from ..format.directory_key import SIGNING_KEY
from ..format.names import described, named
from ..format.pieces import CONTAINERS, PIECES
from ..format.sidecar import Item, Sidecar
from ..format.structure import has_tensors
from ..state.flatten import Flat
from ..state.garbage import collection_paused
from ..state.kinds import ResizingState, is_attribute_object, late_entries
from ..state.secret_texts import has_placeholder, with_other_texts, with_own_secrets
from ..state.sharded import ShardedState, Wrappers
from ..state.values import NotData, NoValue, as_data, as_object, packed_in
from .guided import writers_of_wanted
from .locate import BadShard, FoundShard, RestoreError, ShardLocations, Shards
from .outages import is_other_checkpoint_readable
from .plan import MismatchReasons, Plan, StateMismatch
from .read_watch import RESUME_WATCH
from .saved_state import of_missing_ranks, saved_state
from .shard_reader import ShardReader
from .target import Target, refuse_lacking_shards
from .unrequested_tensors import unasked_pieces

__all__ = ["RestoreError", "Restored", "StateMismatch", "Untrusted", "ShardLocations", "fill", "restore"]

_SHOWN = 5
_REDISTRIBUTED = (
    *(".position", "random.generators", "changes.built", "changes.record"),
    *("perdure_epoch.record", "perdure_epoch.process", "perdure_own.record", "changes.options"),
)
"""The entries of `ResumableLoader` and `RandomState`, which adapt to another world size themselves."""
_Pickled = tuple[bytes, list[object], FoundShard]
"""A value's pickle, the bytes of its large arrays, and the shard that both come from."""


class Untrusted(RestoreError, PermissionError):
    """Unpickling the checkpoint would run code, and this user is not known to have written it. See `trust=True`.

    This applies to every checkpoint that torch wrote, for which `step` is -1.
    """

    def __init__(self, save: Any = "", reasons: list[str] | None = None) -> None:
        """Take a `SaveId` and the reasons, or only a message."""
        if reasons is None:
            self.step = -1
            self.reasons = [str(save)]
            self.args = (save,)
        else:
            super().__init__(save, reasons)


@dataclass(frozen=True)
class Restored:
    """The result of a restore.

    save: the checkpoint that was read.
    nbytes: the number of bytes read and verified.
    shards: rank, tier and node (for the local tier) of each shard that was read.
    notes: log lines about anything that is not bit for bit what this rank saved.
    differing: the values other than tensors that an object reports differently than it saved them, such as timers.
    dropping: the objects whose `load_state_dict` has dropped saved tensors.
    entries: the top-level entries with tensors that this rank saved, whether or not they were restored.
    sources: the bytes that each source has provided.
    """

    save: SaveId
    nbytes: int
    shards: tuple[tuple[int, Tier, str], ...]
    notes: tuple[str, ...] = ()
    differing: tuple[str, ...] = ()
    entries: tuple[str, ...] = ()
    dropping: tuple[str, ...] = ()
    sources: Counter[RestoreSource] = field(default_factory=Counter[RestoreSource])


def restore(
    state: MutableMapping[str, Any],
    resume: Resume,
    where: ShardLocations,
    *,
    trust: bool = False,
    partial: bool = False,
) -> Restored:
    """Fill `state` in place from the checkpoint that `resume` names, by the rules in `target.py`.

    trust: unpickle classes even if it is not known who wrote them.
    partial: keep entries that were not saved, and leave out saved tensors that the state lacks.

    Raises StateMismatch or Untrusted, as a rule before anything is changed. Raises RestoreError if a shard cannot be
    read; the state may then be partly filled, and must not be used.
    """
    restored, _ = fill(state, resume, where, trust=trust, partial=partial)
    return restored


@collection_paused()
def fill(
    state: MutableMapping[str, Any],
    resume: Resume,
    where: ShardLocations,
    *,
    trust: bool,
    partial: bool = False,
    wrappers: Wrappers | None = None,
    same_job: bool = False,
) -> tuple[Restored, Flat]:
    """Like `restore`, and also return the restored state flattened, without Megatron's sharded entries.

    same_job: see `SavedState`.
    """
    RESUME_WATCH.note_read(resume.save)
    sharded = ShardedState(state, wrappers)
    top_level = set(map(str, state))

    def attempt(shards: Shards, own: Sidecar) -> tuple[Restored, Flat]:
        saved = saved_state(own, resume, where, top_level, same_world=shards.same_world)
        if not partial:
            refuse_lacking_shards(state, sharded.containers, saved.root.entries.get(CONTAINERS))
        sidecars = _prepare_late_entries(state, shards, own, trust=trust)
        keep_objects = bool(sharded.entries)  # Megatron compares the saved `args` with the present ones
        target = Target(sharded.rest, replace(saved, same_job=same_job), partial=partial, keep_objects=keep_objects)
        flat = target.flat
        plan = Plan(
            resume.save,
            flat.tensors | sharded.targets(),
            [*flat.values, *sharded.objects],
            source_rank=shards.source_rank,
            same_world=shards.same_world,
            partial=partial,
            padded=sharded.padded(),
            per_rank={name for _, late in late_entries(state) for name in late.per_rank_entries},
        )
        passes = _Passes(shards, plan, sidecars)
        values = passes.run(own, target.check, trust=trust)
        target.deliver({name: value for name, value in values.items() if name in flat.values})
        sharded.deliver(values)

        if not partial and (lost := unasked_pieces(saved.root, sharded, resume.save, where.world_size)):
            fix = "build the model as it was saved, or leave out the whole top-level entry"
            raise MismatchReasons([f"{named(lost)}: in the checkpoint, but in the state of no rank; {fix}"])

        notes = [*passes.notes(state), *target.loader.notes()]
        if target.left_out and not partial:
            text = "saved by only some ranks and not in this rank's state, so not restored on this rank"
            notes.append(f"{named(target.left_out)}: {text}")
        orphans = of_missing_ranks(resume, where, top_level, flat.paths)
        if orphans:
            text = "saved only by ranks that no longer exist; lost unless another rank's state has it"
            notes.append(f"{named(orphans)}: {text}")
        restored = Restored(
            save=resume.save,
            nbytes=passes.reader.nbytes,
            shards=tuple((shard.rank, shard.tier, shard.node) for shard in passes.used.values()),
            notes=tuple(notes),
            differing=tuple(target.loader.differing),
            dropping=tuple(target.loader.dropping),
            entries=tuple(name for name, node in saved.root.entries.items() if name != PIECES and has_tensors(node)),
            sources=passes.sources,
        )
        return restored, flat

    try:
        return _from_committed_tier(Shards(resume, where), attempt)
    except MismatchReasons as misfit:
        raise StateMismatch(resume.save, misfit.reasons) from misfit.__cause__
    except RestoreError as error:
        if type(error) is RestoreError and resume.durable and where.save is not None:
            note_other_checkpoint(error, is_readable=is_other_checkpoint_readable(where.save, resume.step))
        raise


def _prepare_late_entries(state: Mapping[str, Any], shards: Shards, own: Sidecar, *, trust: bool) -> list[Sidecar]:
    """Read the records of changes first, because the state may not fit the checkpoint without them.

    Return the further sidecars that this has read, which `shards` does not yield again.
    """
    saved = {*own.held, *(item.fqn for item in own.items)}
    records = {f"{name}.{late.RECORD}": late for name, late in late_entries(state)}
    names = [name for name in records if name in saved]
    if not names:
        return []
    passes = _Passes(
        shards, Plan(shards.resume.save, {}, names, source_rank=shards.source_rank, same_world=shards.same_world)
    )
    values, sidecars = passes.read_ahead(own, trust=trust)
    for name in names:
        records[name].prepare(values[name])
    return sidecars


def read(
    tensors: Mapping[str, torch.Tensor], values: Collection[str], resume: Resume, where: ShardLocations, *, trust: bool
) -> dict[str, object]:
    """Fill tensors from a checkpoint by their flattened names, and return the saved values with the given names."""
    RESUME_WATCH.note_read(resume.save)

    def attempt(shards: Shards, own: Sidecar) -> dict[str, object]:
        plan = Plan(resume.save, tensors, values, source_rank=shards.source_rank, same_world=shards.same_world)
        passes = _Passes(shards, plan)
        passes.unpacks = False
        return passes.run(own, lambda _: None, trust=trust)

    return _from_committed_tier(Shards(resume, where), attempt)


class _TierRefused(Exception):
    """The shards of a tier are intact, but they are not the ones that the job committed."""


def _from_committed_tier[T](shards: Shards, attempt: Callable[[Shards, Sidecar], T]) -> T:
    """Call `attempt` with this rank's sidecar, and again from the next tier if shards are not the committed ones."""
    while (own := shards.try_next_copy(shards.source_rank)) is not None:
        with suppress(_TierRefused):
            return attempt(shards, own)
    raise RestoreError(shards.resume.save, shards.lost())  # no other sidecar says what this rank saved


class _Passes:
    """Runs the passes of one restore, and plans again if a shard turns out to be bad."""

    def __init__(self, shards: Shards, plan: Plan, earlier: Iterable[Sidecar] = ()) -> None:
        """earlier: the sidecars that `read_ahead` has returned."""
        self._shards = shards
        self._plan = plan
        self._earlier = earlier
        self._kept: list[Sidecar] | None = None
        self.unpacks = True
        """Whether a record of changes is unpacked, which needs the trainer's classes."""
        self.reader = ShardReader()
        self.used: dict[int, FoundShard] = {}
        """The copy that was last read, by rank."""
        self.sources = Counter[RestoreSource]()

    def run(self, own: Sidecar, check: Callable[[Mapping[str, object]], None], *, trust: bool) -> dict[str, object]:
        """Fill the plan's tensors and return its values, which `check` receives before any tensor is changed."""
        self._shards.wanted = self._plan
        try:
            self._plan_reads(own)
            values = self._unpickle(self._read_values(), trust=trust)
            check(values)
            self._plan.zero_padding()
            self._read(self._plan.chunks, self.reader.read_chunks)
        finally:
            self.reader.close()
        return values

    def read_ahead(self, own: Sidecar, *, trust: bool) -> tuple[dict[str, object], list[Sidecar]]:
        """Return the plan's values, and the sidecars that were read for them. As a rule, that is at most one."""
        self._shards.wanted = None
        self._kept = []
        try:
            self._add(own)
            self._plan_with_writers(own)
            self._complete_plan()
            return self._unpickle(self._read_values(), trust=trust), self._kept[1:]
        finally:
            self.reader.close()

    def notes(self, state: Mapping[str, Any]) -> tuple[str, ...]:
        """Return log lines about anything that is not bit for bit what this rank saved."""
        plan = self._plan
        size = self._shards.resume.world_size
        notes: list[str] = []
        adapting = tuple(f"{name}." for name, entry in state.items() if isinstance(entry, ResizingState))
        differing = (name for name in plan.unproven & plan.differing if not name.startswith(adapting))
        moved = sorted(name for name in differing if not name.endswith(_REDISTRIBUTED))
        if moved:
            text = f"not the same on all {size} ranks that saved it; rank r now has that of rank r % {size}"
            notes.append(f"{named(moved)}: {text}")
        if plan.converted:
            kinds = sorted({f"{saved} to {wanted}" for saved, wanted in plan.converted.values()})
            notes.append(f"{named(sorted(plan.converted))}: converted, {', '.join(kinds).replace('torch.', '')}")
        return tuple(notes)

    # ---- locate and plan --------------------------------------------------------------------------------------

    def _plan_reads(self, own: Sidecar) -> None:
        """Find a shard to read each tensor element and value from, or raise StateMismatch or RestoreError.

        If the world size is unchanged, start with the rank's own shard and the writers that its sidecar names. With an
        unchanged layout that is enough, and the other shards, perhaps 10,000, are never opened.
        """
        for sidecar in (own, *self._earlier):
            self._add(sidecar)
        if self._shards.own is not None:
            self._plan_with_writers(own)
        self._plan_with_guide(own)
        self._complete_plan()
        self._refuse_ambiguous_weights()

    def _plan_with_writers(self, own: Sidecar) -> None:
        others = self._plan.writers(own)
        if others:
            self._add_sidecars(others)
        if others is not None:
            self._plan.choose(rank for rank in (own.rank, *others) if rank in self._shards.present)

    def _plan_with_guide(self, own: Sidecar) -> None:
        """Plan with the shards that overlap the state, and with those that show in which names the ranks differed."""
        shards = self._shards
        plan = self._plan
        if plan.complete or shards.guide is None:
            return
        writers = writers_of_wanted(shards.guide, plan.wanted())
        if writers is None:
            return
        ranks = writers | plan.sources() | {own.rank, *shards.guide.witnesses}
        self._add_sidecars(sorted(rank for rank in ranks if 0 <= rank < shards.resume.world_size))
        # Another rank's plain tensor of that name may still fit.
        if not plan.has_misfits():
            plan.choose(rank for rank in ranks if rank in shards.present)

    def _add(self, sidecar: Sidecar) -> None:
        self._plan.add(sidecar)
        if self._kept is not None:
            self._kept.append(sidecar)

    def _refuse_ambiguous_weights(self) -> None:
        """Raise unless all ranks saved identical data for the weights that may be read from another rank's shard."""
        if not self._plan.unproven_weights():
            return
        resume = self._shards.resume
        guide = self._shards.guide
        self._add_sidecars(range(resume.world_size) if guide is None else guide.witnesses)
        self._plan.refuse_ambiguous(resume.world_size)
        self._shards.raise_if_lost()

    def _complete_plan(self) -> None:
        """Plan the reads with all shards, but fetch one from another node only if something is still missing."""
        shards = self._shards
        plan = self._plan
        if plan.complete:
            return
        world = range(shards.resume.world_size)
        near = [rank for rank in world if shards.is_near(rank)]
        if len(near) < len(world):
            self._add_sidecars(near)
        else:
            self._add_all_sidecars()
        plan.choose(rank for rank in near if rank in shards.present)
        for rank in sorted(set(world).difference(near)):
            if plan.complete:
                return
            self._plan_with(rank)
        lost = shards.lost()
        if not lost:
            plan.conclude()
        elif not plan.complete:
            raise RestoreError(shards.resume.save, [*lost, f"what is missing without them: {plan.missing()}"])

    def _plan_with(self, rank: int) -> None:
        """Plan the reads from a shard's nearest remaining copy, if there is one."""
        sidecar = self._shards.try_next_copy(rank)
        if sidecar is not None:
            self._add(sidecar)
            self._plan.choose([rank])

    def _add_sidecars(self, ranks: Iterable[int]) -> None:
        for sidecar in self._shards.locate(ranks):
            self._add(sidecar)

    def _add_all_sidecars(self) -> None:
        """Read the sidecars of all ranks. Raises _TierRefused if they are not the ones that the job committed."""
        self._add_sidecars(range(self._shards.resume.world_size))
        if self._shards.refuse_uncommitted():
            raise _TierRefused

    # ---- read -------------------------------------------------------------------------------------------------

    def _read_values(self) -> dict[str, _Pickled]:
        pickled: dict[str, _Pickled] = {}

        def read(shard: FoundShard, items: list[Item]) -> None:
            for fqn, data in self.reader.read_values(shard, items).items():
                arrays = self.reader.read_arrays(shard, self._plan.arrays[shard.rank].get(fqn, ()))
                pickled[fqn] = data, arrays, shard

        self._read(self._plan.values, read)
        return pickled

    def _unpickle(self, pickled: Mapping[str, _Pickled], *, trust: bool) -> dict[str, object]:
        """Unpickle the checkpoint's non-tensor values, and report all failures in one error."""
        values: dict[str, object] = {}
        reasons: list[str] = []
        untrusted: list[str] = []
        for fqn, (data, arrays, shard) in pickled.items():
            try:
                try:
                    values[fqn] = as_data(data)
                    if (self.unpacks or arrays) and packed_in(values[fqn]):
                        data = packed_in(values[fqn])
                        values[fqn] = as_data(data, arrays)
                except NotData as unsafe:
                    if trust or self._is_ours(shard):
                        values[fqn] = as_object(data, arrays)
                    else:
                        untrusted.append(f"{described(fqn) or repr(fqn)} ({shard}) holds {unsafe}")
                if is_attribute_object(values.get(fqn)) and has_placeholder(data):
                    values[fqn] = with_other_texts(values[fqn], with_own_secrets)
            except NoValue as error:
                reasons.append(f"{described(fqn) or repr(fqn)} ({shard}): {error}")
        if reasons:  # the bytes are intact, so the program's class has changed or is missing
            raise StateMismatch(self._shards.resume.save, reasons)
        if untrusted:
            raise Untrusted(self._shards.resume.save, [_why_untrusted(untrusted, self._shards.no_key)])
        return values

    def _read[T](self, planned: dict[int, list[T]], read: Callable[[FoundShard, list[T]], None]) -> None:
        """Do the planned reads shard by shard. Replace a bad shard with other sources, and read those too."""
        while planned:
            rank = next(iter(planned))
            shard = self._shards.present[rank]
            earlier_bytes = self.reader.nbytes
            try:
                read(shard, planned[rank])
            except BadShard as error:
                self._replace_shard(rank, shard, error)
            else:
                del planned[rank]
                self.used[rank] = shard
                source = RestoreSource.MEMORY if shard.is_staged else RestoreSource(shard.tier.value)
                self.sources[source] += self.reader.nbytes - earlier_bytes

    def _replace_shard(self, rank: int, shard: FoundShard, error: BadShard) -> None:
        """Plan the reads of a bad shard again: from its next copy, or else from other shards with the same data."""
        self._shards.reject(shard, error)
        self._plan.take_back(rank)
        self._plan_with(rank)
        self._complete_plan()
        self._refuse_ambiguous_weights()

    def _is_ours(self, shard: FoundShard) -> bool:
        """Whether this user or this job wrote the shard."""
        if self._shards.is_sealed(shard):
            return True
        committed = self._shards.is_committed(shard)
        if committed is None:
            self._add_all_sidecars()
            committed = self._shards.is_committed(shard)
        return bool(committed)


def _why_untrusted(values: list[str], no_key: str) -> str:
    shown = first_few(values, _SHOWN)
    problem = "unpickling that runs code, and it is not known that this user wrote it"
    if no_key:
        problem += f" ({no_key})"
    fix = f"If the job that wrote it had {SIGNING_KEY}, set the same value. "
    fix += "If your own code loads the checkpoint, and you trust its writer, pass trust=True"
    if no_key:
        fix += ". To copy a checkpoint of your own, use `perdure checkpoints copy`, which takes its key along"
    return f"{shown}; {problem}. {fix}"
