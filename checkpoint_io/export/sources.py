"""Reads blocks of whole tensors from a checkpoint, however its ranks had divided them.

A *unit* is what ranks may have saved in several versions: a plain tensor, or one chunk of a sharded tensor. All
versions of a unit must have the same checksum, because nothing shows how different ones would combine. The exception is
the statistics of BatchNorm, of which DistributedDataParallel itself uses those of rank 0. And the versions of a
parameter that ZeRO-3 has partitioned are its consecutive parts, of which the last are padded.
"""

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import closing
from typing import Any, NamedTuple, Protocol, cast

import torch
from msgspec import Struct
from msgspec.structs import replace
from torch.distributed.checkpoint import planner

from ...protocol.checkpoints import Resume
from ...protocol.host.notes import described
from ..api.foreign_sharded import TorchReads
from ..api.torch_reader import torch_reader
from ..format.names import named
from ..format.pieces import as_chunk, parse_piece
from ..format.sidecar import Item, Sidecar, digest_of
from ..restore.locate import BadShard, ShardLocations, Shards, dtype_of
from ..restore.plan import ChunkRead, RequiredTensor
from ..restore.shard_reader import ChunkId, ShardReader
from ..state.boxes import Box, intersection
from ..state.memory import view_of
from ..state.values import NotData, NoValue, as_data
from ..storage.location import Location
from .selection import Contents, ExportError

_STATISTICS = ("running_mean", "running_var", "num_batches_tracked")


_WrittenItem = tuple[int, Item]
"""A rank, and an item in its shard."""


class SavedTensor(NamedTuple):
    """A whole tensor in a checkpoint."""

    name: str
    shape: tuple[int, ...]
    dtype: torch.dtype


class Source(Protocol):
    """A checkpoint that is being exported. The methods raise ExportError."""

    world_size: int

    def contents(self) -> Contents: ...

    def text(self, name: str) -> str:
        """Return a value that is a string."""
        ...

    def prepare(self, names: Collection[str], partitioned: Mapping[str, int]) -> dict[str, SavedTensor]:
        """Find the data of these tensors, and describe them.

        partitioned: the number of elements of each tensor whose ranks hold flat partitions. It is read as a vector.
        """
        ...

    def fill(self, blocks: Sequence[RequiredTensor]) -> None:
        """Read at most one block of each prepared tensor, in its saved dtype."""
        ...


class _Unit(Struct):
    """items: the written versions, by rank. digests: the checksum of each rank's version, empty if it has none."""

    items: dict[int, Item] = {}
    digests: dict[int, bytes] = {}

    def written_for(self, rank: int) -> _WrittenItem | None:
        """Return the rank that has written this rank's version, and its item."""
        digest = self.digests[rank]
        writers = (each for each in (rank, *self.items) if each in self.items and self.digests[each] in (digest, b""))
        return next(((each, self.items[each]) for each in writers), None)


