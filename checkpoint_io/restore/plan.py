"""The second pass of a restore: which part of which shard goes where. Nothing is read here, and nothing changed.

A state wants a box of elements for each local tensor, and bytes for each other value. `add` notes what a shard has of
that, by its sidecar; `choose` takes what is still missing from the shards that it is given. So before anything is read
it is known where each wanted element comes from, or what does not fit. A shard that turns out bad later is taken back.

Ranks may have saved different data under one name. The reader's own sidecar (`kin`) says which data is the reader's:
its own items, and for each name that it left out the writer and the checksum. Other items of that name are ignored.
Where the own sidecar does not settle the question, because the world size or the sharding has changed, the name is
*unproven*, and the restore goes ahead only if all ranks that saved the name agree.
"""

from collections.abc import Iterable, Mapping
from functools import lru_cache
from math import prod
from operator import itemgetter
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec
import torch

from ...protocol.checkpoints import SaveId
from ..format.checksums import explain_loss
from ..format.names import named
from ..format.sidecar import SMALL_BYTES, Item, Sidecar
from ..state.boxes import Box, intersection, subtract
from ..state.dtensors import is_dtensor
from ..state.ownership import Chunk
from .locate import RestoreError, dtype_of

if TYPE_CHECKING:
    from torch.distributed.tensor import DTensor

_PLAIN = (torch.Tensor, torch.nn.Parameter)


class StateMismatch(RestoreError):
    """The checkpoint is intact but does not fit the state. The job ends, because older ones would not fit either."""


class Misfit(Exception):
    """The reasons for a `StateMismatch`, raised by code that does not know which checkpoint is being read."""

    def __init__(self, reasons: list[str]) -> None:
        super().__init__(*reasons)
        self.reasons = reasons


class Need:
    """One tensor to fill.

    target: what this rank holds of it.
    shape: of the whole tensor.
    box: where `target` is in that.
    left: boxes of it that no shard was chosen for yet.
    seen: a sidecar has the name.
    direct: bytes may be read straight into the target's memory.
    contiguous: of the target.
    """

    __slots__ = ("box", "contiguous", "direct", "dtype", "fqn", "left", "seen", "shape", "target")

    def __init__(self, fqn: str, target: torch.Tensor, shape: tuple[int, ...], box: Box) -> None:
        self.fqn = fqn
        self.shape = shape
        self.dtype = target.dtype
        self.box = box
        self.left = [] if 0 in box.sizes else [box]
        self.seen = False
        self.contiguous = target.is_contiguous()
        self.direct = type(target) in _PLAIN and target.is_cpu and not target.is_conj() and not target.is_neg()
        self.target = target.detach() if target.requires_grad else target

    def part(self, box: Box) -> torch.Tensor:
        """The elements of `box`, as a view of the target."""
        part = self.target
        if box != self.box:
            for dim, (begin, size, base) in enumerate(zip(*box, self.box.offsets, strict=True)):
                part = part.narrow(dim, begin - base, size)
        return part


class ChunkRead(msgspec.Struct, frozen=True, gc=False):
    """Parts of a saved chunk that are read into a tensor.

    need: the tensor.
    item: the chunk.
    parts: boxes of the whole tensor, which lie in both.
    """

    need: Need
    item: Item
    parts: list[Box]


class _Offer(NamedTuple):
    """What one shard has of what is wanted. Little is kept of a sidecar: there may be ten thousand.

    items: those with wanted bytes, each with the tensor that it is for; None: a value.
    nbytes: how many of its bytes are wanted.
    misfits: by name: what does not fit the state, and why.
    """

    items: list[tuple[Item, Need | None]]
    nbytes: int
    misfits: dict[str, str]


