"""What a trainer and its writer process say to each other, and how it is put on their socket.

The socket is of SOCK_SEQPACKET: one packet is one message, whole or not at all, and each side learns at once when the
other is gone. A packet is small. A message that is not (a layout of thousands of tensors, large Python values) goes in
a memfd that is passed with a packet, as the images are: so sending never waits for a reader, who may hang on a frozen
disk.

Times are of CLOCK_MONOTONIC, which both processes share.
"""

import os
import socket
from typing import Any, TypeVar, cast

import msgspec

from ...protocol.checkpoints import SaveId, Tier
from ...protocol.host.files import write_all
from ...protocol.messages.log_line import LogLine
from ..format.sidecar import Item

PACKET_LIMIT = 32 << 10
"""Bytes of the largest packet; longer messages go in a memfd."""
MESSAGE_LIMIT = 1 << 30
"""Bytes of the largest message."""
WHY_LIMIT = 4_000
"""Characters of a text that says why."""

T = TypeVar("T")

Value = tuple[str, tuple[str | int, ...], bytes]
"""A value that is no tensor: its flattened name, the keys that lead to it, and torch.save's bytes of it."""


class BadWriterPacket(ValueError):
    """A message that cannot be sent, or bytes that are none."""


# ---- to the writer --------------------------------------------------------------------------------------------


class UseLayout(msgspec.Struct, frozen=True, tag="layout"):
    """What an image holds. Sent before the first save that names `layout`; the newest LAYOUTS are remembered.

    layout: its number.
    items: of file 0, the rank's share first.
    share: how many of them are its share.
    share_bytes: of the image's part that holds these.
    size: bytes of the image's part that holds all.
    held, writers: see `Sidecar`.
    hashed, shareable, structure: see `Layout`.
    atomic: the local tier also stores the items that other ranks write.
    """

    layout: int
    items: tuple[Item, ...]
    share: int
    share_bytes: int
    size: int
    held: tuple[str, ...] = ()
    writers: tuple[int, ...] = ()
    hashed: tuple[int, ...] = ()
    shareable: tuple[int, ...] = ()
    structure: bytes = b""
    atomic: bool = False


class UseImage(msgspec.Struct, frozen=True, tag="image"):
    """From now on `image` is the memory behind the descriptor that comes with this."""

    image: int
    size: int


class WriteSave(msgspec.Struct, frozen=True, tag="write", omit_defaults=True):
    """Write what `image` and `values` hold now. The image is not touched until it is released.

    layout, image: numbers that the process was told before.
    began: when `save` was called.
    deadline_s: from then on, for all tiers.
    local_dir, durable_dir: the folders that hold the saves of each tier; at least one is given.
    home: the folder that has the key.
    seal: whether there is something among the values that a reader has to trust.
    node: whose local tier it is.
    function: see `Sidecar`.
    """

    save: SaveId
    rank: int
    world_size: int
    layout: int
    image: int
    began: float
    deadline_s: float
    values: tuple[Value, ...] = ()
    local_dir: str | None = None
    durable_dir: str | None = None
    home: str | None = None
    seal: bool = False
    node: str = ""
    function: int = 0

    @property
    def tiers(self) -> tuple[Tier, ...]:
        """In the order in which they are written."""
        given = ((Tier.LOCAL, self.local_dir), (Tier.DURABLE, self.durable_dir))
        return tuple(tier for tier, folder in given if folder is not None)


class Abandon(msgspec.Struct, frozen=True, tag="abandon"):
    """Drop every save that is not of this epoch and round: what is unfinished of it is removed."""

    epoch: int
    round: int


class DropSave(msgspec.Struct, frozen=True, tag="drop"):
    """Drop this save, if it is not done: what is unfinished of it is removed, and its image is released."""

    save: SaveId


class AssignWriters(msgspec.Struct, frozen=True, tag="assign"):
    """The answer to `Hashed`.

    writers: the rank that writes each shareable item. Empty: this rank writes all of them.
    """

    save: SaveId
    writers: tuple[int, ...] = ()


class Large(msgspec.Struct, frozen=True, tag="large"):
    """The message is in the memfd that comes with this."""

    size: int


# ---- from the writer ------------------------------------------------------------------------------------------


class WriterReady(msgspec.Struct, frozen=True, tag="ready"):
    """The process runs."""


class Written(msgspec.Struct, frozen=True, tag="written"):
    """The shard is durable on `tier`.

    nbytes: of its data.
    digest: of its sidecar.
    seconds: since `WriteSave.began`.
    told: the agent knows it already.
    """

    save: SaveId
    tier: Tier
    nbytes: int
    digest: bytes
    seconds: float
    told: bool = False


