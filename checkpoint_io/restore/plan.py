"""The second pass of a restore: decides which part of which shard goes where. Reads and changes nothing.

The state needs a box of elements for each local tensor, and bytes for each other value. `add` records what a shard
offers, and `choose` assigns missing data to shards. So every mismatch is known before any data is read. `take_back`
undoes the assignments of a shard that turns out to be bad.

Ranks may have saved different data under one name. The reader's own sidecar (`source_rank`) identifies the reader's
data: its own items, and for each name that it left out the writer and the checksum. Other items of that name are
ignored. If the own sidecar does not settle the question, because the world size or the sharding has changed, the name
is *unproven*, and the restore goes ahead only if all ranks that saved the name agree.

A piece of a Megatron tensor (`format/pieces.py`) that the reader saved itself is restored like any plain tensor. Other
pieces are assembled from the saved pieces that overlap them.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import cached_property
from math import prod
from operator import itemgetter
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec
import numpy as np
import torch
from msgspec.structs import replace

from ...protocol.checkpoints import SaveId
from ...protocol.host.grouping import grouped
from ...protocol.host.text import first_few
from ..format.checksums import explain_loss
from ..format.names import named
from ..format.pieces import as_chunk, parse_piece
from ..format.sidecar import SMALL_BYTES, Item, Sidecar
from ..format.structure import ARRAYS
from ..state.boxes import Box, intersection, subtract
from ..state.comparing import overlaps_itself
from ..state.dtensors import is_dtensor, local_of
from ..state.kinds import PER_RANK
from ..state.ownership import Chunk
from ..state.subclasses import PLAIN_TENSOR_TYPES
from .guided import Wanted
from .locate import RestoreError, dtype_of

if TYPE_CHECKING:
    from torch.distributed.tensor import DTensor


Conversion = tuple[torch.dtype, torch.dtype]
"""The dtype in which a tensor was saved, and the one to which it is converted."""


class StateMismatch(RestoreError):
    """The checkpoint is intact but does not fit the state. The job ends, because older ones would not fit either."""


class MismatchReasons(Exception):
    """The reasons for a `StateMismatch`, raised by code that does not know which checkpoint is being read."""

    def __init__(self, reasons: list[str]) -> None:
        super().__init__(*reasons)
        self.reasons = reasons


class RequiredTensor:
    """One tensor that a restore must fill from a checkpoint.

    target: this rank's part of the tensor.
    shape: the shape of the whole tensor.
    box: the position of `target` in the whole tensor.
    left: the boxes that have no source yet.
    direct: whether bytes may be read straight into the target's memory.
    """

    def __init__(self, fqn: str, target: torch.Tensor, shape: tuple[int, ...], box: Box) -> None:
        self.fqn = fqn
        self.shape = shape
        self.dtype = target.dtype
        self.box = box
        self.left = [] if 0 in box.sizes else [box]
        self.direct = (
            type(target) in PLAIN_TENSOR_TYPES and target.is_cpu and not target.is_conj() and not target.is_neg()
        )
        self.target = target.detach() if target.requires_grad else target

    def left_within(self, box: Box) -> list[Box]:
        return [part for left in self.left if (part := intersection(left, box)) is not None]

    def assign(self, item: Item) -> list[Box]:
        """Return the parts of a saved chunk that have no source yet, and make that chunk their source."""
        if not self.left or item.offsets is None:
            return []
        chunk = Box(item.offsets, item.sizes)
        parts = self.left_within(chunk)
        self.left = subtract(self.left, chunk)
        return parts

    def part(self, box: Box) -> torch.Tensor:
        """Return the elements of `box` as a view of the target."""
        part = self.target
        if box != self.box:
            for dim, (begin, size, base) in enumerate(zip(*box, self.box.offsets, strict=True)):
                part = part.narrow(dim, begin - base, size)
        return part


class ChunkRead(msgspec.Struct, frozen=True, gc=False):
    """A read from one saved chunk into a tensor.

    need: the tensor.
    item: the chunk.
    parts: the boxes to copy, in coordinates of the whole tensor.
    """

    need: RequiredTensor
    item: Item
    parts: list[Box]


class _Offer(NamedTuple):
    """The data that one shard can contribute to a restore. It is kept small, because there may be 10,000 shards.

    items: each wanted item with its target tensor, or None for a value.
    nbytes: the number of wanted bytes.
    misfits: for each name that does not fit the state, the reason.
    """

    items: list[tuple[Item, RequiredTensor | None]]
    nbytes: int
    misfits: dict[str, str]


class _Pieces:
    """The wanted pieces of one tensor. Megatron stacks all layers and experts in one, so there may be thousands."""

    def __init__(self, needs: list[RequiredTensor]) -> None:
        self._needs = needs
        self.fitting: set[object] = set()
        """The saved shapes and dtypes that are known to fit all of the pieces."""

    @cached_property
    def _bounds(self) -> tuple[Any, Any]:
        """Where each piece begins and ends, by dimension."""
        begins = np.array([need.box.offsets for need in self._needs]).T.copy()
        return begins, begins + np.array([need.box.sizes for need in self._needs]).T

    def concerned_by(self, item: Item) -> list[RequiredTensor]:
        """Return the pieces that a saved chunk may fill, or all of them while it is unknown whether its form fits."""
        if not self._needs or item.offsets is None or (item.shape, item.dtype) not in self.fitting:
            return self._needs
        overlaps = np.ones(len(self._needs), bool)
        for begin, size, begins, ends in zip(item.offsets, item.sizes, *self._bounds, strict=True):
            overlaps &= (begins < begin + size) & (ends > begin)
        return [self._needs[number] for number in overlaps.nonzero()[0].tolist()]


class Plan:
    """The reads from each shard that fill one rank's state."""

    def __init__(
        self,
        save: SaveId,
        tensors: Mapping[str, torch.Tensor],
        values: Iterable[str],
        *,
        source_rank: int = 0,
        same_world: bool = True,
        partial: bool = False,
        padded: Collection[str] = (),
        per_rank: Collection[str] = (),
    ) -> None:
        """tensors: the tensors to fill, by name.
        values: the names of the other values.
        source_rank: the rank whose per-rank values are wanted.
        same_world: whether the reader is that rank, in a world of unchanged size.
        partial: skip names that no shard has.
        padded: tensors whose whole shape may differ from the saved one. Elements beyond the saved shape become zero.
        per_rank: top-level entries that are no shards of the weights, although the ranks may differ in them.

        Raises StateMismatch for tensors that no checkpoint could fill.
        """
        self.values: dict[int, list[Item]] = {}
        """The values to read from each rank's shard."""
        self.arrays: dict[int, dict[object, list[Item]]] = {}
        """The large arrays in each rank's shard, by the name of their value."""
        self.chunks: dict[int, list[ChunkRead]] = {}
        """The tensor parts to read from each rank's shard."""
        self.differing: set[str] = set()
        """Wanted names under which the shards seen so far have different data."""
        self.unproven: set[str] = set()
        """Names that are read without knowing that the data is this rank's own."""
        self.converted: dict[str, Conversion] = {}
        """The saved dtype and the state's dtype, for each name where they differ."""
        self.unwanted: set[str] = set()
        """Names that are in a sidecar and not in the state."""
        self._save = save
        self._source_rank = source_rank
        self._partial = partial
        self._same_world = same_world
        self._own: dict[str, bytes | None] = {}
        """The checksum of each value and plain tensor of `source_rank`.

        Empty: accept only its own item. None: accept any.
        """
        self._sources: dict[str, int] = {}
        """For each name of `source_rank`, the rank that wrote its data."""
        self._left_out: set[str] = set()
        """The plain tensors that `source_rank` left to another rank."""
        self._digests: dict[tuple[str, tuple[int, ...] | None], bytes] = {}
        """The first checksum seen for each name and offset."""
        self._fitting: set[str] = set()
        """Names for which some shard has the whole tensor in a fitting form. Misfits in other shards are ignored."""
        self._offers: dict[int, _Offer] = {}
        self._values = frozenset(values)
        self._values_left = set(self._values)
        self._needs = needs_of(save, tensors)
        self._unseen = dict.fromkeys([*self._needs, *sorted(self._values)])
        """The wanted names that are in no sidecar so far, in the order for a message."""
        self._padded = padded
        self._per_rank = per_rank
        self._padding: list[torch.Tensor] = []
        """The parts of padded tensors that lie outside the saved shape."""

    @cached_property
    def _pieces(self) -> dict[str, _Pieces]:
        """The wanted tensors that other saved pieces may fill, by their key.

        A tensor that this rank has saved itself is filled only from an item with exactly its name.
        """
        own = self._own if self._same_world else ()
        needs = grouped((_key_of(fqn), need) for fqn, need in self._needs.items() if fqn not in own)
        return {key: _Pieces(each) for key, each in needs.items()}

    def __contains__(self, name: object) -> bool:
        """Whether a saved item of this name may be read."""
        name = str(name)
        return name in self._needs or name in self._values or _key_of(name) in self._pieces or name.startswith(ARRAYS)

    def _wanting(self, item: Item, pieces: _Pieces | None) -> Sequence[RequiredTensor | None]:
        """Return the tensors that the saved item may fill, or `[None]` if it is a wanted value."""
        need = self._needs.get(item.fqn)
        needs = [] if pieces is None else pieces.concerned_by(_placed(item))
        if need is not None and need not in needs:
            return [*needs, need]
        return needs or ([None] if item.fqn in self._values else [])

    @property
    def complete(self) -> bool:
        """Whether every tensor element and value to restore has a shard to be read from."""
        return not self._values_left and not any(need.left for need in self._needs.values())

    # ---- recording offers -------------------------------------------------------------------------------------

    def add(self, sidecar: Sidecar) -> None:
        """Record which data to restore a shard has, replacing what was known of another copy.

        Add `source_rank` first.
        """
        arrays = self.arrays[sidecar.rank] = {}
        for item in sidecar.items:
            if item.fqn.startswith(ARRAYS):
                arrays.setdefault(item.path[1], []).append(item)
        if sidecar.rank == self._source_rank:
            self._add_own(sidecar)
        nbytes = 0
        items: list[tuple[Item, RequiredTensor | None]] = []
        misfits: dict[str, str] = {}
        for item in sidecar.items:
            fqn = item.fqn
            pieces = self._pieces.get(_key_of(fqn)) if self._pieces else None
            if not (needs := self._wanting(item, pieces)):
                self.unwanted.add(fqn)
                continue
            digest = self._digest_of(item, sidecar)
            if digest and self._digests.setdefault((fqn, None if item.is_per_rank else item.offsets), digest) != digest:
                self.differing.update(need.fqn if need else fqn for need in needs)
            if sidecar.rank != self._source_rank and item.is_per_rank and not self._is_own(fqn, digest, sidecar.rank):
                continue
            item = _placed(item)
            for need in needs:
                if why := self._misfit(item, need):
                    misfits[fqn] = why
                elif wanted := _wanted_bytes(item, need):
                    items.append((item, need))
                    nbytes += wanted
            if pieces is not None and len(needs) > 1 and fqn not in misfits:
                pieces.fitting.add((item.shape, item.dtype))
        self._offers[sidecar.rank] = _Offer(items, nbytes, misfits)

    def _add_own(self, sidecar: Sidecar) -> None:
        self._sources = dict(zip(sidecar.held, sidecar.writers, strict=False))
        self._own = dict.fromkeys(sidecar.held) | sidecar.checks
        self._left_out = set(sidecar.checks)
        for item in sidecar.items:
            self._sources[item.fqn] = self._source_rank
            self._left_out.discard(item.fqn)
            if item.is_per_rank:
                self._own[item.fqn] = self._digest_of(item, sidecar)
        vars(self).pop("_pieces", None)

    def _digest_of(self, item: Item, sidecar: Sidecar) -> bytes:
        """Return what identifies an item's data, including the large arrays of a value."""
        digest = item.digest or sidecar.checks.get(item.fqn, b"")
        for array in self.arrays[sidecar.rank].get(item.fqn, ()):
            digest += array.digest
        return digest

    def _is_own(self, fqn: str, digest: bytes, rank: int) -> bool:
        """Whether another rank's value or plain tensor may stand for that of `source_rank`."""
        own = self._own.get(fqn)
        if own is None:
            return True
        # A format 1 writer may have no checksum, and then there is nothing to compare.
        return digest == own if digest else self._sources[fqn] == rank

    def writers(self, own: Sidecar) -> list[int] | None:
        """Return the other ranks that wrote what the reader's own shard lacks, or None if its sidecar does not say.

        own: the reader's sidecar, which must have been added.
        """
        left_to = dict(zip(own.held, own.writers, strict=False))
        unseen = {left_to.get(fqn, -1) for fqn in self._unseen}
        return None if -1 in unseen else sorted(unseen)

    def wanted(self) -> Wanted:
        """Return all that the state needs, by the names in a checkpoint's guide."""
        boxes = grouped((_key_of(fqn), need.box) for fqn, need in self._needs.items())
        return dict.fromkeys(self._values, ()) | {key: tuple(each) for key, each in boxes.items()}

    def sources(self) -> set[int]:
        """Return the ranks that wrote the wanted data of `source_rank`, as far as its sidecar names them."""
        return {self._sources.get(fqn, -1) for fqn in (*self._needs, *self._values)} - {-1}

    def has_misfits(self) -> bool:
        """Whether any shard so far has an item that does not fit the state."""
        return any(offer.misfits for offer in self._offers.values())

    def _misfit(self, item: Item, need: RequiredTensor | None) -> str:
        """Return why the saved item does not fit the state, or an empty string if it fits."""
        fqn = item.fqn
        if need is None:
            self._unseen.pop(fqn, None)
            # Once a value has a source, other ranks' data under that name does not matter.
            if item.offsets is not None and fqn in self._values_left:
                return f"{fqn!r} was saved as a tensor, but is not a tensor in the state"
            return ""
        self._unseen.pop(need.fqn, None)
        if item.offsets is None:
            return f"{fqn!r} is a tensor in the state, but was not saved as a tensor"
        if item.shape != need.shape and need.fqn in self._padded and len(item.shape) == len(need.shape):
            self._trim(need, item.shape)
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

    def _trim(self, need: RequiredTensor, shape: tuple[int, ...]) -> None:
        """Limit a padded tensor to the shape with which it was saved."""
        saved = Box((0,) * len(shape), shape)
        self._padding += map(need.part, subtract(need.left, saved))
        need.left = need.left_within(saved)
        need.shape = shape

    def zero_padding(self) -> None:
        with torch.inference_mode():
            for part in self._padding:
                part.zero_()

    # ---- choosing sources -------------------------------------------------------------------------------------

    def choose(self, ranks: Iterable[int]) -> None:
        """Assign missing data to the shards of these ranks: `source_rank` first, then the shards that offer the most.

        The shards must have been added. Raises StateMismatch if their data does not fit.
        """
        offers = {rank: self._offers[rank] for rank in ranks}
        misfits = {fqn: why for offer in offers.values() for fqn, why in offer.misfits.items()}
        self._refuse(why for fqn, why in misfits.items() if fqn not in self._fitting)
        order = sorted(offers, key=lambda rank: (rank != self._source_rank, -offers[rank].nbytes, rank))
        for only_sources in (True, False):
            for rank in order:
                if self.complete:
                    return
                for item, need in offers[rank].items:
                    if not only_sources or self._sources.get(item.fqn) == rank:
                        self._take(rank, item, need)

    def _take(self, rank: int, item: Item, need: RequiredTensor | None) -> None:
        fqn = item.fqn
        if need is None and fqn in self._values_left:
            self._values_left.discard(fqn)
            self.values.setdefault(rank, []).append(item)
        elif need is not None and (parts := need.assign(item)):
            self.chunks.setdefault(rank, []).append(ChunkRead(need, item, parts))
        else:
            return
        is_own = fqn in self._own if item.is_per_rank else self._sources.get(fqn) == rank
        name = need.fqn if need else fqn
        if (item.is_per_rank or item.digest) and not (self._same_world and is_own and name == fqn):
            self.unproven.add(name)

    def unproven_weights(self) -> list[str]:
        """Return the likely model or optimizer tensors whose planned source may hold another rank's data.

        Values, counters, generator states and small vectors such as BatchNorm statistics are not among them.
        """
        names = (fqn for fqn in self.unproven if fqn.partition(".")[0] not in self._per_rank)
        needs = (self._needs[fqn] for fqn in names if fqn in self._needs)
        return sorted(need.fqn for need in needs if _may_be_weights(need) and not need.fqn.endswith(PER_RANK))

    def refuse_ambiguous(self, world_size: int) -> None:
        """Raise StateMismatch if the ranks saved different data for `unproven_weights`. Add all shards first."""
        if names := [fqn for fqn in self.unproven_weights() if fqn in self.differing]:
            raise StateMismatch(
                self._save,
                [
                    f"the {world_size} ranks that saved {named(names)} had different data under the same name, so it"
                    f" cannot be resharded. Restore with {world_size} ranks and the same parallelism, or leave out the"
                    " top-level entry; load and read_back read one rank's data with rank=N. To reshard, save DTensors"
                ],
            )

    def take_back(self, rank: int) -> None:
        """Undo the reads that were planned from a shard whose copy turned out to be bad."""
        for item in self.values.pop(rank, ()):
            self._values_left.add(item.fqn)
        for read in self.chunks.pop(rank, ()):
            read.need.left += read.parts

    # ---- missing data -----------------------------------------------------------------------------------------

    def conclude(self) -> None:
        """Raise StateMismatch if the checkpoint lacks part of the state. Call this after all shards have been added."""
        if lost := sorted(fqn for fqn in self._left_out if fqn in self._needs and self._needs[fqn].left):
            raise RestoreError(self._save, [explain_loss(lost, self._source_rank)])
        if not self._partial:
            self._refuse(map(self._why_unseen, self._unseen))
        for fqn in self._unseen:
            self._needs.pop(fqn, None)
            self._values_left.discard(fqn)
        self._unseen.clear()
        if not self.complete:
            self._refuse([f"the checkpoint lacks some elements of {self.missing()}"])

    def missing(self) -> str:
        """Format the first names whose data is wholly or partly missing from the readable shards."""
        names = [fqn for fqn, need in self._needs.items() if need.left] + sorted(self._values_left)
        return first_few(list(map(repr, names)), 20)

    def _why_unseen(self, fqn: str) -> str:
        inside = min((name for name in self.unwanted if name.startswith(f"{fqn}.")), default=None)
        if inside is None:
            return f"{fqn!r} is in the state, and was not saved"
        return f"{fqn!r} was saved as a dict or a list that has {inside!r}, but is neither in the state"

    def _refuse(self, reasons: Iterable[str]) -> None:
        if found := list(reasons):
            raise StateMismatch(self._save, found)


