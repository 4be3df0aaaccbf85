"""The third pass of a restore: reads the planned parts of each shard, verifies them, and copies them into place.

Bytes go straight into a tensor's memory if its layout matches the file. Anything else (another device or dtype,
strides, a non-contiguous part of a saved chunk) needs a buffer and one copy.

One digest covers a chunk of CHUNK bytes. Each chunk is read once, scattered to its destinations (scratch memory for
unwanted bytes), hashed and compared. A range is finished when all its chunks are verified. Corrupt bytes may already be
in a range's buffer when BadShard is raised.

Reading and hashing release the GIL, and each piece is hashed while it is still in the CPU cache. Smaller pieces were
slower, because the threads contend for the GIL more often.

From an object store, each chunk is one request, and more threads hide its latency. From another node, only the wanted
bytes of a chunk are transferred, by one thread over one connection.
"""

import os
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from itertools import chain, groupby, zip_longest
from operator import attrgetter
from typing import Any

import msgspec
import numpy as np
import torch
import xxhash

from ..format.names import data_name
from ..format.sidecar import CHUNK, Item, digest_of
from ..state.boxes import Box, span, strides_of
from ..state.memory import view_of
from ..storage.directory import OpenDescriptor
from ..storage.interface import OpenFile, ReadInto
from ..storage.location import storage
from ..storage.objects import TRANSFERS
from .locate import BadShard, FoundShard, Unreachable, Unreadable, dtype_of
from .outages import patiently
from .plan import ChunkRead, RequiredTensor, convert_into
from .read_watch import ReadProgress

_BUFFERS_AT_ONCE = 512
"""Buffers per system call; the kernel accepts at most 1024."""
_PIECE = 1 << 20
"""Bytes per system call."""
_NO_BUFFER = memoryview(b"")
_GAP = 4096
"""Unwanted bytes up to this length, such as the framing between two tensors, are cheaper than another request."""

ChunkId = tuple[str, int]
"""A data file, and the offset of one of its chunks."""


class Range(msgspec.Struct):
    """A contiguous byte range in a shard's file, and its destination.

    file: the file's number.
    at, end: the offsets in the file.
    data: the contiguous CPU tensor to read into. With `finish`, a temporary buffer that is allocated on demand.
    finish: called with that buffer once all of it is verified.
    pinned: whether to pin that buffer.
    """

    file: int
    at: int
    end: int
    data: torch.Tensor | None = None
    finish: Callable[[torch.Tensor], None] | None = None
    pinned: bool = False
    chunks_verified: int = 0

    def chunk_verified(self) -> torch.Tensor | None:
        """Count a verified chunk, and return the data if the range is now complete. Hold the reader's lock."""
        self.chunks_verified += 1
        if self.chunks_verified <= (self.end - 1) // CHUNK - self.at // CHUNK:
            return None
        complete = self.data
        self.data = None
        return complete


