"""Finds the chunk of a DTensor that this process holds, and the other ranks that hold the same chunk.

Importing this module loads torch's DTensor, which takes a second, so import it only when a state has one (`dtensors`).
"""

import functools
import itertools
import weakref
from contextlib import suppress
from dataclasses import replace
from typing import cast

import torch.distributed
from torch import Tensor
from torch.distributed.tensor import DTensor, Placement

# DCP places chunks with this function, which has no public name.
from torch.distributed.tensor._utils import (
    _compute_local_shape_and_global_offset,  # pyright: ignore[reportPrivateUsage]
)

from .kinds import UnsavableState
from .ownership import Chunk

CHUNKS_REMEMBERED = 4096

_chunks: dict[int, dict[object, Chunk | None]] = {}
"""The known chunks, by the `id` of their mesh. Finding one searches all ranks, and a model has few distinct shapes."""


def chunk_to_save(fqn: str, tensor: DTensor, rank: int, group: tuple[int, ...]) -> Chunk | None:
    """Return the chunk that this process would write, or None if it has none.

    group: the global ranks that save, ordered by group rank; empty if all ranks save.
    """
    if group:
        _refuse_parts_elsewhere(fqn, tensor, group)
    chunk = chunk_of(fqn, tensor, group[rank] if group else rank)
    if chunk is None:
        return None
    if group:  # a mesh uses global ranks, and may include ranks that do not save
        chunk = replace(chunk, ranks=tuple(group.index(each) for each in chunk.ranks if each in group))
    local = tuple(tensor.to_local().shape)
    if tensor.numel() and local != chunk.sizes:
        raise UnsavableState(
            f"{fqn!r} of shape {tuple(tensor.shape)} should have a local shard of {chunk.sizes} here, by its"
            f" placements {tensor.placements}, but has {local}; give from_local its shape and stride"
        )
    return chunk


def _refuse_parts_elsewhere(fqn: str, tensor: DTensor, group: tuple[int, ...]) -> None:
    everyone = cast("list[int]", tensor.device_mesh.mesh.flatten().tolist())  # pyright: ignore[reportUnknownMemberType]
    outside = sorted(set(everyone).difference(group))
    if outside and not all(each.is_replicate() for each in tensor.placements):
        raise UnsavableState(
            f"{fqn!r} is sharded over ranks that do not save (rank {outside[0]} is one): the checkpoint would lack"
            " their parts. Let every rank of its mesh save, or save tensor.full_tensor()"
        )


def chunk_of(fqn: str, tensor: DTensor, rank: int | None = None) -> Chunk | None:
    """Return the chunk of a DTensor that this process holds, or None if its shard is empty or it is not in the mesh.

    rank: this process's global rank, by default from torch.distributed. The mesh's own coordinate is not used: meshes
        with the same ranks are equal, so torch's caches may return one from a round in which this process had another
        rank.

    A tensor without elements is one chunk that all ranks of its mesh hold, so that one of them writes it.
    """
    if rank is None:
        rank = torch.distributed.get_rank()
    known = _chunks_on(tensor.device_mesh)
    key = (rank, tuple(tensor.shape), tensor.placements, tuple(map(type, tensor.placements)))
    with suppress(KeyError):
        return known[key]
    chunk = _find_chunk(fqn, tensor, rank)
    if len(known) < CHUNKS_REMEMBERED:
        known[key] = chunk
    return chunk


def _chunks_on(mesh: object) -> dict[object, Chunk | None]:
    if id(mesh) not in _chunks:
        weakref.finalize(mesh, _chunks.pop, id(mesh), None)
    return _chunks.setdefault(id(mesh), {})


def _find_chunk(fqn: str, tensor: DTensor, rank: int) -> Chunk | None:
    mesh = tensor.device_mesh
    placements = tensor.placements
    for placement in placements:
        if placement.is_partial():
            raise UnsavableState(
                f"{fqn!r} has the placement {placement}: its values are unreduced partial results. Redistribute it to "
                "Replicate or Shard before it is saved"
            )
    shape = tuple(tensor.shape)
    everyone = mesh.mesh
    places = cast("list[list[int]]", (everyone == rank).nonzero().tolist())  # pyright: ignore[reportUnknownMemberType]
    if not places:
        return None
    coordinate = places[0]
    if not tensor.numel():
        return Chunk((0,) * len(shape), shape, _in_order(everyone))
    _refuse_scattered(fqn, shape, tuple(everyone.shape), placements)
    sizes, offsets = _compute_local_shape_and_global_offset(shape, everyone.shape, coordinate, placements)
    if 0 in sizes:
        return None
    place = tuple(slice(None) if each.is_replicate() else at for at, each in zip(coordinate, placements, strict=True))
    return Chunk(tuple(offsets), tuple(sizes), _in_order(everyone[place]))


def _in_order(ranks: Tensor) -> tuple[int, ...]:
    return tuple(sorted(cast("list[int]", ranks.flatten().tolist())))  # pyright: ignore[reportUnknownMemberType]


def _refuse_scattered(
    fqn: str, shape: tuple[int, ...], mesh_shape: tuple[int, ...], placements: tuple[Placement, ...]
) -> None:
    """Refuse a strided shard unless its rows form one contiguous block, because a chunk cannot express more."""
    for dim in {cast("int", getattr(each, "dim", -1)) for each in placements if hasattr(each, "split_factor")}:
        on_dim = [number for number, each in enumerate(placements) if getattr(each, "dim", None) == dim]
        sizes = tuple(mesh_shape[number] for number in on_dim)
        if not _in_blocks(shape[dim], sizes, tuple(_on_one_dimension(placements[number]) for number in on_dim)):
            raise UnsavableState(
                f"{fqn!r} of shape {shape} is placed as {placements}: a rank's rows are not one block of the tensor."
                " Redistribute it to Shard before it is saved"
            )


def _on_one_dimension(placement: Placement) -> Placement:
    factor = getattr(placement, "split_factor", None)
    return type(placement)(0) if factor is None else type(placement)(0, split_factor=factor)  # pyright: ignore[reportCallIssue]


@functools.lru_cache(maxsize=4096)
def _in_blocks(length: int, mesh_shape: tuple[int, ...], placements: tuple[Placement, ...]) -> bool:
    """Whether the shards of one dimension, taken as contiguous blocks, cover it exactly once."""
    blocks: list[tuple[int, int]] = []
    for coordinate in itertools.product(*map(range, mesh_shape)):
        sizes, offsets = _compute_local_shape_and_global_offset((length,), mesh_shape, list(coordinate), placements)
        if sizes[0]:
            blocks.append((offsets[0], offsets[0] + sizes[0]))
    blocks.sort()
    ends = [0, *(end for _, end in blocks)]
    return all(begin == end for (begin, _), end in zip(blocks, ends, strict=False)) and ends[-1] == length