class VerifiedSource:
    """A checkpoint that perdure wrote. rank: the rank whose version of a differing unit is read."""

    def __init__(self, directory: Location, resume: Resume, rank: int | None) -> None:
        if rank is not None and not 0 <= rank < resume.world_size:
            raise ExportError(f"--rank {rank}: the checkpoint was saved by ranks 0 to {resume.world_size - 1}")
        self.world_size = resume.world_size
        self._resume = resume
        self._where = ShardLocations(named=directory)
        self._rank = rank
        self._shards = Shards(resume, self._where)
        self._values: dict[str, _WrittenItem] = {}
        self._chunks: dict[str, list[_WrittenItem]] = {}
        self._verified: set[ChunkId] = set()
        """Each batch needs a sliver of every shard, so only the first one that touches a chunk reads all of it."""

    def _sidecars(self) -> Iterator[Sidecar]:
        """Yield all sidecars without keeping them, because those of a large world may not fit in memory."""
        shards = self._shards = Shards(self._resume, self._where)
        yield from shards.locate(range(self.world_size))
        shards.refuse_uncommitted()
        if lost := shards.lost():
            raise ExportError(f"the checkpoint is damaged: {'; '.join(lost[:3])}")

    def contents(self) -> Contents:
        found = Contents({}, {}, set())
        own = set[str]()
        for sidecar in self._sidecars():
            for saved in sidecar.items:
                item = as_chunk(saved)
                (found.values if item.offsets is None else found.tensors).setdefault(item.fqn, item.path)
                if item.offsets is None:
                    self._values.setdefault(item.fqn, (sidecar.rank, item))
                elif item is not saved:
                    found.pieces.add(item.fqn)
            if sidecar.rank == self._rank:
                own = {*map(_whole_name, sidecar.held), *(_whole_name(each.fqn) for each in sidecar.items)}
        if self._rank is None:
            return found
        return found._replace(tensors={name: path for name, path in found.tensors.items() if name in own})

    def text(self, name: str) -> str:
        rank, item = self._values[name]
        try:
            with closing(ShardReader()) as reader:
                return str(as_data(reader.read_values(self._shards.present[rank], [item])[name]))
        except (BadShard, NotData, NoValue) as error:
            raise ExportError(f"{name!r} cannot be read from the checkpoint: {error}") from error

    def prepare(self, names: Collection[str], partitioned: Mapping[str, int]) -> dict[str, SavedTensor]:
        differing: set[str] = set()
        for (name, _), unit in self._units(names).items():
            if name in partitioned:
                self._chunks[name] = self._partitions(name, unit, partitioned[name])
                continue
            whole = _whole_name(name)
            is_asked = self._rank in unit.digests
            found = unit.written_for(cast("int", self._rank) if is_asked else min(unit.digests))
            if not (is_asked or whole.endswith(_STATISTICS) or self._agrees(unit)):
                differing.add(whole)
            elif found is not None:
                self._chunks.setdefault(whole, []).append((found[0], as_chunk(found[1])))
        forms = {name: {(item.shape, item.dtype) for _, item in chunks} for name, chunks in self._chunks.items()}
        if differing := differing | {name for name in forms if len(forms[name]) > 1}:
            raise ExportError(
                f"{named(sorted(differing))}: the {self.world_size} ranks saved different data under the same name, "
                "and the checkpoint does not show how it combines. Save sharded weights as DTensors, or export one "
                "rank's tensors with --rank N"
            )
        if lost := [name for name in names if name not in forms]:
            raise ExportError(f"{named(lost)}: the checkpoint lacks the data")
        return {name: SavedTensor(name, shape, dtype_of(dtype)) for name in names for shape, dtype in forms[name]}

    def _partitions(self, name: str, unit: _Unit, elements: int) -> list[_WrittenItem]:
        size = -(-elements // self.world_size)
        chunks = list[_WrittenItem]()
        for rank in range(self.world_size):
            found = unit.written_for(rank) if rank in unit.digests else None
            if found is None or found[1].sizes != (size,):
                raise ExportError(
                    f"{name!r} is not partitioned among all {self.world_size} ranks, as with tensor or expert "
                    "parallelism; save the model with the engine's save_16bit_model instead"
                )
            chunks.append((found[0], replace(found[1], shape=(elements,), offsets=(rank * size,))))
        return chunks

    def _units(self, names: Collection[str]) -> dict[tuple[str, object], _Unit]:
        units: dict[tuple[str, object], _Unit] = {}
        for sidecar in self._sidecars():
            for name, digest in sidecar.checks.items():
                if _whole_name(name) in names:
                    units.setdefault((name, None), _Unit()).digests[sidecar.rank] = digest
            # The items after the share are copies of chunks that other ranks have written.
            for item in sidecar.items[: len(sidecar.items) - sidecar.extra]:
                if _whole_name(item.fqn) in names and item.offsets is not None:
                    place = None if item.is_per_rank else (item.offsets, item.sizes)
                    unit = units.setdefault((item.fqn, place), _Unit())
                    unit.items[sidecar.rank] = item
                    unit.digests[sidecar.rank] = item.digest or sidecar.checks.get(item.fqn, b"")
        return units

    def _agrees(self, unit: _Unit) -> bool:
        if len(unit.items) > 1 and not all(unit.digests.values()):  # format 1 has no checksums of small tensors
            return len({self._digest_of(rank, item) for rank, item in unit.items.items()}) == 1
        return len(set(unit.digests.values()) - {b""}) <= 1

    def _digest_of(self, rank: int, item: Item) -> object:
        box = Box(item.offsets or (), item.sizes)
        data = torch.empty(item.sizes, dtype=dtype_of(item.dtype))
        if box.volume:
            self._read({rank: [ChunkRead(RequiredTensor(item.fqn, data, item.shape, box), item, [box])]})
        return item.sizes, item.dtype, box.volume and digest_of(view_of(data))

    def fill(self, blocks: Sequence[RequiredTensor]) -> None:
        # Equal partitions may be saved once, and one pass cannot read the same bytes twice.
        passes = dict[int, dict[int, list[ChunkRead]]]()
        uses = Counter[tuple[int, int, int]]()
        for block in blocks:
            for rank, read in self._reads_of(block):
                uses[place := (rank, read.item.file, read.item.at)] += 1
                passes.setdefault(uses[place], {}).setdefault(rank, []).append(read)
        for reads in passes.values():
            self._read(reads)

    def _reads_of(self, block: RequiredTensor) -> list[tuple[int, ChunkRead]]:
        reads = [
            (rank, ChunkRead(block, item, [part]))
            for rank, item in self._chunks[block.fqn]
            if (part := intersection(block.box, Box(item.offsets or (), item.sizes))) is not None
        ]
        parts = {read.parts[0] for _, read in reads}
        if len(parts) != len(reads) or sum(part.volume for part in parts) != block.box.volume:
            raise ExportError(f"the saved chunks of {block.fqn!r} do not cover it exactly once")
        return reads

    def _read(self, reads: dict[int, list[ChunkRead]]) -> None:
        try:
            with closing(ShardReader(verified=self._verified)) as reader:
                for rank, chunks in reads.items():
                    reader.read_chunks(self._shards.present[rank], chunks)
        except BadShard as error:
            raise ExportError(f"the checkpoint cannot be read: {error}") from error


def _whole_name(name: str) -> str:
    return piece[0] if (piece := parse_piece(name)) else name


class TorchSource:
    """A checkpoint that `torch.distributed.checkpoint` wrote. Opening it runs code chosen by its writer."""

    def __init__(self, directory: Location) -> None:
        self._reader: Any = torch_reader(directory)
        try:
            self._metadata: Any = self._reader.read_metadata()
        except Exception as error:
            raise ExportError(f"the index of {directory} cannot be read: {described(error)}") from error
        self._reader.set_up_storage_reader(self._metadata, is_coordinator=True)
        self._saved: dict[str, Any] = self._metadata.state_dict_metadata
        self.world_size = len({each.relative_path for each in self._metadata.storage_data.values()})

    def contents(self) -> Contents:
        found = Contents({}, {}, set())
        paths = cast("dict[str, Any]", self._metadata.planner_data or {})
        for name, saved in self._saved.items():
            (found.tensors if hasattr(saved, "size") else found.values)[name] = tuple(paths.get(name, (name,)))
        return found

    def text(self, name: str) -> str:
        raise ExportError(f"{name!r} is an entry of perdure, but torch has written this checkpoint")

    def prepare(self, names: Collection[str], partitioned: Mapping[str, int]) -> dict[str, SavedTensor]:
        saved = self._saved
        return {name: SavedTensor(name, tuple(saved[name].size), saved[name].properties.dtype) for name in names}

    def fill(self, blocks: Sequence[RequiredTensor]) -> None:
        reads = TorchReads(self._saved)
        for block in blocks:
            if problem := reads.add_piece(block.fqn, block, padded=False):
                raise ExportError(problem)
        try:
            self._reader.read_data(planner.LoadPlan(reads.items), reads).wait()
        except Exception as error:
            raise ExportError(f"the checkpoint cannot be read: {described(error)}") from error
