"""How a checkpoint stores Megatron's sharded state dicts.

A *piece* is one `ShardedTensor` of Megatron: a block of a larger tensor, at a known offset. It is saved as a plain
tensor whose name also gives the larger tensor's key, the piece's offsets and sizes, and the whole shape:

    __pieces__.decoder.layers.mlp.linear_fc1.weight.1,256,0/1,256,128/2,1024,128

Pieces thus need no format of their own. Equal replicas are written once, and each rank gets its own bytes back. Only
two readers treat a piece as a chunk of the larger tensor: the commit, which lists it so in DCP's `.metadata`, and a
restore into another parallel layout.

A `ShardedObject` is a value under Megatron's name for it. Rank 0 also saves all entries that are not sharded as the one
value `COMMON`, which the commit copies into the file that Megatron expects.
"""

import re
from functools import lru_cache
from typing import NamedTuple

from msgspec.structs import replace

from .sidecar import Item

PIECES = "__pieces__"
"""The top-level entry that holds a rank's pieces, by key and then by place."""
CONTAINERS = "__sharded_containers__"
"""A top-level entry of nested empty dicts, which records the containers of the state that held sharded entries."""
COMMON = "common.pt"
"""The name of both the value and the file."""
COMMON_ENTRY = "common_state/shard_"
"""The start of the name in `.metadata` that takes the place of the file `COMMON` in newer versions of Megatron."""

_PREFIX = f"{PIECES}."
_PLACE = re.compile("/".join([r"((?:\d{1,18},)*\d{1,18}|)"] * 3))
_OBJECT = re.compile(r"[^/]*/shard_[\d.]*_[\d.]*")


class PiecePlace(NamedTuple):
    """Where a piece lies in the whole tensor, and the shape of that tensor."""

    offsets: tuple[int, ...]
    sizes: tuple[int, ...]
    shape: tuple[int, ...]

    def __str__(self) -> str:
        return "/".join(",".join(map(str, numbers)) for numbers in self)


def piece_name(key: str, place: PiecePlace) -> str:
    return f"{_PREFIX}{key}.{place}"


def parse_piece(name: str) -> tuple[str, PiecePlace] | None:
    """Return the key and the place in a piece's name, or None for any other name."""
    if not name.startswith(_PREFIX):
        return None
    key, _, text = name.removeprefix(_PREFIX).rpartition(".")
    place = _parse_place(text)
    return None if place is None else (key, place)


@lru_cache(maxsize=4096)
def _parse_place(text: str) -> PiecePlace | None:
    found = _PLACE.fullmatch(text)
    if found is None:
        return None
    return PiecePlace(*(tuple(map(int, filter(None, numbers.split(",")))) for numbers in found.groups()))


def as_chunk(item: Item) -> Item:
    """Return a piece's item as a chunk of the whole tensor, named by its key. Any other item is returned as it is."""
    piece = parse_piece(item.fqn)
    if piece is None:
        return item
    key, place = piece
    return replace(item, fqn=key, path=(key,), shape=place.shape, offsets=place.offsets, index=None)


def is_sharded_object(name: str) -> bool:
    return _OBJECT.fullmatch(name) is not None
