"""The guide of a checkpoint: which sidecars a rank must read to restore in another world size or layout.

The commit sees all sidecars anyway, and stores the guide in the bundle. It only names ranks. A restore takes every fact
from their sidecars, and reads all others too if those do not cover its state.
"""

import msgspec

from .sidecar import BadFormat

COORDINATE = "q"
RANK = "i"
"""The `array` type codes of the numbers in `Guide.tilings` and `Guide.writers`."""


class Guide(msgspec.Struct, frozen=True):
    """Where each tensor and value of a checkpoint is. Tensors that are sharded alike share their arrays.

    names: the index into `tilings` and into `writers`, for each name. Megatron's pieces are listed by their key.
    tilings: arrays with the offsets and then the sizes of each chunk. A value or a scalar has no such numbers.
    writers: arrays with the lowest rank that has written each chunk.
    witnesses: if any ranks have saved different data under one name, then so have two of these.
    first_ranks: the lowest rank that writes each name, and the lowest that holds it. Pieces do not count.
    """

    names: dict[str, tuple[int, int]]
    tilings: list[bytes]
    writers: list[bytes]
    witnesses: list[int]
    first_ranks: list[int]


def encode_guide(guide: Guide) -> bytes:
    return msgspec.msgpack.encode(guide)


def decode_guide(data: bytes) -> Guide:
    """Raises BadFormat."""
    try:
        return msgspec.msgpack.decode(data, type=Guide)
    except msgspec.DecodeError as error:
        raise BadFormat(f"invalid guide to the sidecars: {error}") from error
