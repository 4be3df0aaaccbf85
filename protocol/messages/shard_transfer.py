"""Messages between a checkpoint daemon and the clients that read its node's shards.

A client identifies a file by checkpoint ID, rank and file number, never by path, so it cannot request any other file.
It sends one request at a time. The reply is any number of `Piece`s, and then `Sent` or `Refused`. Each message is
preceded by its length.
"""

import struct
from typing import Annotated, Any, cast

import msgspec

from ..checkpoints import SaveId

LENGTH = struct.Struct("!I")
MESSAGE_LIMIT = 8 << 20
PIECE_LIMIT = 1 << 20
"""The maximum size of a piece, which is hashed and sent while it is in the CPU cache."""
FILE_LIMIT = 16

_Count = Annotated[int, msgspec.Meta(ge=0)]


class ShardName(msgspec.Struct, frozen=True, array_like=True):
    """A shard on the daemon's node: in a writer's staging buffer if `is_staged`, or else on the local tier."""

    save: SaveId
    rank: _Count
    is_staged: bool = False


class ReadSidecar(msgspec.Struct, frozen=True, array_like=True, tag=1):
    shard: ShardName


class ReadLocations(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Request a shard's locations in the daemon's `ShardTable`, as a MessagePack list."""

    shard: ShardName


class ReadChunk(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Request parts of one chunk of a data file. A chunk is the unit that a digest in the sidecar covers.

    size: The file's size according to the sidecar.
    spans: The start and end of each part in the file, in ascending order.
    """

    shard: ShardName
    file: Annotated[int, msgspec.Meta(ge=0, lt=FILE_LIMIT)]
    size: _Count
    chunk: _Count
    spans: tuple[tuple[int, int], ...]


class Piece(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """`nbytes` raw bytes of one span follow. An empty piece shows that the daemon is still preparing its reply."""

    nbytes: Annotated[int, msgspec.Meta(ge=0, le=PIECE_LIMIT)]


class Sent(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """The reply is complete. For `ReadChunk`, it has the digests of the whole chunk and of the bytes that were sent.

    Both come from one read of the file, so together they verify a part against the sidecar.
    """

    chunk_digest: int = 0
    sent_digest: int = 0


class Refused(msgspec.Struct, frozen=True, array_like=True, tag=6):
    why: str


Request = ReadSidecar | ReadLocations | ReadChunk
Reply = Piece | Sent | Refused

REQUESTS: msgspec.msgpack.Decoder[Request] = msgspec.msgpack.Decoder(cast(Any, Request))
REPLIES: msgspec.msgpack.Decoder[Reply] = msgspec.msgpack.Decoder(cast(Any, Reply))


def framed(message: Request | Reply) -> bytes:
    data = msgspec.msgpack.encode(message)
    return LENGTH.pack(len(data)) + data
