"""Merges a checkpoint's sidecars into an index of each name's chunks and their locations.

The index checks that every tensor is covered exactly once, and that whatever a rank left to others was written.

10,000 ranks have millions of chunks, so sidecars are added one at a time and only four numbers are kept per chunk.
Tensors that are sharded in the same way share one `Tiling`, which is checked once.
"""

import math
import struct
from array import array
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import chain, compress
from typing import NamedTuple

from msgspec.structs import replace

from .checksums import Checksums
from .guide import COORDINATE, RANK, Guide
from .names import data_name
from .pieces import PIECES, as_chunk, parse_piece
from .sidecar import Item, PackedItem, PackedSidecar
from .structure import ARRAYS, ARRAYS_HEAD, ARRAYS_TAIL, RECIPE

Tile = tuple[tuple[int, ...], tuple[int, ...]]
"""The offsets and sizes of a chunk in its tensor. Both are empty for a scalar or a non-tensor value."""

_COLUMNS = 4
_ROW = struct.Struct(f"{_COLUMNS}q")
"""One chunk: its tile number, file number, offset in the file, and length."""


class BadSave(ValueError):
    """The shards do not form a complete, consistent checkpoint."""


@dataclass(frozen=True, eq=False)
class Tiling:
    """One way of dividing a tensor into chunks.

    tiles: the distinct chunks, in rank order. Each element of the tensor is in exactly one.
    counts: for each written chunk, whether it is in `tiles`; False if a lower rank wrote the same chunk.
    """

    tiles: list[Tile]
    counts: list[bool]


class IndexEntry(NamedTuple):
    """Where the chunks of one named tensor or value are stored in a checkpoint.

    item: the lowest rank's item, which gives the name, path, shape and dtype.
    tiling: its chunks; a value has one.
    files, places, lengths: the file number, offset and length of each written chunk.
    """

    item: Item
    tiling: Tiling
    files: Sequence[int]
    places: Sequence[int]
    lengths: Sequence[int]


@dataclass(slots=True)
class _Name:
    """What the sidecars added so far say about one named tensor or value.

    lowest, item, form: the first rank that has the name, its item, and the id of its shape and dtype.
    is_per_rank: the item is a value or a whole plain tensor, not a DTensor chunk.
    is_piece: the item is one of Megatron's pieces, and the name is its key.
    """

    lowest: int
    item: Item
    form: int
    is_per_rank: bool
    is_piece: bool
    rows: bytearray = field(default_factory=bytearray)


