"""Messages between a trainer and its writer process, and their encoding.

The socket is SOCK_SEQPACKET, so each message is atomic, and each side notices at once when the other is gone. A large
message (a layout of thousands of tensors, large Python values) goes in a memfd that is passed with a small packet.
Sending therefore never waits for the receiver, which may be blocked on a frozen disk.

Times use CLOCK_MONOTONIC, which both processes share.
"""

import os
import socket
from typing import Any, cast

import msgspec

from ...protocol.checkpoints import SaveEvent, SaveId, SaveReport, ShardFailure, Tier
from ...protocol.host.files import read_at, write_all
from ...protocol.host.syscalls import memfd_create
from ...protocol.messages.log_line import LogLine
from ..format.names import local_name
from ..format.sidecar import Item, KeyPath
from ..save_plan import SaveReason, WhenBusy, is_periodic
from ..storage.commits.stores import shard_directory

PACKET_LIMIT = 32 << 10
"""The maximum packet size in bytes. Longer messages go in a memfd."""
MESSAGE_LIMIT = 1 << 30
"""The maximum message size in bytes."""
WHY_LIMIT = 4_000
"""The maximum length of an error message in characters."""
GATHER_S = 5.0
"""How long a rank waits for the checksums of slower ranks, in addition to the time that its own hashing took."""
GATHER_SHARE = 0.1
"""The wait is also limited to this fraction of `save_timeout`."""


Value = tuple[str, KeyPath, bytes]
"""A non-tensor value: its flattened name, the keys that lead to it, and its torch.save bytes."""
Omitted = tuple[str, bytes, int]
"""A tensor that is not in the staging buffer: its name, its checksum, and a rank that stages the same bytes."""


class BadWriterPacket(ValueError):
    """A message between a rank and its writer process is too large or cannot be decoded."""


# ---- to the writer --------------------------------------------------------------------------------------------


class UseLayout(msgspec.Struct, frozen=True, tag="layout"):
    """Describes a staging buffer's contents. Sent before a checkpoint whose predecessor had another layout.

    layout: the layout's id. The writer keeps only the latest layout for new checkpoints.
    items: the items of file 0, starting with the rank's share.
    share, share_bytes: the number of items in the share, and their size in the buffer.
    size: the size of all items in the buffer, in bytes.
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


class UseBuffer(msgspec.Struct, frozen=True, tag="image"):
    """Registers the descriptor that accompanies this message as staging buffer number `buffer_id`."""

    buffer_id: int
    size: int


class WriteSave(msgspec.Struct, frozen=True, tag="write", omit_defaults=True):
    """Asks for a shard to be written. The rank does not change the staging buffer until it is released.

    layout, buffer_id: the ids of a layout and a staging buffer that were sent earlier.
    began: the time at which `save` was called.
    deadline_s: the time allowed without progress.
    is_total: `deadline_s` also limits the time from `began` for all tiers, apart from waits behind other shards.
    queued_s: how long the rank has waited for the staging buffer, which is such a wait.
    has_durable: the job has a durable tier, even if this checkpoint does not go there.
    local_dir, durable_dir: the directory of each tier; at least one is given. A URL with a trailing slash is not a tier
        but the checkpoint's own name; see `StoredCheckpoint.destination`.
    home: the directory with the key for sealing.
    seal: whether any value needs the reader's trust.
    node: the name of this node.
    function: see `Sidecar`.
    reason, when_busy: as in the checkpoint's `SavePlan`. The write of a standby checkpoint begins only when the shard
        is offered to readers, or the rank is gone.
    max_tries: how often the durable write is tried; 0 means until the deadline.
    writers: as in `AssignWriters`, if they are known in advance.
    checksums: the name and checksum of each tensor that the rank has hashed while it copied it.
    answered: the tiers that an earlier writer process has written or failed before it died.
    """

    save: SaveId
    rank: int
    world_size: int
    layout: int
    buffer_id: int
    began: float
    deadline_s: float
    values: tuple[Value, ...] = ()
    local_dir: str | None = None
    durable_dir: str | None = None
    home: str | None = None
    seal: bool = False
    node: str = ""
    function: int = 0
    max_tries: int = 0
    reason: SaveReason = SaveReason.UNSCHEDULED
    when_busy: WhenBusy = WhenBusy.SKIP
    is_total: bool = True
    queued_s: float = 0.0
    omitted: tuple[Omitted, ...] = ()
    has_durable: bool = False
    writers: tuple[int, ...] | None = None
    checksums: tuple[tuple[str, bytes], ...] = ()
    answered: tuple[Tier, ...] = ()

    @property
    def is_periodic(self) -> bool:
        """Whether a newer checkpoint may replace this one while it waits for the durable tier."""
        return is_periodic(self.reason, self.when_busy)

    @property
    def ends_round(self) -> bool:
        return self.reason in (SaveReason.LAST, SaveReason.STOP)

    @property
    def is_precaution(self) -> bool:
        return self.reason is SaveReason.PRECAUTION

    @property
    def is_standby(self) -> bool:
        return self.reason is SaveReason.STANDBY

    @property
    def is_extra(self) -> bool:
        """Whether the checkpoint is kept only until there is a newer one."""
        return self.is_precaution or self.is_standby

    def gather_s(self, hashing_s: float) -> float:
        """Return how long to wait for the checksums of the other ranks."""
        return min(GATHER_S + hashing_s, GATHER_SHARE * self.deadline_s)

    def is_optional(self, tier: Tier) -> bool:
        """Whether the job can store its work without `tier`."""
        return tier is Tier.LOCAL and self.has_durable

    def directory(self, tier: Tier) -> str:
        """Return the checkpoint's directory on `tier`."""
        if tier is Tier.LOCAL:
            return os.path.join(self.local_dir or "", local_name(self.save))
        return shard_directory(self.durable_dir or "", self.save)

    def report(self, event: SaveEvent, tier: Tier) -> SaveReport:
        """Return a report about this shard, without sizes and times."""
        node = self.node if tier is Tier.LOCAL else ""
        return SaveReport(
            self.save,
            event,
            tier,
            self.rank,
            node,
            self.world_size,
            alone=len(self.tiers) == 1,
            last=self.reason is SaveReason.LAST,
            periodic=self.is_periodic,
            is_precaution=self.is_precaution,
            is_standby=self.is_standby,
        )

    @property
    def tiers(self) -> tuple[Tier, ...]:
        """The tiers to write, in write order."""
        tiers: list[Tier] = []
        if self.local_dir is not None:
            tiers.append(Tier.LOCAL)
        if self.durable_dir is not None:
            tiers.append(Tier.DURABLE)
        return tuple(tiers)