def _key_of(name: str) -> str:
    """Return the name of the whole tensor to which a piece belongs. Any other name is its own key."""
    return piece[0] if (piece := parse_piece(name)) else name


def _placed(item: Item) -> Item:
    """Return a piece's item with its offsets in the whole tensor, but under its own name. Others are unchanged."""
    chunk = as_chunk(item)
    return item if chunk is item else replace(item, shape=chunk.shape, offsets=chunk.offsets)


def _may_be_weights(need: RequiredTensor) -> bool:
    is_matrix = len(need.shape) > 1 and (need.dtype.is_floating_point or need.dtype.is_complex)
    return is_matrix or need.box.sizes != need.shape or prod(need.shape) * need.dtype.itemsize > SMALL_BYTES


def _wanted_bytes(item: Item, need: RequiredTensor | None) -> int:
    if need is None or item.offsets is None:
        return item.length
    common = intersection(need.box, Box(item.offsets, item.sizes))
    return common.volume * dtype_of(item.dtype).itemsize if common is not None else 0


# ---- the tensors to fill --------------------------------------------------------------------------------------


def needs_of(save: SaveId, tensors: Mapping[str, torch.Tensor]) -> dict[str, RequiredTensor]:
    """Return a `RequiredTensor` for each local tensor. Raises StateMismatch, listing all that cannot be filled."""
    needs: dict[str, RequiredTensor] = {}
    problems: list[str] = []
    known: dict[Any, Chunk | None] = {}
    for fqn, tensor in tensors.items():
        target = tensor
        shape = tuple(tensor.shape)
        box = Box((0,) * len(shape), shape)
        if piece := parse_piece(fqn):
            box = Box(piece[1].offsets, shape)
            shape = piece[1].shape
        elif is_dtensor(tensor):
            try:
                chunk = _chunk_of(fqn, tensor, known)
            except ValueError as error:
                problems.append(str(error))
                continue
            if chunk is None:
                continue
            target = local_of(tensor)
            box = Box(chunk.offsets, tuple(target.shape))
        needs[fqn] = RequiredTensor(fqn, target, shape, box)
        if not target.is_contiguous() and overlaps_itself(target):
            problems.append(
                f"{fqn!r} of shape {list(target.shape)} and strides {list(target.stride())} in the state has elements "
                "that share memory (it is expanded, or overlaps itself); pass a copy made with clone()"
            )
    if problems:
        raise StateMismatch(save, problems)
    _share_no_memory(needs.values())
    return needs


