"""Messages between a restoring rank and its fetch process (`python -m perdure.checkpoint_io.fetch.process`).

Each message is one packet on a SOCK_SEQPACKET socket, the process's standard input. This is a separate module because
ranks must not load ZeroMQ. If a shard was fetched into memory, the answer's packet carries the descriptors of its data
files and then of its sidecar.
"""

import msgspec

from ...protocol.checkpoints import SaveId, ShardPlace

PACKET_LIMIT = 1 << 16
"""The maximum packet size in bytes. Only the paths in a task can be long."""
ERROR_LIMIT = 1 << 13
"""The maximum length of an error message in characters."""


class BadFetchPacket(Exception):
    """A message between a rank and its shard-fetching process is too long or cannot be decoded."""


class FetchTask(msgspec.Struct, frozen=True):
    """A request to fetch one shard.

    keys: the path of the job's keys.json, which need not exist; empty if the job is unencrypted.
    into: this node's directory on the local tier.
    deadline_s: how long the transfer may make no progress, or how long a locator may take.
    digest: the expected digest of the sidecar, if known.
    locates: ask the daemon at `address` for the shard's locations, instead of fetching the shard.
    """

    address: str
    save: SaveId
    rank: int
    into: str
    deadline_s: float
    keys: str
    digest: bytes = b""
    locates: bool = False


class FetchAnswer(msgspec.Struct, frozen=True, omit_defaults=True):
    """The result of fetching a shard from another node: its size, its locations, or a non-empty `error`."""

    nbytes: int = 0
    error: str = ""
    places: tuple[ShardPlace, ...] = ()
    continues: bool = False
    """This is no result yet: `nbytes` more have arrived, and another answer follows."""
    is_own_error: bool = False
    """The error is that this node cannot store the shard, so it is no evidence against the source."""
    is_disconnected: bool = False
    """The error is that the connection was refused or lost, as while a checkpoint daemon restarts."""


def encode(message: FetchTask | FetchAnswer) -> bytes:
    """Encode a request to fetch a shard, or its answer. Raises BadFetchPacket if it is too long."""
    data = msgspec.msgpack.encode(message)
    if len(data) > PACKET_LIMIT:
        raise BadFetchPacket(f"a {type(message).__name__} of {len(data)} bytes, at most {PACKET_LIMIT} are allowed")
    return data


def decode_task(packet: bytes) -> FetchTask:
    """Decode a request to fetch a shard. Raises BadFetchPacket."""
    try:
        return msgspec.msgpack.decode(packet, type=FetchTask)
    except msgspec.DecodeError as error:
        raise BadFetchPacket(f"{len(packet)} bytes are not a valid task: {error}") from None


def decode_answer(packet: bytes) -> FetchAnswer:
    """Decode the answer to a request to fetch a shard. Raises BadFetchPacket."""
    try:
        return msgspec.msgpack.decode(packet, type=FetchAnswer)
    except msgspec.DecodeError as error:
        raise BadFetchPacket(f"{len(packet)} bytes are not a valid answer: {error}") from None