class Plan:
    """What is read of each shard, so that one rank gets all that it wants of a save."""

    def __init__(
        self,
        save: SaveId,
        tensors: Mapping[str, torch.Tensor],
        values: Iterable[str],
        *,
        kin: int = 0,
        same_world: bool = True,
        partial: bool = False,
    ) -> None:
        """tensors: to be filled, by name.
        values: names of the others.
        kin: the rank whose own values are wanted, where ranks have different ones.
        same_world: the reader is that rank, in a world of the size that saved.
        partial: what no shard has is not wanted.

        Raises StateMismatch for tensors that cannot be filled, whatever save is read.
        """
        self.values: dict[int, list[Item]] = {}
        """By rank: the values that are to be read of its shard."""
        self.chunks: dict[int, list[ChunkRead]] = {}
        """By rank: the parts of tensors that are to be read of its shard."""
        self.taken: dict[int, set[str]] = {}
        """By rank: names of which something is taken of its shard."""
        self.differing: set[str] = set()
        """Wanted names under which the shards seen so far have different data."""
        self.unproven: set[str] = set()
        """Names that are read without knowing that the data is this rank's own."""
        self.converted: dict[str, tuple[torch.dtype, torch.dtype]] = {}
        """By name: the dtypes that it was saved with, and that it has in the state, where they differ."""
        self.unwanted: set[str] = set()
        """Names that are in a sidecar and not in the state."""
        self._save = save
        self._kin = kin
        self._partial = partial
        self._same_world = same_world
        self._own: dict[str, bytes | None] = {}
        """The checksum of each value and plain tensor of `kin`. Empty: only its own item will do. None: any will."""
        self._sources: dict[str, int] = {}
        """For each name of `kin`, the rank that wrote its data."""
        self._left_out: set[str] = set()
        """The plain tensors that `kin` left to another rank."""
        self._digests: dict[tuple[str, tuple[int, ...] | None], bytes] = {}
        """The first checksum seen for each name and offset."""
        self._fitting: set[str] = set()
        """Names of which a shard has all, and fits. What another rank had of that name need not."""
        self._offers: dict[int, _Offer] = {}
        """By rank, of the shards that were looked at."""
        self._values = frozenset(values)
        self._unseen_values = set(self._values)
        self._values_left = set(self._values)
        self._needs = _needs_of(save, tensors)
        self._tensors_left = sum(bool(need.left) for need in self._needs.values())

    @property
    def complete(self) -> bool:
        """Whether it is known of everything where it is read from."""
        return not self._tensors_left and not self._values_left

    # ---- what shards have -------------------------------------------------------------------------------------

    def add(self, sidecar: Sidecar) -> None:
        """Record which wanted data a shard has, replacing what was known of another copy. Add `kin` first."""
        if sidecar.rank == self._kin:
            self._add_own(sidecar)
        nbytes = 0
        items: list[tuple[Item, Need | None]] = []
        misfits: dict[str, str] = {}
        for item in sidecar.items:
            fqn = item.fqn
            need = self._needs.get(fqn)
            if need is None and fqn not in self._values:
                self.unwanted.add(fqn)
                continue
            digest = item.digest or sidecar.checks.get(fqn, b"")
            if digest and self._digests.setdefault((fqn, None if item.is_per_rank else item.offsets), digest) != digest:
                self.differing.add(fqn)
            if sidecar.rank != self._kin and item.is_per_rank and not self._is_own(fqn, digest, sidecar.rank):
                continue
            if why := self._misfit(item, need):
                misfits[fqn] = why
            elif wanted := _wanted_bytes(item, need):
                items.append((item, need))
                nbytes += wanted
        self._offers[sidecar.rank] = _Offer(items, nbytes, misfits)

    def _add_own(self, sidecar: Sidecar) -> None:
        self._sources = dict(zip(sidecar.held, sidecar.writers, strict=False))
        self._own = dict.fromkeys(sidecar.held) | sidecar.checks
        self._left_out = set(sidecar.checks)
        for item in sidecar.items:
            self._sources[item.fqn] = self._kin
            self._left_out.discard(item.fqn)
            if item.is_per_rank:
                self._own[item.fqn] = item.digest or sidecar.checks.get(item.fqn, b"")

    def _is_own(self, fqn: str, digest: bytes, rank: int) -> bool:
        """Whether the value or plain tensor that another rank wrote may stand for that of `kin`."""
        own = self._own.get(fqn)
        if own is None:
            return True
        # A format 1 writer may have no checksum, and then there is nothing to compare.
        return digest == own if digest else self._sources[fqn] == rank

    def writers(self, own: Sidecar) -> list[int] | None:
        """Which other shards have, by name, what the reader's own one lacks, so that no more need be looked at.

        own: its sidecar, which was added. None: it does not tell.
        """
        left_to = dict(zip(own.held, own.writers, strict=False))
        unseen = {left_to.get(fqn, -1) for fqn in self.unseen()}
        if -1 in unseen:
            return None
        return sorted(unseen)

    def unseen(self) -> list[str]:
        """Names that no sidecar so far has."""
        return [fqn for fqn, need in self._needs.items() if not need.seen] + sorted(self._unseen_values)

    def _misfit(self, item: Item, need: Need | None) -> str:
        """Why what was saved does not fit the state; empty if it does."""
        fqn = item.fqn
        if need is None:
            self._unseen_values.discard(fqn)
            # One that is chosen already does not mind what others had under its name.
            if item.offsets is not None and fqn in self._values_left:
                return f"{fqn!r} was saved as a tensor, but is not a tensor in the state"
            return ""
        need.seen = True
        if item.offsets is None:
            return f"{fqn!r} is a tensor in the state, but was not saved as a tensor"
        if item.shape != need.shape:
            return f"{fqn!r} has shape {list(need.shape)} in the state, and {list(item.shape)} in the checkpoint"
        saved = dtype_of(item.dtype)
        if saved != need.dtype:
            if loses(saved, need.dtype):
                return f"{fqn!r} is {need.dtype} in the state, and was saved as {saved}: converting would lose data"
            self.converted[fqn] = saved, need.dtype
        if item.index is not None and item.sizes == item.shape:
            self._fitting.add(fqn)
        return ""

    # ---- what is read of them ---------------------------------------------------------------------------------

    def choose(self, ranks: Iterable[int]) -> None:
        """Read what is missing from the shards of these ranks, which were added: first from that of `kin`, then from
        those that have the most. Raises StateMismatch if something in them does not fit."""
        offers = {rank: self._offers[rank] for rank in ranks}
        misfits = {fqn: why for offer in offers.values() for fqn, why in offer.misfits.items()}
        self._refuse(why for fqn, why in misfits.items() if fqn not in self._fitting)
        order = sorted(offers, key=lambda rank: (rank != self._kin, -offers[rank].nbytes, rank))
        for only_sources in (True, False):
            for rank in order:
                if self.complete:
                    return
                for item, need in offers[rank].items:
                    if not only_sources or self._sources.get(item.fqn) == rank:
                        self._take(rank, item, need)

    def _take(self, rank: int, item: Item, need: Need | None) -> None:
        fqn = item.fqn
        if need is None and fqn in self._values_left:
            self._values_left.discard(fqn)
            self.values.setdefault(rank, []).append(item)
        elif need is not None and (parts := self._choose_parts(item, need)):
            self.chunks.setdefault(rank, []).append(ChunkRead(need, item, parts))
        else:
            return
        self.taken.setdefault(rank, set()).add(fqn)
        is_own = fqn in self._own if item.is_per_rank else self._sources.get(fqn) == rank
        if (item.is_per_rank or item.digest) and not (self._same_world and is_own):
            self.unproven.add(fqn)

    def unproven_weights(self) -> list[str]:
        """The unproven names that may be model or optimizer state, for which another rank's data is never acceptable.

        Values, counters, generator states and small vectors such as BatchNorm statistics are not among them.
        """
        needs = (self._needs[fqn] for fqn in self.unproven if fqn in self._needs)
        return sorted(need.fqn for need in needs if _may_be_weights(need))

    def refuse_ambiguous(self, world_size: int) -> None:
        """Raise StateMismatch if the saving ranks disagree about unproven weights. All shards must have been added."""
        if names := [fqn for fqn in self.unproven_weights() if fqn in self.differing]:
            raise StateMismatch(
                self._save,
                [
                    f"the {world_size} ranks that saved {named(names)} had different data under the same name, so it"
                    f" cannot be resharded. Restore with {world_size} ranks and the same parallelism, or leave out the"
                    " top-level entry; load and read_back read one rank's data with rank=N. To reshard, save DTensors"
                ],
            )

    def _choose_parts(self, item: Item, need: Need) -> list[Box]:
        """What is still missing of a saved chunk; from now on it is not."""
        if not need.left or item.offsets is None:
            return []
        if need.left == [(item.offsets, item.sizes)]:
            parts, need.left = need.left, []
        else:
            chunk = Box(item.offsets, item.sizes)
            parts = [part for left in need.left if (part := intersection(left, chunk)) is not None]
            need.left = subtract(need.left, chunk)
        self._tensors_left -= not need.left
        return parts

    def take_back(self, rank: int) -> None:
        """This copy of the shard is bad: what was to be read of it is missing again."""
        for item in self.values.pop(rank, ()):
            self._values_left.add(item.fqn)
            self.taken[rank].discard(item.fqn)
        for read in self.chunks.pop(rank, ()):
            need = read.need
            self._tensors_left += not need.left
            need.left = need.left + read.parts
            self.taken[rank].discard(need.fqn)

    # ---- what no shard has ------------------------------------------------------------------------------------

    def conclude(self) -> None:
        """All shards were looked at, and none is lost: raises StateMismatch if something was not saved."""
        if lost := sorted(fqn for fqn in self._left_out if fqn in self._needs and self._needs[fqn].left):
            raise RestoreError(self._save, [explain_loss(lost, self._kin)])
        unseen = self.unseen()
        if self._partial:
            self._leave_out(unseen)
        else:
            self._refuse(map(self._why_unseen, unseen))
        if not self.complete:
            self._refuse([f"the checkpoint lacks some elements of {self.missing()}"])

    def missing(self) -> str:
        """The names, or some, of which something is in no shard that can be read."""
        names = [fqn for fqn, need in self._needs.items() if need.left] + sorted(self._values_left)
        return ", ".join(map(repr, names[:20])) + (f" and {len(names) - 20} more" if len(names) > 20 else "")

    def _leave_out(self, names: Iterable[str]) -> None:
        for fqn in names:
            if (need := self._needs.pop(fqn, None)) is not None:
                self._tensors_left -= bool(need.left)
        self._unseen_values.difference_update(names)
        self._values_left.difference_update(names)

    def _why_unseen(self, fqn: str) -> str:
        inside = min((name for name in self.unwanted if name.startswith(f"{fqn}.")), default=None)
        if inside is None:
            return f"{fqn!r} is in the state, and was not saved"
        return f"{fqn!r} was saved as a dict or a list that has {inside!r}, but is neither in the state"

    def _refuse(self, reasons: Iterable[str]) -> None:
        if found := list(reasons):
            raise StateMismatch(self._save, found)


