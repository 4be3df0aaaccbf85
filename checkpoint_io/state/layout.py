"""The layout of a rank's staging buffer: which tensors the rank copies, and where each one lies.

A layout is built for the first save of a state and again when the state's signature changes. A save then only copies.

- The rank's share comes first: every plain tensor, and the DTensor chunks that are assigned to this rank. The writer
  leaves out large plain tensors that another rank writes with the same checksum (`writer/shard_contents.py`).
- Plain tensors that another rank of the node stages are omitted (`saving/sharing.py`).
- Tied tensors share one position. The writer gives each a place of its own in the file.
- With `atomic`, the DTensor chunks that are assigned to other replicas follow. Only the local tier stores those.
- Each item starts at a multiple of 4 KiB and is a complete `torch.save` archive (see `framing`). Gaps are zero.
- Python values go into a second file, because their size changes from checkpoint to checkpoint.
"""

from collections.abc import Hashable, Iterator, Set
from dataclasses import dataclass, replace
from functools import cached_property

import msgspec
import torch
from torch import Tensor

from ..format.sidecar import SMALL_BYTES, Item
from ..format.structure import ARRAYS, encode_structure
from .describe import describe
from .dtensors import is_dtensor
from .flatten import Flat
from .framing import Frame, frame
from .ownership import Chunk, writers_of

PAGE = 4096


