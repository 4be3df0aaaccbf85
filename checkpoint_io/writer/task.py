"""The state of one shard in the writer process."""

import os
import threading

from xxhash import xxh3_64_intdigest

from ...protocol.checkpoints import Tier
from ..format.names import data_name
from ..format.sidecar import CHUNK, DataFile, Item
from .messages import UseLayout, WriteSave
from .offers import MemoryFile
from .shard_contents import ChecksumList, ShardContents, checksum_of
from .shard_file import ByteMemory, ByteSource, Copy, WrittenShard
from .transfer import Transfer


class Dropped(Exception):
    """The checkpoint was cancelled."""


class SaveTask:
    """One shard to write. Only one thread works on it at a time; the main thread sets `dropped`."""

    def __init__(self, order: WriteSave, layout: UseLayout, buffer: memoryview, file: MemoryFile) -> None:
        """buffer, file: the staging buffer's mapping and descriptor."""
        self.order = order
        self.transfer = Transfer.of(order)
        self.is_superseded = False
        """Whether a newer checkpoint may replace this one while it waits for the durable tier."""
        self.dropped = False
        self.unanswered = [tier for tier in order.tiers if tier not in order.answered]
        """The tiers whose result has not been sent to the rank."""
        self.copy: Copy | None = None
        """The local file from which the durable tier is written once the staging buffer is released."""
        self.key: bytes | None = None
        self.writers: tuple[int, ...] | None = order.writers
        """The rank's answer to `Hashed`. Set by the main thread."""
        self.contents = ShardContents(order, layout)
        self._buffer: memoryview | None = buffer
        self._layout = layout
        self._file = file
        self._hashing = threading.RLock()
        """Delays the release of the staging buffer while any thread hashes it."""
        self.hashed_parts = 0
        """The number of tensors and chunks that have been hashed."""
        self._checksums = dict(order.checksums)
        self._offered: tuple[MemoryFile, ...] = ()

    def sources(self, tier: Tier) -> list[ByteSource]:
        """Return the bytes of each data file: the tensors, and then the other values if there are any."""
        sources: list[ByteSource] = []
        if self.copy is not None:
            sources.append(self.copy)
        else:
            sources.append(ByteMemory(*(self.buffer[start:end] for start, end in self.contents.spans(tier))))
        if self.contents.values:
            sources.append(ByteMemory(self.contents.values))
        return sources

    @property
    def buffer(self) -> memoryview:
        if self._buffer is None:
            raise RuntimeError(f"the staging buffer of {self.order.save} was read after its release")
        return self._buffer

    def copy_from(self, local: WrittenShard) -> None:
        """Open the local shard's file, and use it as the source for the durable tier."""
        path = os.path.join(self.order.directory(Tier.LOCAL), data_name(self.order.rank, 0))
        self.copy = Copy(path, local.files[0], self.contents.share_bytes)

    def forget_buffer(self) -> bool:
        """Drop the reference to the staging buffer. Return False if it was already dropped."""
        with self._hashing:
            was_held = self._buffer is not None
            self._buffer = None
        return was_held

    def check(self) -> None:
        if self.dropped:
            raise Dropped
        self.transfer.check()

    def hash(self) -> ChecksumList:
        """See `ShardContents.hash`. Each tensor counts as progress."""
        with self._hashing:
            return self.contents.hash(self._checksum)

    def hash_ahead(self) -> ChecksumList:
        """Like `hash`, for any thread and before the write. The result is empty if the buffer has been released."""
        with self._hashing:
            if self._buffer is None:
                return (), ()
            return ShardContents(self.order, self._layout).hash(self._checksum)

    def _checksum(self, item: Item) -> bytes:
        # A cancelled shard stops hashing, because that would delay the release of its buffer.
        if item.fqn not in self._checksums and not self.dropped:
            self.transfer.advance()
            self._checksums[item.fqn] = checksum_of(item, [self.buffer[item.data_at : item.data_at + item.nbytes]])
            self.hashed_parts += 1
        return self._checksums.get(item.fqn, b"")

    def offer(self) -> tuple[MemoryFile, ...]:
        """Return a sidecar and the data files of all that is staged, for a rank that restores from memory.

        The result is empty if the checkpoint is cancelled, or its buffer was released before the first call.
        Thread-safe.
        """
        with self._hashing:
            if not self._offered and self._buffer is not None:
                self._offered = self._staged_files(self._buffer)
            if self.dropped:
                return ()
            return self._offered

    def _staged_files(self, memory: memoryview) -> tuple[MemoryFile, ...]:
        # Not `self.contents`, which describes the files and may lack the tensors that other ranks write.
        contents = ShardContents(self.order, self._layout)
        contents.hash(self._checksum)
        contents.keep_in_buffer()
        tensors = self._described(memory[: self._layout.size])
        values = self._described(memoryview(contents.values))
        sidecar = contents.sidecar(Tier.LOCAL, None, (tensors, values))
        return MemoryFile.of(sidecar), self._file, MemoryFile.of(contents.values)

    def _described(self, data: memoryview) -> DataFile:
        chunks = (data[at : at + CHUNK] for at in range(0, len(data), CHUNK) if not self.dropped)
        return DataFile(len(data), tuple(map(self._chunk_digest, chunks)))

    def _chunk_digest(self, chunk: memoryview) -> int:
        self.hashed_parts += 1
        return xxh3_64_intdigest(chunk)