class ShardReader:
    """A thread pool that reads all the shards that one rank needs."""

    def __init__(self, threads: int | None = None, *, verified: set[ChunkId] | None = None) -> None:
        """verified: remembers the chunks that were verified. Of those, a later read takes only the wanted bytes."""
        self._verified = verified
        self._threads = threads or min(4, len(os.sched_getaffinity(0)))
        self._pool = ThreadPoolExecutor(max(self._threads, TRANSFERS), "perdure-restore")
        self._lock = threading.Lock()
        self._progress = ReadProgress("read")
        self.nbytes = 0
        """Bytes read and verified so far."""

    def close(self) -> None:
        self._pool.shutdown(wait=True, cancel_futures=True)

    def read_values(self, shard: FoundShard, items: Iterable[Item]) -> dict[str, bytes]:
        """Return the pickled values of these items, by name. Raises BadShard."""
        found: dict[str, bytes] = {}
        ranges = (
            Range(item.file, item.at, item.at + item.length, finish=partial(_keep_value, found, item))
            for item in sorted(items, key=attrgetter("file", "at"))
        )
        self._read(shard, ranges)
        return found

    def read_arrays(self, shard: FoundShard, items: Iterable[Item]) -> list[object]:
        """Return the bytes of each of these tensors, which must be in file order. Raises BadShard."""
        found: list[object] = []
        ranges: list[Range] = []
        for item in items:
            data = np.empty(item.nbytes, np.uint8)
            found.append(data)
            end = item.data_at + item.nbytes
            ranges.append(Range(item.file, item.data_at, end, torch.as_tensor(data, device="cpu")))
        if ranges:
            self._read(shard, ranges)
        return found

    def read_chunks(self, shard: FoundShard, chunks: Iterable[ChunkRead]) -> None:
        """Fill tensors from the shard. Raises BadShard, which leaves these parts of the tensors undefined."""
        in_order = sorted(chunks, key=attrgetter("item.file", "item.at"))
        # The pool's threads copy on each GPU's default stream, which is unordered against the caller's stream.
        devices = {each.need.target.device for each in in_order if each.need.target.is_cuda}
        streams: list[Any] = [(torch.cuda.default_stream(each), torch.cuda.current_stream(each)) for each in devices]
        for default, callers in streams:
            default.wait_stream(callers)
        passes = [in_order]
        if shard.is_staged:  # tied tensors share their bytes in a staging buffer
            tied = [list(reads) for _, reads in groupby(in_order, attrgetter("item.at"))]
            passes = [[each for each in reads if each is not None] for reads in zip_longest(*tied)]
        for reads in passes:
            self._read(shard, chain.from_iterable(map(_ranges_of_chunk, reads)))
        for default, callers in streams:
            callers.wait_stream(default)

    def _read(self, shard: FoundShard, ranges: Iterable[Range]) -> None:
        """Read the ranges, which must be in file order.

        Raises BadShard, which leaves the buffers undefined. No thread writes after this method returns or raises.
        """
        taking = threading.Lock()
        ended = threading.Event()
        chunks = _laid_out(shard, ranges, ended)
        threads = 1 if shard.remote else storage(shard.directory).reads_at_once(self._threads)
        at_work = [threading.Lock() for _ in range(threads)]

        def work(own: threading.Lock) -> None:
            with own:
                try:
                    while not ended.is_set():
                        with taking:
                            following = next(chunks, None)
                        if following is None:
                            return
                        self._chunk(following, ended)
                except BaseException as error:
                    ended.set()
                    if isinstance(error, OSError):
                        raise Unreadable(f"{error}") from error
                    raise

        jobs: list[Future[None]] = []
        try:
            jobs += [self._pool.submit(work, own) for own in at_work]
            while jobs:
                jobs.pop().result()
        finally:
            # Wait on locks, not futures: an interrupt in `submit` can leave a running job that has no future.
            ended.set()
            for own in at_work:
                with own:
                    pass
            jobs.clear()  # break the cycle job -> error -> this frame, which would keep the tensors alive

    def _chunk(self, chunk: "_Chunk", ended: threading.Event) -> None:
        file = chunk.file
        if self._verified is None or isinstance(file, _RemoteFile):
            nbytes = file.read(chunk, self._progress, ended)
        elif (str(file.path), chunk.begin) in self._verified:
            nbytes = file.read_wanted(chunk, self._progress, ended)
        else:
            nbytes = file.read(chunk, self._progress, ended)
            self._verified.add((str(file.path), chunk.begin))
        with self._lock:
            self.nbytes += nbytes
            complete = [(each, data) for each in chunk.buffered if (data := each.chunk_verified()) is not None]
        for each, data in complete:
            if each.finish is not None:
                with torch.inference_mode():  # inference tensors can be changed only in this mode
                    each.finish(data)