def _chunk_of(fqn: str, tensor: "DTensor", known: dict[Any, Chunk | None]) -> Chunk | None:
    """Return this rank's chunk of a DTensor, or None if it has none. Raises ValueError.

    known: a cache of chunks by shape, mesh and placements.
    """
    from ..state.dtensor_chunks import chunk_of

    key = tensor.shape, id(tensor.device_mesh), tuple(tensor.placements)
    if key not in known:
        known[key] = chunk_of(fqn, tensor)
    return known[key]


def loses(saved: torch.dtype, wanted: torch.dtype) -> bool:
    """Whether converting between the dtypes loses more than floating-point precision."""
    if saved == wanted or saved == torch.bool:
        return False
    try:
        if saved.is_complex:
            return not wanted.is_complex
        if saved.is_floating_point:
            return not (wanted.is_floating_point or wanted.is_complex)
        numbers = torch.iinfo(saved)
        if wanted.is_floating_point or wanted.is_complex:
            # Integers up to 2/eps are exact in the wanted dtype.
            return numbers.max > 2 / torch.finfo(wanted).eps
        if wanted == torch.bool:
            return True
        there = torch.iinfo(wanted)
        return there.min > numbers.min or there.max < numbers.max
    except TypeError:
        return True  # a non-numeric dtype, such as bits or packed values