class Abandon(msgspec.Struct, frozen=True, tag="abandon"):
    """Cancels all checkpoints of other attempt IDs and rounds except `carried`, and removes their unfinished files."""

    attempt_id: int
    round: int
    carried: tuple[SaveId, ...] = ()

    def cancels(self, save: SaveId) -> bool:
        return (save.attempt_id, save.round) != (self.attempt_id, self.round) and save not in self.carried


class OfferShards(msgspec.Struct, frozen=True, tag="offer"):
    """Names all checkpoints whose staging buffers the rank keeps for readers, even once they are released."""

    saves: tuple[SaveId, ...]


class DropSave(msgspec.Struct, frozen=True, tag="drop"):
    """Cancels a checkpoint unless it is done: its unfinished files are removed, and its staging buffer is released."""

    save: SaveId


class Supersede(msgspec.Struct, frozen=True, tag="supersede"):
    """Announces a checkpoint that may need the staging buffer of a periodic one that is still queued."""


class HashStandby(msgspec.Struct, frozen=True, tag="hash_standby"):
    """Asks for `Hashed` of a standby checkpoint, because the ranks cannot compare their checksums after a fault."""

    save: SaveId


class AssignWriters(msgspec.Struct, frozen=True, tag="assign"):
    """Tells the writer process which rank writes each tensor whose checksum it sent in `Hashed`.

    writers: the rank that writes each of them, or -1 if unknown. Empty: this rank writes all that it has staged.
    """

    save: SaveId
    writers: tuple[int, ...] = ()


class DeferFile(msgspec.Struct, frozen=True, tag="defer_file"):
    """A small file to write if the rank dies with unwritten shards. It replaces the previous one.

    root: a directory that must exist, or the URL of an object store.
    name: the file's path below `root`.
    content: if this is empty, no file is written.
    """

    root: str
    name: str
    content: bytes


class LargeMessage(msgspec.Struct, frozen=True, tag="large"):
    """Stands in for a large message, which is in the accompanying memfd."""

    size: int


# ---- from the writer ------------------------------------------------------------------------------------------


class WriterReady(msgspec.Struct, frozen=True, tag="ready"):
    """The writer process has started."""


class Written(msgspec.Struct, frozen=True, tag="written"):
    """The shard is durable on `tier`.

    nbytes: the size of its data.
    digest: the digest of its sidecar.
    seconds: the time since `WriteSave.began`.
    reported: whether the writer has already reported this to the agent.
    write_s: see `SaveReport`.
    """

    save: SaveId
    tier: Tier
    nbytes: int
    digest: bytes
    seconds: float
    reported: bool = False
    write_s: float = 0.0