class _File:
    """An open data file. It is closed when the last reference goes, so an interrupt cannot leak it."""

    def __init__(self, shard: FoundShard, number: int, ended: threading.Event | None) -> None:
        path = shard.directory / data_name(shard.rank, number)
        description = shard.files[number]
        self.path = path
        self.size = description.size
        self.digests = description.digests
        self._patience_s = shard.patience_s
        self._file: OpenFile
        if shard.staged:
            self._file = OpenDescriptor(shard.staged[number].fd)
            size = min(self._file.size, self.size)  # a staging buffer may be larger than its contents
        else:
            self._file = patiently(storage(path).open, shard.patience_s, ended)
            size = self._file.size
        if size != self.size or len(self.digests) != -(-size // CHUNK):
            raise BadShard(f"{path} has {size} bytes; its sidecar says {self.size}, with {len(self.digests)} digests")

    def read(self, chunk: "_Chunk", progress: ReadProgress, ended: threading.Event) -> int:
        """Read and verify a chunk, and return the number of bytes read. Raises BadShard, OSError."""
        digest = xxhash.xxh3_64()
        read_into = self.prepare_range(chunk.begin, chunk.end, ended)
        for at, nbytes, buffers in chunk.batches:
            self.fill(read_into, at, nbytes, buffers)
            progress.add(nbytes)
            for buffer in buffers:
                digest.update(buffer)
        if digest.intdigest() != self.digests[chunk.begin // CHUNK]:
            raise BadShard(f"{self.path}: bytes {chunk.begin} to {chunk.end} are corrupt: their digest differs")
        return chunk.end - chunk.begin

    def read_wanted(self, chunk: "_Chunk", progress: ReadProgress, ended: threading.Event) -> int:
        """Read only the wanted bytes of a chunk that is verified, and return their number. Raises BadShard, OSError."""
        runs = [[chunk.ranges[0]]]
        for each in chunk.ranges[1:]:
            if each.at - runs[-1][-1].end > _GAP:
                runs.append([])
            runs[-1].append(each)
        total = 0
        for run in runs:
            begin = max(run[0].at, chunk.begin)
            end = min(run[-1].end, chunk.end)
            if begin >= end:
                continue
            read_into = self.prepare_range(begin, end, ended)
            for at, nbytes, buffers in _batches(begin, end, run):
                self.fill(read_into, at, nbytes, buffers)
                progress.add(nbytes)
                total += nbytes
        return total

    def prepare_range(self, begin: int, end: int, ended: threading.Event) -> ReadInto:
        """Like `OpenFile.prepare_range`, but wait for storage that is unavailable."""
        read_into = patiently(partial(self._file.prepare_range, begin, end), self._patience_s, ended)
        return lambda buffers, at: patiently(partial(read_into, buffers, at), self._patience_s, ended)

    def fill(self, read_into: ReadInto, at: int, wanted: int, buffers: list[memoryview]) -> None:
        """Read exactly `wanted` bytes, the total size of the buffers."""
        rest = list(buffers)
        while (got := read_into(rest, at)) < wanted:
            if not got:
                raise BadShard(f"{self.path} ended at byte {at} while it was read")
            at += got
            wanted -= got
            while got >= len(rest[0]):
                got -= len(rest.pop(0))
            rest[0] = rest[0][got:]


class _RemoteFile:
    """Like `_File`, for a data file on another node."""

    def __init__(self, shard: FoundShard, number: int) -> None:
        assert shard.remote is not None
        description = shard.files[number]
        self.path = f"{data_name(shard.rank, number)} on {shard.node}"
        self.size = description.size
        self._patience_s = shard.patience_s
        self._read_chunk = partial(shard.remote.read_chunk, number, description)
        if len(description.digests) != -(-self.size // CHUNK):
            raise BadShard(f"{self.path}: its sidecar has {len(description.digests)} digests for {self.size} bytes")

    def read(self, chunk: "_Chunk", progress: ReadProgress, ended: threading.Event) -> int:
        parts: list[tuple[int, memoryview]] = []
        for each in chunk.ranges:
            at = max(each.at, chunk.begin)
            if each.data is not None and at < each.end:
                parts.append((at, view_of(each.data)[at - each.at : chunk.end - each.at]))
        if not parts:
            return 0
        try:
            patiently(partial(self._read_chunk, parts, ended), self._patience_s, ended)
        except ConnectionError as error:
            raise Unreachable(str(error)) from error
        nbytes = sum(len(buffer) for _, buffer in parts)
        progress.add(nbytes)
        return nbytes


class _Chunk:
    """One chunk of a shard's file (the unit that a digest covers), with memory to read each of its bytes into."""

    def __init__(self, file: _File | _RemoteFile, number: int, ranges: list[Range]) -> None:
        self.file = file
        self.begin = number * CHUNK
        self.end = min(self.begin + CHUNK, file.size)
        self.ranges = ranges
        """Keeps alive the memory that the batches point to."""
        self.buffered = [each for each in ranges if each.finish is not None]
        for each in self.buffered:
            if each.at >= self.begin:
                each.data = torch.empty(each.end - each.at, dtype=torch.uint8, pin_memory=each.pinned)
        self.batches = _batches(self.begin, self.end, ranges)


def _laid_out(shard: FoundShard, ranges: Iterable[Range], ended: threading.Event | None = None) -> Iterator[_Chunk]:
    """Yield each wanted chunk in order. Its memory is allocated only then."""
    for number, wanted in groupby(ranges, lambda each: each.file):
        file = _RemoteFile(shard, number) if shard.remote else _File(shard, number, ended)
        end = 0
        present = 0
        inside = list[Range]()
        for each in wanted:
            if each.at < end:
                raise BadShard(f"{file.path}: two items of its sidecar share bytes at {each.at}")
            end = each.end
            while end > (present + 1) * CHUNK:
                if each.at < (present + 1) * CHUNK:
                    inside.append(each)
                if inside:
                    yield _Chunk(file, present, inside)
                present = max(present + 1, each.at // CHUNK)
                inside = []
            inside.append(each)
        if inside:
            yield _Chunk(file, present, inside)


def _batches(begin: int, end: int, ranges: Sequence[Range]) -> list[tuple[int, int, list[memoryview]]]:
    """Return the file offset, the byte count and the buffers of each system call from `begin` to `end`."""
    # Receives unwanted bytes, and is reused by each batch. Not zeroed, because usually only a page or two is touched.
    scratch = np.empty(_PIECE, np.uint8).data
    batches: list[tuple[int, int, list[memoryview]]] = []
    following = iter([(each.at, each.end, view_of(each.data)) for each in ranges if each.data is not None])
    nothing = end, end, _NO_BUFFER
    first, last, view = next(following)
    at = begin
    while at < end:
        start = at
        stop = min(at + _PIECE, end)
        used = 0
        buffers: list[memoryview] = []
        while at < stop and len(buffers) < _BUFFERS_AT_ONCE:
            if at < first:
                until = min(first, stop)
                buffers.append(scratch[used : (used := used + until - at)])
                at = until
            else:
                buffers.append(view[at - first : stop - first])
                at = min(last, stop)
                if at == last:
                    first, last, view = next(following, nothing)
        batches.append((start, at - start, buffers))
    return batches


# ---- where the bytes go ---------------------------------------------------------------------------------------


def _keep_value(values: dict[str, bytes], item: Item, data: torch.Tensor) -> None:
    value = bytes(view_of(data))
    if digest_of(value) != item.digest:
        raise BadShard(f"{item.fqn}, a value of its file {item.file}, is corrupt: its digest differs")
    values[item.fqn] = value


def _ranges_of_chunk(read: ChunkRead) -> Iterable[Range]:
    """Return the ranges from the first to the last wanted element of a saved chunk."""
    need = read.need
    item = read.item
    parts = read.parts
    dtype = dtype_of(item.dtype)
    chunk = Box(item.offsets or (), item.sizes)
    spans = [span(part, chunk) for part in parts]
    first = min(begin for begin, _ in spans)
    end = max(last for _, last in spans)
    at = item.data_at + first * dtype.itemsize
    nbytes = (end - first) * dtype.itemsize
    if len(parts) == 1 and parts[0].volume == end - first and (target := need.part(parts[0])).is_contiguous():
        if need.direct and need.dtype == dtype:
            return (Range(item.file, at, at + nbytes, target),)
        return _runs(item, at, nbytes, dtype, target.view(-1))
    pieces = [(part, begin - first) for part, (begin, _) in zip(parts, spans, strict=True)]
    finish = partial(_copy_parts, need, dtype, strides_of(chunk.sizes), pieces)
    return (Range(item.file, at, at + nbytes, finish=finish),)


def _runs(item: Item, at: int, nbytes: int, dtype: torch.dtype, target: torch.Tensor) -> Iterator[Range]:
    """Yield ranges that fill `target` in order, each within one file chunk, so that buffers stay small."""
    size = dtype.itemsize
    end = at + nbytes
    begin = at
    while begin < end:
        # In an unaligned file an element may span two chunks, so the range is not split.
        until = end if at % size else min(end, (begin // CHUNK + 1) * CHUNK)
        copy = partial(_copy_run, item.fqn, target[(begin - at) // size : (until - at) // size], dtype)
        yield Range(item.file, begin, until, finish=copy, pinned=target.is_cuda)
        begin = until


def _copy_run(name: str, target: torch.Tensor, dtype: torch.dtype, data: torch.Tensor) -> None:
    convert_into(name, target, data.view(dtype))


def _copy_parts(
    need: RequiredTensor,
    dtype: torch.dtype,
    strides: tuple[int, ...],
    pieces: Sequence[tuple[Box, int]],
    data: torch.Tensor,
) -> None:
    """Copy bytes just read into a tensor. pieces: boxes, each with the index of its first element in `data`."""
    elements = data.view(dtype)
    try:
        for part, begin in pieces:
            convert_into(need.fqn, need.part(part), elements.as_strided(part.sizes, strides, begin))
    except RuntimeError as error:
        error.add_note(f"while {need.fqn} was filled")
        raise