class Failed(msgspec.Struct, frozen=True, tag="failed"):
    """The shard is not on `tier` and nothing of it is left there, unless `why` says so."""

    save: SaveId
    tier: Tier
    why: str


class Damaged(msgspec.Struct, frozen=True, tag="damaged"):
    """The shard was written on `tier` and cannot be read back."""

    save: SaveId
    tier: Tier
    why: str


class ImageReleased(msgspec.Struct, frozen=True, tag="released"):
    """Nobody reads the image of `save` for it any more."""

    save: SaveId
    image: int


class Hashed(msgspec.Struct, frozen=True, tag="hashed"):
    """The checksums and sizes of the shareable items of a save. The writer now waits for `AssignWriters`.

    wait_s: how long the rank may wait for the checksums of the other ranks.
    """

    save: SaveId
    checksums: tuple[bytes, ...]
    sizes: tuple[int, ...]
    wait_s: float


ToWriter = UseLayout | UseImage | WriteSave | Abandon | DropSave | AssignWriters | Large
FromWriter = WriterReady | Written | Failed | Damaged | ImageReleased | LogLine | Hashed

LAYOUTS = 4
"""Layouts that each side remembers."""

_encoder = msgspec.msgpack.Encoder()
_to_writer: msgspec.msgpack.Decoder[ToWriter] = msgspec.msgpack.Decoder(cast(Any, ToWriter))
_from_writer: msgspec.msgpack.Decoder[FromWriter | Large] = msgspec.msgpack.Decoder(cast(Any, FromWriter | Large))


def socket_pair() -> tuple[socket.socket, socket.socket]:
    return socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)


def encode(message: ToWriter | FromWriter) -> bytes:
    data = _encoder.encode(message)
    if len(data) > MESSAGE_LIMIT:
        raise BadWriterPacket(
            f"a {type(message).__name__} of {len(data)} bytes, at most {MESSAGE_LIMIT} are allowed: "
            "keep large arrays in the state as tensors, not as Python values"
        )
    return data


def send(end: socket.socket, data: bytes, descriptor: int = -1) -> None:
    """Send an encoded message. Raises BlockingIOError on a non-blocking socket whose peer does not read."""
    if len(data) <= PACKET_LIMIT:
        _send_packet(end, data, descriptor)
        return
    memory = os.memfd_create("perdure-message", os.MFD_CLOEXEC)
    try:
        write_all(memory, data)
        _send_packet(end, _encoder.encode(Large(len(data))), memory)
    finally:
        os.close(memory)


def _send_packet(end: socket.socket, packet: bytes, descriptor: int) -> None:
    if descriptor < 0:
        end.send(packet)
    else:
        socket.send_fds(end, [packet], [descriptor])


def receive_order(end: socket.socket) -> tuple[ToWriter, int] | None:
    """The next message to the writer, with its descriptor or -1; None at the end. The caller closes the descriptor."""
    try:
        packet, descriptors, _, _ = socket.recv_fds(end, PACKET_LIMIT, 1, socket.MSG_CMSG_CLOEXEC)
    except ConnectionError:  # it died with something of ours unread
        return None
    if not packet:
        return None
    descriptor = descriptors[0] if descriptors else -1
    order = _decode(_to_writer, packet)
    if not isinstance(order, Large):
        return order, descriptor
    try:
        return _decode(_to_writer, _read(descriptor, order.size)), -1
    finally:
        os.close(descriptor)


def receive_reply(end: socket.socket) -> FromWriter | None:
    """The next message from the writer; None at the end. Raises BlockingIOError where there is none yet."""
    packet, descriptors, _, _ = socket.recv_fds(end, PACKET_LIMIT, 1)
    try:
        reply = _decode(_from_writer, packet) if packet else None
        if isinstance(reply, Large):
            return cast("FromWriter", _decode(_from_writer, _read(descriptors[0], reply.size)))
        return reply
    finally:
        for descriptor in descriptors:
            os.close(descriptor)


def _read(descriptor: int, size: int) -> bytes:
    if not 0 < size <= MESSAGE_LIMIT:
        raise BadWriterPacket(f"a message of {size} bytes is announced, from 1 to {MESSAGE_LIMIT} are allowed")
    parts: list[bytes] = []
    at = 0
    while at < size:
        part = os.pread(descriptor, size - at, at)
        if not part:
            raise BadWriterPacket(f"a message of {size} bytes is announced, but only {at} arrived")
        parts.append(part)
        at += len(part)
    return b"".join(parts)


def _decode(decoder: "msgspec.msgpack.Decoder[T]", data: bytes) -> T:
    try:
        return decoder.decode(data)
    except msgspec.DecodeError as error:
        raise BadWriterPacket(f"{len(data)} bytes are not a valid message: {error}") from error
