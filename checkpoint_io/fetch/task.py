"""What a restoring rank and its fetching process (`python -m perdure.checkpoint_io.fetch.process`) say to each other.

One message is one packet of a SOCK_SEQPACKET socket, which is the process's standard input. By itself, since ranks do
not load ZeroMQ.
"""

import msgspec

from ...protocol.checkpoints import SaveId

PACKET_LIMIT = 1 << 16
"""Bytes; the paths in a task are what may be long."""
ERROR_LIMIT = 1 << 13
"""Characters."""


class BadFetchPacket(Exception):
    """A message that is too long, or that is none. The text says which."""


class FetchTask(msgspec.Struct, frozen=True):
    """Bring this shard here.

    keys: where the job's keys.json is, or would be; empty if the job runs in plain text.
    into: this node's folder of the local tier.
    digest: of the sidecar, if it is known.
    """

    address: str
    save: SaveId
    rank: int
    into: str
    deadline_s: float
    keys: str
    digest: bytes = b""


class FetchAnswer(msgspec.Struct, frozen=True, omit_defaults=True):
    """What became of a task.

    error: empty if the shard is there, with `nbytes`.
    """

    nbytes: int = 0
    error: str = ""


def encode(message: FetchTask | FetchAnswer) -> bytes:
    """Raises BadFetchPacket."""
    data = msgspec.msgpack.encode(message)
    if len(data) > PACKET_LIMIT:
        raise BadFetchPacket(f"a {type(message).__name__} of {len(data)} bytes, at most {PACKET_LIMIT} are allowed")
    return data


def decode_task(packet: bytes) -> FetchTask:
    """Raises BadFetchPacket."""
    try:
        return msgspec.msgpack.decode(packet, type=FetchTask)
    except msgspec.DecodeError as error:
        raise BadFetchPacket(f"{len(packet)} bytes are not a valid task: {error}") from None


def decode_answer(packet: bytes) -> FetchAnswer:
    """Raises BadFetchPacket."""
    try:
        return msgspec.msgpack.decode(packet, type=FetchAnswer)
    except msgspec.DecodeError as error:
        raise BadFetchPacket(f"{len(packet)} bytes are not a valid answer: {error}") from None