def _may_be_weights(need: Need) -> bool:
    is_matrix = len(need.shape) > 1 and (need.dtype.is_floating_point or need.dtype.is_complex)
    return is_matrix or need.box.sizes != need.shape or prod(need.shape) * need.dtype.itemsize > SMALL_BYTES


def _wanted_bytes(item: Item, need: Need | None) -> int:
    if need is None or item.offsets is None:
        return item.length
    if need.box.sizes == item.shape or need.box == (item.offsets, item.sizes):
        return item.nbytes
    common = intersection(need.box, Box(item.offsets, item.sizes))
    return common.volume * dtype_of(item.dtype).itemsize if common is not None else 0


# ---- what is wanted -------------------------------------------------------------------------------------------


def _needs_of(save: SaveId, tensors: Mapping[str, torch.Tensor]) -> dict[str, Need]:
    """What this rank holds of each tensor. Raises StateMismatch, with all that cannot be filled."""
    needs: dict[str, Need] = {}
    problems: list[str] = []
    known: dict[Any, Chunk | None] = {}
    for fqn, tensor in tensors.items():
        target, box = tensor, _whole(tensor.shape)
        shape = box.sizes
        if type(tensor) not in _PLAIN and is_dtensor(tensor):
            try:
                part = _part_of(fqn, tensor, known)
            except ValueError as error:
                problems.append(str(error))
                continue
            if part is None:
                continue
            target, offsets = part
            box = Box(offsets, tuple(target.shape))
        need = needs[fqn] = Need(fqn, target, shape, box)
        if not need.contiguous and overlaps_itself(target):
            problems.append(
                f"{fqn!r} of shape {list(target.shape)} and strides {list(target.stride())} in the state has elements "
                "that share memory (it is expanded, or overlaps itself); pass a copy made with clone()"
            )
    if problems:
        raise StateMismatch(save, problems)
    _share_no_memory(needs.values())
    return needs


