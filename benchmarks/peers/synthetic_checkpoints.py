"""Writes the shards of any number of ranks from one process, and commits them with perdure's own code.

The tensors lack the archives that only torch's reader needs. Each element is the index of its row.
"""

import io
import math
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
import xxhash

from perdure.checkpoint_io.directory.catalog import committed_directory, saving_directory
from perdure.checkpoint_io.directory.commit import commit
from perdure.checkpoint_io.format.names import data_name, sidecar_name
from perdure.checkpoint_io.format.pieces import PIECES, PiecePlace, piece_name
from perdure.checkpoint_io.format.sidecar import (
    CHUNK,
    VERSION,
    DataFile,
    Item,
    Sidecar,
    checkpoint_digest,
    digest_of,
    encode_sidecar,
)
from perdure.checkpoint_io.format.structure import MappingNode, Sharding, TensorNode, ValueNode, encode_structure
from perdure.protocol.checkpoints import CommitOrder, SaveId

SAVE = SaveId(1, 1, 0)
EXPERTS = 192
EXPERT_SHAPE = (4, 4)

Shapes = dict[str, tuple[int, int]]


class Shard(NamedTuple):
    """One rank's items, the contents of its files, and the tensors of which it has no rows."""

    items: list[Item]
    files: list[bytes]
    held: tuple[str, ...] = ()


def rows_of(shape: tuple[int, int], rank: int, world_size: int) -> range:
    """Return a rank's rows under `Shard(0)`."""
    each = math.ceil(shape[0] / world_size)
    return range(shape[0])[rank * each : (rank + 1) * each]


def elements(rows: range, width: int) -> np.ndarray:
    return np.arange(rows.start, rows.stop, dtype=np.float32).repeat(width).reshape(len(rows), width)


def fully_sharded(root: Path, shapes: Shapes, world_size: int) -> Path:
    """Commit the entry `model` as FSDP2 shards it, and the value `position`, which differs between the ranks."""
    positions = [_pickled(number) for number in range(2)]
    nodes = {name: TensorNode("float32", shape, sharding=Sharding(placements=(0,))) for name, shape in shapes.items()}
    structure = encode_structure(MappingNode({"model": MappingNode(nodes, {}), "position": ValueNode()}, {}))

    def shard_of(rank: int) -> Shard:
        rows = {shape: rows_of(shape, rank, world_size) for shape in set(shapes.values())}
        contents = {shape: elements(own, shape[1]).tobytes() for shape, own in rows.items()}
        items: list[Item] = []
        held: list[str] = []
        data = bytearray()
        for name, shape in shapes.items():
            if not rows[shape]:
                held.append(f"model.{name}")
                continue
            box = (rows[shape].start, 0), (len(rows[shape]), shape[1])
            span = len(data), len(contents[shape])
            items.append(Item(f"model.{name}", ("model", name), shape, *box, "float32", None, 0, *span, *span))
            data += contents[shape]
        position = positions[rank % 2]
        span = 0, len(position)
        items.append(Item("position", ("position",), (), None, (), "", None, 1, *span, *span, digest_of(position)))
        return Shard(items, [bytes(data), position], tuple(held))

    return _commit(root, world_size, shard_of, structure)


def expert_pieces(layers: int, rank: int, world_size: int) -> dict[str, torch.Tensor]:
    """Return a rank's pieces of one tensor in which Megatron has stacked the experts of all layers."""
    pieces: dict[str, torch.Tensor] = {}
    for layer in range(layers):
        for expert in rows_of((EXPERTS, 1), rank, world_size):
            place = PiecePlace((layer, expert, 0, 0), (1, 1, *EXPERT_SHAPE), (layers, EXPERTS, *EXPERT_SHAPE))
            pieces[piece_name("experts.weight", place)] = torch.full(place.sizes, float(layer * EXPERTS + expert))
    return pieces


def stacked_experts(root: Path, layers: int, world_size: int) -> Path:
    """Commit the `expert_pieces` of all ranks."""

    def shard_of(rank: int) -> Shard:
        items: list[Item] = []
        data = bytearray()
        for name, tensor in expert_pieces(layers, rank, world_size).items():
            content = tensor.numpy().tobytes()
            shape = tuple(tensor.shape)
            box = (0,) * len(shape), shape
            span = len(data), len(content)
            items.append(Item(name, (PIECES, name), shape, *box, "float32", 0, 0, *span, *span, digest_of(content)))
            data += content
        return Shard(items, [bytes(data)])

    return _commit(root, world_size, shard_of, structure=b"")


def _commit(root: Path, world_size: int, shard_of: Callable[[int], Shard], structure: bytes) -> Path:
    directory = saving_directory(root, SAVE)
    directory.mkdir(parents=True)
    digests: list[bytes] = []
    for rank in range(world_size):
        items, contents, held = shard_of(rank)
        for number, content in enumerate(contents):
            (directory / data_name(rank, number)).write_bytes(content)
        files = tuple(map(_described, contents))
        sidecar = Sidecar(VERSION, SAVE, rank, world_size, tuple(items), files, held=held, structure=structure)
        data = encode_sidecar(sidecar)
        (directory / sidecar_name(rank)).write_bytes(data)
        digests.append(digest_of(data))
    commit(root, CommitOrder(SAVE, world_size, checkpoint_digest(digests)), created=0.0)
    return committed_directory(root, SAVE)


def _described(content: bytes) -> DataFile:
    chunks = (memoryview(content)[at : at + CHUNK] for at in range(0, len(content), CHUNK))
    return DataFile(len(content), tuple(map(xxhash.xxh3_64_intdigest, chunks)))


def _pickled(value: object) -> bytes:
    file = io.BytesIO()
    torch.save(value, file)
    return file.getvalue()