@dataclass(frozen=True)
class Layout:
    """Where the tensors of a state lie in the staging buffer.

    is_atomic: it also has the DTensor chunks that other replicas write.
    share, share_bytes: the number of leading `items` that are this rank's share, and their size in the buffer.
    held, writers: the DTensors that other ranks write; see `Sidecar`.
    frames: the archive around the data of each item, by name.
    signature: the signature of the states that this layout serves.
    hashed: indices of the items that get a checksum of their own, because another rank may save the same name.
    shareable: indices of the hashed items that are written once if several ranks have the same checksum.
    structure: the encoded nesting of the state; see `format/structure.py`.
    is_divided: other ranks of the node stage some of the plain tensors.
    """

    is_atomic: bool
    items: tuple[Item, ...]
    share: int
    share_bytes: int
    buffer_bytes: int
    held: tuple[str, ...]
    writers: tuple[int, ...]
    frames: dict[str, Frame]
    signature: Hashable
    hashed: tuple[int, ...]
    shareable: tuple[int, ...]
    structure: bytes
    is_divided: bool = False

    def without(self, names: Set[str]) -> "Layout":
        """Return this layout without the shareable items called `names`."""
        if not names:
            return self
        numbers: dict[int, int] = {}
        items: list[Item] = []
        moved: dict[int, int] = {}
        end = share_bytes = 0
        for number, item in enumerate(self.items):
            if item.fqn in names:
                continue
            if item.at not in moved:
                moved[item.at] = end
                end = end - (-item.length // PAGE) * PAGE
            removed = item.at - moved[item.at]
            share_bytes = end if number < self.share else share_bytes
            numbers[number] = len(items)
            items.append(msgspec.structs.replace(item, at=item.at - removed, data_at=item.data_at - removed))
        return replace(
            self,
            items=tuple(items),
            share=self.share - (len(self.items) - len(items)),
            share_bytes=share_bytes,
            buffer_bytes=end,
            hashed=tuple(numbers[number] for number in self.hashed if number in numbers),
            shareable=tuple(numbers[number] for number in self.shareable if number in numbers),
            is_divided=True,
        )

    @cached_property
    def staged(self) -> tuple[Item, ...]:
        """The items that have data to copy into the staging buffer: one of each set of tied tensors."""
        return tuple({item.at: item for item in self.items if item.nbytes}.values())

    def constant_parts(self) -> Iterator[tuple[int, bytes]]:
        """Yield the offset and the bytes of all that is no tensor data: each item's frame, and the zeros after it."""
        for item in self.items:
            framed = self.frames[item.fqn]
            yield item.at, framed.head
            yield item.data_at + item.nbytes, framed.tail + bytes(-item.length % PAGE)

    def sources(self, flat: Flat) -> list[Tensor]:
        """Return the tensors of the `staged` items."""
        tensors = {**flat.tensors, **flat.local}
        return [tensors[item.fqn] for item in self.staged]


class _Placement:
    """Places tensors one after the other in the layout of a staging buffer."""

    def __init__(self, flat: Flat) -> None:
        self._flat = flat
        self.items: list[Item] = []
        self.frames: dict[str, Frame] = {}
        self.end = 0
        self._positions: dict[str, int] = {}

    def add(self, fqn: str, chunk: Chunk) -> None:
        tensor = self._flat.tensors[fqn]
        framed = frame(tensor.dtype, chunk.sizes)
        at = self._positions.setdefault(self._flat.ties.get(fqn, fqn) if framed.nbytes else fqn, self.end)
        self.frames[fqn] = framed
        self.items.append(
            Item(
                fqn=fqn,
                path=self._flat.paths[fqn],
                shape=tuple(tensor.shape),
                offsets=chunk.offsets,
                sizes=chunk.sizes,
                dtype=str(tensor.dtype).removeprefix("torch."),
                # The index numbers a tensor's chunks over all ranks. A plain tensor is one chunk; for a DTensor the
                # number is known only at commit time.
                index=None if fqn in self._flat.local else 0,
                file=0,
                at=at,
                length=framed.length,
                data_at=at + len(framed.head),
                nbytes=framed.nbytes,
            )
        )
        self.end = max(self.end, -(-(at + framed.length) // PAGE) * PAGE)


def _chunks_of(flat: Flat, rank: int, group: tuple[int, ...] = ()) -> dict[str, Chunk]:
    """Return this rank's chunk of each tensor that it holds a part of. A plain tensor is one whole chunk."""
    chunks: dict[str, Chunk] = {}
    for fqn, tensor in flat.tensors.items():
        if is_dtensor(tensor):
            from .dtensor_chunks import chunk_to_save

            chunk = chunk_to_save(fqn, tensor, rank, group)
            if chunk is not None:
                chunks[fqn] = chunk
        else:
            shape = tuple(tensor.shape)
            chunks[fqn] = Chunk((0,) * len(shape), shape, (rank,))
    return chunks


def _dtensor_writers(flat: Flat, chunks: dict[str, Chunk]) -> dict[str, int]:
    """Return the rank that writes each DTensor chunk of this rank."""
    # The size includes the archive around the data, which dominates for small tensors.
    return writers_of(
        {
            fqn: (chunk.ranks, frame(flat.tensors[fqn].dtype, chunk.sizes).length)
            for fqn, chunk in chunks.items()
            if fqn in flat.local
        }
    )


def _may_differ(tensor: Tensor, world_size: int) -> bool:
    """Whether another rank can save other data under the same name. Only a mesh of all ranks rules that out."""
    return world_size > 1 and not (is_dtensor(tensor) and tensor.device_mesh.size() >= world_size)


def is_shareable(flat: Flat, name: str) -> bool:
    """Whether a tensor is written once if ranks have the same bytes. DTensors are divided by their mesh instead."""
    return name not in flat.local and flat.tensors[name].nbytes > SMALL_BYTES and not name.startswith(ARRAYS)


def _refuse_names(flat: Flat) -> None:
    for fqn in flat.paths:
        try:
            fqn.encode()
        except UnicodeEncodeError as error:
            raise ValueError(f"the name {fqn!r} cannot be encoded as UTF-8: rename the key") from error


def build_layout(flat: Flat, rank: int, world_size: int, *, atomic: bool, group: tuple[int, ...] = ()) -> Layout:
    """Build the layout of one rank's staging buffer for a flattened state. No other rank is involved.

    atomic: also stage the DTensor chunks that other replicas write.
    group: see `RoundContext`.

    Raises TypeError or ValueError for a tensor that cannot be saved.
    """
    _refuse_names(flat)
    with torch.no_grad():
        chunks = _chunks_of(flat, rank, group)
    writers = _dtensor_writers(flat, chunks)
    placement = _Placement(flat)
    for fqn, chunk in chunks.items():
        if writers.get(fqn, rank) == rank:
            placement.add(fqn, chunk)
    share = len(placement.items)
    share_bytes = placement.end
    held = tuple(fqn for fqn in flat.local if writers.get(fqn) != rank)
    for fqn in held if atomic else ():
        if fqn in chunks:
            placement.add(fqn, chunks[fqn])
    items = placement.items
    hashed = tuple(n for n in range(share) if _may_differ(flat.tensors[items[n].fqn], world_size))
    return Layout(
        is_atomic=atomic,
        items=tuple(items),
        share=share,
        share_bytes=share_bytes,
        buffer_bytes=placement.end,
        held=held,
        writers=tuple(writers.get(fqn, -1) for fqn in held),
        frames=placement.frames,
        signature=flat.signature,
        hashed=hashed,
        shareable=tuple(n for n in hashed if is_shareable(flat, items[n].fqn)),
        structure=encode_structure(describe(flat)),
    )
