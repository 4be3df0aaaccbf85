"""The state of one shard in the writer process."""

import os

from ...protocol.checkpoints import Tier
from ..format.names import data_name
from ..format.sidecar import Item
from .messages import UseLayout, WriteSave
from .shard_contents import ShardContents, checksum_of
from .shard_file import ByteMemory, ByteSource, Copy, WrittenShard
from .transfer import Transfer


class Dropped(Exception):
    """The checkpoint was cancelled."""


class SaveTask:
    """One shard to write. Only one thread works on it at a time; the main thread sets `dropped`."""

    def __init__(self, order: WriteSave, layout: UseLayout, image: memoryview) -> None:
        self.order = order
        self.transfer = Transfer.of(order)
        self.is_superseded = False
        """Whether a newer checkpoint may replace this one while it waits for the durable tier."""
        self.dropped = False
        self.unanswered = list(order.tiers)
        """The tiers whose result has not been sent to the rank."""
        self.copy: Copy | None = None
        """The local file from which the durable tier is written once the staging buffer is released."""
        self.key: bytes | None = None
        self.writers: tuple[int, ...] | None = None
        """The rank's answer to `Hashed`. Set by the main thread."""
        self.contents = ShardContents(order, layout)
        self._image: memoryview | None = image

    def sources(self, tier: Tier) -> list[ByteSource]:
        tensors = self.copy or ByteMemory(*(self.image[start:end] for start, end in self.contents.spans(tier)))
        return [tensors, ByteMemory(self.contents.values)] if self.contents.values else [tensors]

    @property
    def image(self) -> memoryview:
        if self._image is None:
            raise RuntimeError(f"the staging buffer of {self.order.save} was read after its release")
        return self._image

    def copy_from(self, local: WrittenShard, buffer: bytearray) -> None:
        """Open the local shard's file, and use it as the source for the durable tier."""
        path = os.path.join(self.order.folder(Tier.LOCAL), data_name(self.order.rank, 0))
        self.copy = Copy(path, local.files[0], self.contents.share_bytes, buffer)

    def forget_image(self) -> bool:
        """Drop the reference to the staging buffer. Return False if it was already dropped."""
        held, self._image = self._image is not None, None
        return held

    def check(self) -> None:
        if self.dropped:
            raise Dropped
        self.transfer.check()

    def hash(self) -> tuple[tuple[bytes, ...], tuple[int, ...]]:
        """See `ShardContents.hash`. Each tensor counts as progress."""

        def checksum(item: Item) -> bytes:
            self.transfer.advance()
            return b"" if self.dropped else checksum_of(item, [self.image[item.data_at : item.data_at + item.nbytes]])

        return self.contents.hash(checksum)