class SaveIndex:
    """The index of where each tensor chunk and value of a checkpoint is stored. Add the sidecars in rank order."""

    def __init__(self) -> None:
        self._files: list[tuple[int, int]] = []
        """The rank and the file number within the shard, for each data file of the checkpoint."""
        self.nbytes = 0
        """The total size of the data files."""
        self.checksums = Checksums()
        self._names: dict[str, _Name] = {}
        self._forms: dict[tuple[tuple[int, ...], str], int] = {}
        """An id for each pair of shape and dtype, in order of appearance."""
        self._tiles: dict[Tile, int] = {}
        """An id for each tile, in order of appearance."""
        self._empty: dict[str, int] = {}
        """The lowest rank that has an empty shard, by name."""
        self._held: dict[str, int] = {}
        """For each name that was left to another writer, the lowest rank that left it."""

    def add(self, sidecar: PackedSidecar) -> None:
        """Add the next rank's sidecar to the checkpoint's index. Raises BadSave, BadFormat."""
        rank = sidecar.rank
        names = self._names
        cuts: dict[bytes, tuple[int, int, bool, bool]] = {}
        files = {number: len(self._files) + number for number in range(len(sidecar.files))}
        self._files += [(rank, number) for number in files]
        self.nbytes += sidecar.nbytes
        self.checksums.add(sidecar)
        # A piece that is left to another rank is covered by `checksums`.
        held = {fqn for fqn in sidecar.held if not fqn.startswith(PIECES)}
        self._held.update(dict.fromkeys(held.difference(self._held), rank))
        join = b"".join
        pack = _ROW.pack
        for item in sidecar.items:  # there are millions, so only unseen layouts are decoded
            fqn = item.fqn
            cut = join((item.dtype, item.shape, item.offsets, item.sizes))
            if piece := parse_piece(fqn):
                fqn = piece[0]
                cut = cut + str(piece[1]).encode()
            tile, form, is_whole, is_empty = cuts.get(cut) or cuts.setdefault(cut, self._cut_of(_unpacked(item)))
            if is_empty:
                self._empty.setdefault(fqn, rank)  # an empty shard of a tensor that does not divide evenly
                continue
            name = names.get(fqn)
            is_per_rank = item.file == 1 or (is_whole and item.index is not None)
            if name is None:
                name = names[fqn] = _Name(rank, _unpacked(item), form, is_per_rank, is_piece=piece is not None)
            elif name.is_per_rank and is_per_rank:
                continue  # each rank has one of its own
            if form != name.form:
                raise BadSave(_disagree((name.lowest, name.item), (rank, _unpacked(item))))
            try:
                name.rows += pack(tile, files[item.file], item.at, item.length)
            except (KeyError, struct.error):
                raise BadSave(f"rank {rank} has {item.fqn!r} in none of its files: {item.unpacked()}") from None

    def _cut_of(self, item: Item) -> tuple[int, int, bool, bool]:
        """Return ids for a chunk's box and its tensor's shape and dtype, and whether it is whole and is empty."""
        tile = self._tiles.setdefault((item.offsets or (), item.sizes), len(self._tiles))
        form = self._forms.setdefault((item.shape, item.dtype), len(self._forms))
        is_whole = item.offsets is not None and item.sizes == item.shape and not any(item.offsets)
        return tile, form, is_whole, 0 in item.sizes and 0 not in item.shape

    def file_names(self) -> list[str]:
        """Return the names of all data files, by their number in the checkpoint."""
        return [data_name(*each) for each in self._files]

    def entries(self) -> list[IndexEntry]:
        """Return the index entry of every saved tensor and value. Add all sidecars first. Raises BadSave."""
        split = self._split_names()
        if unwritten := self._empty.keys() - self._names.keys():
            raise BadSave(f"{min(unwritten)!r} has only empty shards")
        if unwritten := self._held.keys() - self._names.keys() - split:
            fqn = min(unwritten)
            raise BadSave(f"rank {self._held[fqn]} left {fqn!r} to other ranks to write, and none of them has it")
        if why := self.checksums.lost():
            raise BadSave(why)
        tiles = list(self._tiles)
        tilings: dict[tuple[tuple[int, ...], bytes], Tiling] = {}
        entries: list[IndexEntry] = []
        for name in (each for fqn, each in self._names.items() if fqn not in split and not fqn.startswith(ARRAYS)):
            item = name.item
            rows = memoryview(name.rows).cast("q")
            numbers, files, places, lengths = (rows[column::_COLUMNS] for column in range(_COLUMNS))
            cut = item.shape, numbers.tobytes()
            if cut not in tilings:
                written = zip(numbers, files, strict=True)
                tilings[cut] = _tiling(item, [_Part(self._files[file][0], *tiles[tile]) for tile, file in written])
            head = self._names.get(f"{ARRAYS}.{ARRAYS_HEAD}.{item.fqn}")
            if head is not None and head.lowest == name.lowest:  # a value with large arrays; see `state/arrays.py`
                tail = self._names[f"{ARRAYS}.{ARRAYS_TAIL}.{item.fqn}"].item
                files = [self._files.index((head.lowest, tail.file))]
                places = [head.item.data_at]
                lengths = [tail.at + tail.length - head.item.data_at]
            entries.append(IndexEntry(item, tilings[cut], files, places, lengths))
        return entries

    def guide(self, entries: Sequence[IndexEntry]) -> Guide:
        """Return the guide to the sidecars. entries: the result of `entries`."""
        ranks = [rank for rank, _ in self._files]
        witnesses = self.checksums.witnesses()
        names: dict[str, tuple[int, int]] = {}
        tilings: dict[Tiling, int] = {}
        writers: dict[bytes, int] = {}
        for entry in entries:
            fqn = entry.item.fqn
            written = [ranks[file] for file in entry.files]
            # The checksums of a DTensor's chunks are not kept, so a restore must compare all that were written twice.
            if not all(entry.tiling.counts) and not self._names[fqn].is_piece:
                witnesses.update(written)
            first_writers = array(RANK, compress(written, entry.tiling.counts)).tobytes()
            names[fqn] = tilings.setdefault(entry.tiling, len(tilings)), writers.setdefault(first_writers, len(writers))
        first_ranks = {name.lowest for name in self._names.values() if not name.is_piece}
        first_ranks.update(self._held.values(), self._empty.values())
        coordinates = [chain.from_iterable(chain.from_iterable(tiling.tiles)) for tiling in tilings]
        return Guide(
            names=names,
            tilings=[array(COORDINATE, each).tobytes() for each in coordinates],
            writers=list(writers),
            witnesses=sorted(witnesses),
            first_ranks=sorted(first_ranks),
        )

    def _split_names(self) -> set[str]:
        """Return the tensors that some rank has saved as the parts of a subclass.

        torchao quantizes a shard only if its size is suitable, so other ranks may have written plain chunks of the same
        DTensor. Those do not cover it, and are listed only in their own sidecars.
        """
        paths = [name.item.path for name in self._names.values()]
        subclasses = {str(path[-1]) for path in paths if path[:1] == (RECIPE,)}
        return subclasses and subclasses & {".".join(map(str, path[:-1])) for path in paths}