class Deadlines(msgspec.Struct, frozen=True, tag="deadlines"):
    """The current deadline of each pending shard, and the time at which any of them last advanced.

    replaceable_at: the current time if `Supersede` would release a staging buffer, or else 0.
    """

    due: tuple[tuple[SaveId, float], ...]
    moved_at: float
    replaceable_at: float = 0.0


class Failed(msgspec.Struct, frozen=True, tag="failed"):
    """The shard could not be written to `tier`. No files are left, unless `why` names them."""

    save: SaveId
    tier: Tier
    why: str
    failure: ShardFailure = ShardFailure.ERROR


class Damaged(msgspec.Struct, frozen=True, tag="damaged"):
    """The shard was written on `tier` and cannot be read back."""

    save: SaveId
    tier: Tier
    why: str


class BufferReleased(msgspec.Struct, frozen=True, tag="released"):
    """The writer has finished reading the staging buffer of `save`."""

    save: SaveId
    buffer_id: int


class Hashed(msgspec.Struct, frozen=True, tag="hashed"):
    """The checksums and sizes of a shard's tensors that other ranks may hold too. The writer awaits `AssignWriters`.

    sizes: 0 for an omitted tensor, which this rank cannot write.
    wait_s: how long the rank may wait for the checksums of the other ranks.
    """

    save: SaveId
    checksums: tuple[bytes, ...]
    sizes: tuple[int, ...]
    wait_s: float


ToWriter = (
    UseLayout
    | UseBuffer
    | WriteSave
    | Abandon
    | DropSave
    | Supersede
    | HashStandby
    | AssignWriters
    | OfferShards
    | DeferFile
    | LargeMessage
)
FromWriter = WriterReady | Written | Failed | Damaged | BufferReleased | LogLine | Hashed | Deadlines


_encoder = msgspec.msgpack.Encoder()
_to_writer: msgspec.msgpack.Decoder[ToWriter] = msgspec.msgpack.Decoder(cast(Any, ToWriter))
_from_writer: msgspec.msgpack.Decoder[FromWriter | LargeMessage] = msgspec.msgpack.Decoder(
    cast(Any, FromWriter | LargeMessage)
)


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
    memory = memfd_create("perdure-message")
    try:
        write_all(memory, data)
        _send_packet(end, _encoder.encode(LargeMessage(len(data))), memory)
    finally:
        os.close(memory)


def _send_packet(end: socket.socket, packet: bytes, descriptor: int) -> None:
    if descriptor < 0:
        end.send(packet)
    else:
        socket.send_fds(end, [packet], [descriptor])


def receive_order(end: socket.socket) -> tuple[ToWriter, int] | None:
    """Return the next message to the writer and its descriptor (or -1), or None at EOF. The caller must close it."""
    try:
        return _receive(end, _to_writer)
    except ConnectionResetError:  # the rank died with replies unread; its last requests follow
        return receive_order(end)


def receive_reply(end: socket.socket) -> FromWriter | None:
    """Return the next message from the writer, or None at EOF. Raises BlockingIOError if none has arrived."""
    received = _receive(end, _from_writer)
    if received is None:
        return None
    reply, _ = received  # no reply passes a descriptor
    return cast("FromWriter", reply)


def _receive[T](end: socket.socket, decoder: "msgspec.msgpack.Decoder[T]") -> tuple[T, int] | None:
    packet, descriptors, _, _ = socket.recv_fds(end, PACKET_LIMIT, 1, socket.MSG_CMSG_CLOEXEC)
    if not packet:
        return None
    descriptor = descriptors[0] if descriptors else -1
    message = _decode(decoder, packet)
    if not isinstance(message, LargeMessage):
        return message, descriptor
    try:
        return _decode(decoder, _read(descriptor, message.size)), -1
    finally:
        os.close(descriptor)


def _read(descriptor: int, size: int) -> bytes:
    if not 0 < size <= MESSAGE_LIMIT:
        raise BadWriterPacket(f"a message of {size} bytes is announced, from 1 to {MESSAGE_LIMIT} are allowed")
    data = read_at(descriptor, size, 0)
    if len(data) < size:
        raise BadWriterPacket(f"a message of {size} bytes is announced, but only {len(data)} arrived")
    return data


def _decode[T](decoder: "msgspec.msgpack.Decoder[T]", data: bytes) -> T:
    try:
        return decoder.decode(data)
    except msgspec.DecodeError as error:
        raise BadWriterPacket(f"{len(data)} bytes are not a valid message: {error}") from error
