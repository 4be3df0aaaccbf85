"""Writes the files that the other ranks of large_world.py would have in `save`, after the model of rank 0's.

Each rank has as many pieces of tensors as rank 0, and data-parallel ranks together cover a tensor. The data files and
the side files are hard links to those of rank 0.
"""

import os
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

from msgspec.structs import replace

from perdure.checkpoint_io.format.names import data_name, sidecar_name
from perdure.checkpoint_io.format.pieces import PiecePlace, is_sharded_object, parse_piece, piece_name
from perdure.checkpoint_io.format.shards import read_sidecar
from perdure.checkpoint_io.format.sidecar import Item, Sidecar, digest_of, encode_sidecar

MODEL_PARALLEL = 32


def link_side_files(save: Path, world_size: int) -> None:
    for own in list(save.glob(".perdure-*/**/*-rank0.json")):
        for rank in range(1, world_size):
            path = own.with_name(own.name.replace("-rank0.", f"-rank{rank}."))
            if not path.exists():
                os.link(own, path)


def write_shards(directory: Path) -> dict[int, bytes]:
    """Add the shards of all other ranks to that of rank 0, and return the digests of their sidecars."""
    own = read_sidecar(directory, 0).sidecar
    digests: dict[int, bytes] = {}
    for rank in range(1, own.world_size):
        items = list(_items_of(rank, own))
        if rank == 1:
            items += _rest_of_tensors(own)
        for number in range(len(own.files)):
            os.link(directory / data_name(0, number), directory / data_name(rank, number))
        data = encode_sidecar(replace(own, rank=rank, items=tuple(items)))
        (directory / sidecar_name(rank)).write_bytes(data)
        digests[rank] = digest_of(data)
    return digests


def _items_of(rank: int, own: Sidecar) -> Iterator[Item]:
    data_parallel = own.world_size // MODEL_PARALLEL
    group, index = divmod(rank - 1, data_parallel)
    members = min(data_parallel, own.world_size - 1 - group * data_parallel)
    for number, item in enumerate(own.items):
        if piece := parse_piece(item.fqn):
            key, (_, sizes, _) = piece
            place = PiecePlace((index * sizes[0], *(0 for _ in sizes[1:])), sizes, (members * sizes[0], *sizes[1:]))
            yield replace(item, fqn=piece_name(f"{key}.{group}.{number}", place))
        elif is_sharded_object(item.fqn):
            yield replace(item, fqn=f"{item.fqn}.{rank}")
        else:
            yield item


def _rest_of_tensors(own: Sidecar) -> Iterator[Item]:
    """Yield the pieces that complete the tensors of which rank 0 has a part."""
    pieces = defaultdict[str, list[tuple[Item, PiecePlace]]](list)
    for item in own.items:
        if piece := parse_piece(item.fqn):
            pieces[piece[0]].append((item, piece[1]))
    for key, found in pieces.items():
        item, (_, _, shape) = found[0]
        rest = [PiecePlace((0,) * len(shape), shape, shape)]
        for _, place in found:
            rest = [part for block in rest for part in _without(block, place)]
        for block in rest:
            yield replace(item, fqn=piece_name(key, block), shape=block.sizes, sizes=block.sizes)


def _without(block: PiecePlace, hole: PiecePlace) -> Iterator[PiecePlace]:
    """Yield blocks that cover what `block` has outside of `hole`."""
    spans = [(offset, offset + size) for offset, size in zip(block.offsets, block.sizes, strict=True)]
    for axis, (start, end) in enumerate(spans):
        low = min(max(hole.offsets[axis], start), end)
        high = max(min(hole.offsets[axis] + hole.sizes[axis], end), low)
        for outside in ((start, low), (high, end)):
            part = [*spans[:axis], outside, *spans[axis + 1 :]]
            sizes = tuple(last - first for first, last in part)
            if all(sizes):
                yield PiecePlace(tuple(first for first, _ in part), sizes, block.shape)
        spans[axis] = low, high