@lru_cache(maxsize=1024)  # the layers of a model are alike
def _whole(shape: torch.Size) -> Box:
    return Box((0,) * len(shape), tuple(shape))


def _part_of(
    fqn: str, tensor: "DTensor", known: dict[Any, Chunk | None]
) -> tuple[torch.Tensor, tuple[int, ...]] | None:
    """What this rank holds of a DTensor, and where that begins in it; None: nothing. Raises ValueError.

    known: where that is for others of its shape and placements.
    """
    from ..state.dtensor_chunks import chunk_of

    key = tensor.shape, id(tensor.device_mesh), tuple(tensor.placements)
    if key not in known:
        known[key] = chunk_of(fqn, tensor)
    if (chunk := known[key]) is None:
        return None
    with torch.no_grad():
        return tensor.to_local(), chunk.offsets


def loses(saved: torch.dtype, wanted: torch.dtype) -> bool:
    """Whether a conversion loses more than digits behind the point."""
    if saved == wanted or saved == torch.bool:
        return False
    try:
        if saved.is_complex:
            return not wanted.is_complex
        if saved.is_floating_point:
            return not (wanted.is_floating_point or wanted.is_complex)
        numbers = torch.iinfo(saved)
        if wanted.is_floating_point or wanted.is_complex:
            # Whole numbers up to 2/eps are exact in it.
            return numbers.max > 2 / torch.finfo(wanted).eps
        if wanted == torch.bool:
            return True
        there = torch.iinfo(wanted)
        return there.min > numbers.min or there.max < numbers.max
    except TypeError:
        return True  # one that is no number: bits, or packed ones


def overlaps_itself(tensor: torch.Tensor) -> bool:
    """Whether two elements have the same place in memory, or that cannot be told."""
    dims = sorted((step, size) for size, step in zip(tensor.shape, tensor.stride(), strict=True) if size > 1)
    if not tensor.numel():
        return False
    reached = 0
    for step, size in dims:
        if step <= reached:
            return True
        reached += (size - 1) * step
    return False


def _share_no_memory(needs: Iterable[Need]) -> None:
    """Tied tensors are not read into directly: one would change under the other while it is verified."""
    extents: list[tuple[int, int, Need]] = []
    for need in needs:
        target = need.target
        if target.is_cpu and need.left:
            begin, nbytes = target.data_ptr(), target.nbytes
            if not need.contiguous:
                steps = zip(target.shape, target.stride(), strict=True)
                nbytes = (sum((size - 1) * step for size, step in steps) + 1) * target.itemsize
            extents.append((begin, begin + nbytes, need))
    extents.sort(key=itemgetter(0))
    end, owner = 0, None
    for begin, last, need in extents:
        if begin < end and owner is not None:
            need.direct = owner.direct = False
        if last > end:
            end, owner = last, need
