"""The second pass of a restore: which part of which shard goes where. Nothing is read here, and nothing changed.

A state wants a box of elements for each local tensor, and bytes for each other value. `add` notes what a shard has of
that, by its sidecar; `choose` takes what is still missing from the shards that it is given. So before anything is read
it is known where each wanted element comes from, or what does not fit. A shard that turns out bad later is taken back.
"""

from collections.abc import Iterable, Mapping, Sequence
from functools import lru_cache
from operator import itemgetter
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec
import torch

from ...protocol.checkpoints import SaveId
from ..format.sidecar import Item, Sidecar
from ..state.boxes import Box, intersection, subtract
from ..state.dtensors import is_dtensor
from ..state.ownership import Chunk
from .locate import RestoreError, dtype_of

if TYPE_CHECKING:
    from torch.distributed.tensor import DTensor

_PLAIN = (torch.Tensor, torch.nn.Parameter)


class StateMismatch(RestoreError):
    """The save is whole and does not fit the state; an older one would most likely not either."""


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
        lists: Mapping[str, int] | None = None,
        *,
        kin: int = 0,
        partial: bool = False,
    ) -> None:
        """tensors: to be filled, by name.
        values: names of the others.
        lists: how many entries those of the state have, by name.
        kin: the rank whose own values are wanted, where ranks have different ones.
        partial: what no shard has is not wanted.

        Raises StateMismatch for tensors that cannot be filled, whatever save is read.
        """
        self.values: dict[int, list[Item]] = {}
        """By rank: the values that are to be read of its shard."""
        self.chunks: dict[int, list[ChunkRead]] = {}
        """By rank: the parts of tensors that are to be read of its shard."""
        self.taken: dict[int, set[str]] = {}
        """By rank: names of which something is taken of its shard."""
        self.digests: dict[str, dict[int, bytes]] = {}
        """By name and rank: what tells whether ranks had the same of what each of them had."""
        self.converted: dict[str, tuple[torch.dtype, torch.dtype]] = {}
        """By name: the dtypes that it was saved with, and that it has in the state, where they differ."""
        self.unwanted: set[str] = set()
        """Names that are in a sidecar and not in the state."""
        self._save = save
        self._kin = kin
        self._partial = partial
        self._lists = dict(lists or {})
        self._short: dict[str, str] = {}
        """By name: lists that are shorter in the state than they were when it was saved."""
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
        """Note what a shard has of what is wanted. What was noted of another copy of it is forgotten."""
        nbytes = 0
        items: list[tuple[Item, Need | None]] = []
        misfits: dict[str, str] = {}
        for item in sidecar.items:
            fqn = item.fqn
            need = self._needs.get(fqn)
            if need is None and fqn not in self._values:
                self.unwanted.add(fqn)
                self._look_at_lists(item.path)
                continue
            if item.digest:
                self.digests.setdefault(fqn, {})[sidecar.rank] = item.digest
            if why := self._misfit(item, need):
                misfits[fqn] = why
            elif wanted := _wanted_bytes(item, need):
                items.append((item, need))
                nbytes += wanted
        for fqn, check in sidecar.checks.items():
            if fqn in self._needs:
                self.digests.setdefault(fqn, {})[sidecar.rank] = check
        self._offers[sidecar.rank] = _Offer(items, nbytes, misfits)

    def writers(self, own: Sidecar) -> list[int] | None:
        """Which other shards have, by name, what the reader's own one lacks, so that no more need be looked at.

        own: its sidecar, which was added. None: it does not tell.
        """
        left_to = dict(zip(own.held, own.writers, strict=False))
        unseen = {left_to.get(fqn, -1) for fqn in self.unseen()}
        if -1 in unseen:
            return None
        others = [fqn for fqn in left_to if fqn not in self._needs and fqn not in self._values]
        self.unwanted.update(others)
        for fqn in others:
            self._look_at_lists([int(key) if key.isdigit() else key for key in fqn.split(".")])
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
                return f"{fqn!r} was saved as a tensor, and is none in the state"
            return ""
        need.seen = True
        if item.offsets is None:
            return f"{fqn!r} is a tensor in the state, and was saved as another value"
        if item.shape != need.shape:
            return f"{fqn!r} has shape {list(need.shape)} in the state, and {list(item.shape)} as it was saved"
        saved = dtype_of(item.dtype)
        if saved != need.dtype:
            if loses(saved, need.dtype):
                return f"{fqn!r} is {need.dtype} in the state, and was saved as {saved}: that would lose something"
            self.converted[fqn] = saved, need.dtype
        if item.index is not None and item.sizes == item.shape:
            self._fitting.add(fqn)
        return ""

    def _look_at_lists(self, path: Sequence[str | int]) -> None:
        """Whether what was saved at `path` is behind the end of a list of the state."""
        for at, key in enumerate(path):
            name = ".".join(map(str, path[:at]))
            length = self._lists.get(name)
            if length is not None and isinstance(key, int) and key >= length:
                self._short[name] = (
                    f"the list {name!r} has {length} entries in the state, and had more when it was saved"
                )

    # ---- what is read of them ---------------------------------------------------------------------------------

    def choose(self, ranks: Iterable[int]) -> None:
        """Read what is missing from the shards of these ranks, which were added: first from that of `kin`, then from
        those that have the most. Raises StateMismatch if something in them does not fit."""
        offers = {rank: self._offers[rank] for rank in ranks}
        misfits = {fqn: why for offer in offers.values() for fqn, why in offer.misfits.items()}
        self._refuse(why for fqn, why in misfits.items() if fqn not in self._fitting)
        self._refuse(self._short.values())
        for rank in sorted(offers, key=lambda rank: (rank != self._kin, -offers[rank].nbytes, rank)):
            if self.complete:
                return
            taken = self.taken.setdefault(rank, set())
            for item, need in offers[rank].items:
                if need is not None:
                    if parts := self._choose_parts(item, need):
                        self.chunks.setdefault(rank, []).append(ChunkRead(need, item, parts))
                        taken.add(item.fqn)
                elif item.fqn in self._values_left:
                    self._values_left.discard(item.fqn)
                    self.values.setdefault(rank, []).append(item)
                    taken.add(item.fqn)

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
        unseen = self.unseen()
        if self._partial:
            self._leave_out(unseen)
        else:
            self._refuse(map(self._why_unseen, unseen))
        if not self.complete:
            self._refuse([f"nobody saved all elements of {self.missing()}"])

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
        return f"{fqn!r} was saved as a dict or a list that has {inside!r}, and is none in the state"

    def _refuse(self, reasons: Iterable[str]) -> None:
        if found := list(reasons):
            raise StateMismatch(self._save, found)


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
                f"{fqn!r} of shape {list(target.shape)} and strides {list(target.stride())} in the state has elements"
                " that share memory (it is expanded, or overlaps itself); give a tensor of its own: clone()"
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
