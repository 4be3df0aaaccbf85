"""Reads a committed checkpoint for a copy, and verifies each file against its digest on the way."""

import mmap
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from itertools import islice
from typing import NamedTuple

import xxhash

from ...format import names
from ...format.bundle import Bundle, NoBundle
from ...format.marks import KEEP
from ...format.pieces import COMMON
from ...format.shards import read_all, read_commit_file, read_manifest
from ...format.side_files import NamedFiles, files_for_copy
from ...format.sidecar import (
    CHUNK,
    BadFormat,
    DataFile,
    checkpoint_digest,
    digest_of,
)
from ..interface import OpenFile
from ..location import Location, storage

Progress = Callable[[int], object]  # receives the number of bytes that have just been processed


class CopyError(Exception):
    """Copying a checkpoint failed. The message gives the reason and the fix."""


class DataFileCopy(NamedTuple):
    """A data file to copy. Its chunks are verified as they are read, and raise CopyError if one is damaged."""

    name: str
    size: int
    chunks: Iterator[bytes | memoryview]


class CopySource:
    """A checkpoint whose manifest, sidecars and file sizes agree. Raises CopyError.

    root: the checkpoint directory, which has the side files.
    directory: where the checkpoint's own files are.
    digests: those of its sidecars, by rank.
    """

    def __init__(self, root: Location, directory: Location) -> None:
        self._root = root
        self.directory = directory
        try:
            self.manifest = read_manifest(self.directory)
            shards = read_all(self.directory, self.manifest.save, self.manifest.world_size)
            found = [(shard.sidecar.without_items(), shard.digest) for shard in shards]
        except (BadFormat, OSError) as error:
            raise CopyError(f"{self.directory} is not a valid checkpoint: {error}") from error
        self.sidecars = [sidecar for sidecar, _ in found]
        self.digests = [digest for _, digest in found]

    def data_files(self, progress: Progress, *, reuses_memory: bool) -> Iterator[DataFileCopy]:
        """reuses_memory: a chunk is valid only until the next one is taken. New pages cost more than the read."""
        buffers: list[memoryview] = []
        if reuses_memory:
            buffers = [memoryview(mmap.mmap(-1, CHUNK)) for _ in range(_reads_ahead(self.directory) + 1)]
        for sidecar in self.sidecars:
            for number, file in enumerate(sidecar.files):
                name = names.data_name(sidecar.rank, number)
                yield DataFileCopy(name, file.size, verified_chunks(self.directory / name, file, progress, buffers))

    def sidecar_files(self) -> NamedFiles:
        """Yield the name and content of each sidecar. Raises CopyError, OSError."""
        digests: list[bytes] = []
        for sidecar in self.sidecars:
            name = names.sidecar_name(sidecar.rank)
            content = storage(self.directory / name).read_limited()
            digests.append(digest_of(content))
            yield name, content
        if checkpoint_digest(digests).hex() != self.manifest.digest:
            raise CopyError(f"the sidecars in {self.directory} were changed while they were copied")

    def small_files(self) -> NamedFiles:
        """Like `sidecar_files`, for all metadata files."""
        yield from self.sidecar_files()
        metadata = self.directory / names.DCP_METADATA
        content = read_commit_file(self.directory, names.DCP_METADATA, self.manifest)
        if digest_of(content).hex() != self.manifest.metadata:
            raise CopyError(f"{metadata} is damaged: its digest differs from the manifest")
        yield names.DCP_METADATA, content
        if (self.directory / COMMON).exists():
            yield COMMON, read_commit_file(self.directory, COMMON, self.manifest)
        for name in (names.MCORE_METADATA, names.MANIFEST):
            yield name, storage(self.directory / name).read_limited()

    def guide(self) -> bytes:
        """Return the encoded guide to the sidecars, or empty bytes if there is no intact one. A copy can do without."""
        try:
            return Bundle(self.directory, self.manifest.world_size, checkpoint_digest(self.digests)).guide()
        except NoBundle:
            return b""

    def side_files(self) -> NamedFiles:
        """Like `sidecar_files`, for the side files on which a resume depends, and for the mark KEEP."""
        if KEEP in storage(self.directory).names():
            yield KEEP, b""
        try:
            yield from files_for_copy(self._root, self.manifest.function or 0, self.manifest.save, self.directory)
        except ValueError as error:
            raise CopyError(f"a side file of {self.directory} cannot be copied: {error}") from error


def _reads_ahead(path: Location) -> int:
    return storage(path).reads_at_once(busy_cores=1)


def _read_into(buffer: memoryview, reader: OpenFile, at: int) -> memoryview:
    """Fill `buffer` from offset `at`, and return the filled part. That is shorter if the file ends first."""
    read_into = reader.prepare_range(at, at + len(buffer))
    filled = 0
    while filled < len(buffer) and (count := read_into([buffer[filled:]], at + filled)):
        filled += count
    return buffer[:filled]


def verified_chunks(
    path: Location, file: DataFile, progress: Progress, buffers: Sequence[memoryview]
) -> Iterator[bytes | memoryview]:
    """Yield the chunks of a data file, each checked against its digest. Raises CopyError, OSError.

    buffers: receive the chunks in turn. If there are none, each chunk gets new memory.
    """
    ahead = _reads_ahead(path)

    def read(reader: OpenFile, number: int) -> bytes | memoryview:
        at = number * CHUNK
        chunk = _read_into(buffers[number % len(buffers)], reader, at) if buffers else reader.read_at(CHUNK, at)
        if xxhash.xxh3_64_intdigest(chunk) != file.digests[number]:
            raise CopyError(f"{path} is damaged: bytes {at} to {at + len(chunk)} are not what was written")
        return chunk

    # An upload iterates inside obstore's runtime, where this thread must not start another request.
    with ExitStack() as files, ThreadPoolExecutor(ahead) as threads:
        reader = files.enter_context(closing(threads.submit(storage(path).open).result()))
        if reader.size != file.size or len(file.digests) != -(-file.size // CHUNK):
            raise CopyError(f"{path} is damaged: it is not {file.size} bytes long")
        reads = (threads.submit(read, reader, number) for number in range(len(file.digests)))
        pending = deque(islice(reads, ahead))
        while pending:
            chunk = pending.popleft().result()
            pending.extend(islice(reads, 1))
            yield chunk
            progress(len(chunk))