def _unpacked(item: PackedItem) -> Item:
    return as_chunk(item.unpacked())


def _disagree(one: tuple[int, Item], other: tuple[int, Item]) -> str:
    def describe(rank: int, item: Item) -> str:
        if item.offsets is None:
            return f"rank {rank} has a value that is not a tensor"
        return f"rank {rank} has {item.dtype} {list(item.shape)}, chunk {list(item.sizes)} at {list(item.offsets)}"

    both = f"{describe(*one)}, {describe(*other)}"
    return f"{one[1].fqn!r} is not the same on all ranks: {both}; use a different name on each rank"


# ---- checking that the chunks cover the tensor ----------------------------------------------------------------


class _Part(NamedTuple):
    """A chunk of a tensor, and the rank that wrote it."""

    rank: int
    offsets: tuple[int, ...]
    sizes: tuple[int, ...]


def _tiling(item: Item, written: list[_Part]) -> Tiling:
    """Return the tiling that these parts of `item`'s tensor form. Raises BadSave."""
    parts: dict[tuple[int, ...], _Part] = {}
    counts: list[bool] = []
    for part in written:
        twin = parts.setdefault(part.offsets, part)
        if twin.sizes != part.sizes:
            both = [(rank, replace(item, offsets=offsets, sizes=sizes)) for rank, offsets, sizes in (twin, part)]
            raise BadSave(_disagree(*both))
        counts.append(twin is part)
    _check_covered(item.fqn, item.shape, list(parts.values()))
    return Tiling([(part.offsets, part.sizes) for part in parts.values()], counts)


def _check_covered(fqn: str, shape: tuple[int, ...], parts: list[_Part]) -> None:
    """Raises BadSave unless every element of the tensor is in exactly one part."""
    for rank, offsets, sizes in parts:
        if not lies_in(offsets, sizes, shape):
            raise BadSave(
                f"rank {rank} wrote a chunk of {fqn!r} that is outside of it: "
                f"{list(sizes)} at {offsets}, the tensor is {list(shape)}"
            )
    there = sum(math.prod(part.sizes) for part in parts)
    whole = math.prod(shape)
    if there < whole:
        raise BadSave(
            f"the {len(parts)} chunks of {fqn!r} have {there} of its {whole} elements: a part was not written"
        )
    if whole and (pair := _overlap(parts)) is not None:
        both = ", ".join(f"{list(sizes)} at {offsets} of rank {rank}" for rank, offsets, sizes in pair)
        raise BadSave(f"chunks of {fqn!r} overlap: {both}")


def lies_in(offsets: tuple[int, ...], sizes: tuple[int, ...], shape: tuple[int, ...]) -> bool:
    if not len(offsets) == len(sizes) == len(shape):
        return False
    return all(0 <= at <= at + size <= whole for at, size, whole in zip(offsets, sizes, shape, strict=True))


def _overlap(parts: list[_Part]) -> tuple[_Part, _Part] | None:
    """Return two parts that overlap, or None. Parts that a straight cut separates are not compared, so the grids of
    device meshes take about linear time."""
    if len(parts) < 2:
        return None
    for dim in range(len(parts[0].sizes)):
        groups = _cut(parts, dim)
        if len(groups) > 1:
            return next((pair for group in groups if (pair := _overlap(group)) is not None), None)
    for number, one in enumerate(parts):
        for other in parts[:number]:
            if _meet(one, other):
                return other, one
    return None


def _cut(parts: list[_Part], dim: int) -> list[list[_Part]]:
    groups: list[list[_Part]] = []
    reached = -1
    for part in sorted(parts, key=lambda each: each.offsets[dim]):
        start = part.offsets[dim]
        if not groups or start >= reached:
            groups.append([])
        groups[-1].append(part)
        reached = max(reached, start + part.sizes[dim])
    return groups


def _meet(one: _Part, other: _Part) -> bool:
    sides = zip(one.offsets, one.sizes, other.offsets, other.sizes, strict=True)
    return all(a < b + of_b and b < a + of_a for a, of_a, b, of_b in sides)