def convert_into(name: str, target: torch.Tensor, saved: torch.Tensor) -> None:
    """Copy saved elements into `target`. Raises MismatchReasons if a finite number is too large for its dtype."""
    if saved.dtype != target.dtype and (saved.is_floating_point() or saved.is_complex()):
        limit = torch.finfo(target.dtype).max
        if torch.finfo(saved.dtype).max > limit:
            parts = torch.view_as_real(saved) if saved.is_complex() else saved
            sizes = parts.double().abs()
            if (too_large := sizes[(sizes > limit) & sizes.isfinite()]).numel():
                raise MismatchReasons(
                    [
                        f"{name!r} was saved as {saved.dtype} and has the magnitude {float(too_large.max()):g}, which"
                        f" overflows the state's {target.dtype}; restore it into a wider dtype"
                    ]
                )
    target.copy_(saved)


def _share_no_memory(needs: Iterable[RequiredTensor]) -> None:
    """Turn off direct reads for tensors that share memory: filling one would change another during verification."""
    extents: list[tuple[int, int, RequiredTensor]] = []
    for need in needs:
        target = need.target
        if target.is_cpu and need.left:
            begin = target.data_ptr()
            nbytes = target.nbytes
            if not target.is_contiguous():
                steps = zip(target.shape, target.stride(), strict=True)
                nbytes = (sum((size - 1) * step for size, step in steps) + 1) * target.itemsize
            extents.append((begin, begin + nbytes, need))
    extents.sort(key=itemgetter(0))
    end = 0
    owner = None
    for begin, last, need in extents:
        if begin < end and owner is not None:
            need.direct = owner.direct = False
        if last > end:
            end = last
            owner = need
