"""The third pass of a restore: reads what is planned of each shard, verifies it, and puts it where it belongs.

Bytes go straight into a tensor's own memory where they lie there in the order of the file; everything else (another
device or dtype, strides, a part of a saved chunk that is no single run) takes a buffer and one copy.

A chunk of CHUNK bytes is what one digest covers. It is read once, scattered straight to where its bytes belong (a
range's own buffer, or scratch for what nobody asked for), hashed, and compared. So a range is verified, and finished,
when all its chunks are; bytes that turn out wrong may already lie in a range's buffer, and then BadShard is raised.

Reading and hashing run without the GIL, in pieces that are hashed while they still are in a core's cache. Smaller ones
than these were slower: threads that take turns at the GIL more often wait for each other.
"""

import os
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from itertools import chain, groupby, pairwise
from operator import attrgetter
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import torch
import xxhash

from ..format.names import data_name
from ..format.sidecar import CHUNK, DataFile, Item, digest_of
from ..state.boxes import Box, span, strides_of
from ..state.memory import view_of
from .locate import BadShard, FoundShard, Unreadable, dtype_of
from .plan import ChunkRead, Need

_BUFFERS_AT_ONCE = 512
"""Of one system call; the kernel takes at most 1024."""
_PIECE = 1 << 20
"""Bytes of one system call."""
_AHEAD = 32
"""Chunks that are laid out in one go. One at a time took twice as long: each read drives the interpreter out of the
core's cache, and the other threads wait for the GIL meanwhile."""
_NO_BUFFER = memoryview(b"")


class Range(msgspec.Struct):
    """Bytes that lie together in a file of a shard, and where they go.

    file: its number.
    at, end: where they are in it.
    data: the contiguous CPU tensor that they go to. With `finish` it is made for the first byte, and let go at the end.
    finish: is called with that tensor of bytes once all of it is verified.
    pinned: of that tensor.
    """

    file: int
    at: int
    end: int
    data: torch.Tensor | None = None
    finish: Callable[[torch.Tensor], None] | None = None
    pinned: bool = False
    chunks_verified: int = 0

    def chunk_verified(self) -> torch.Tensor | None:
        """Its data, if that is complete now. Under the reader's lock."""
        self.chunks_verified += 1
        if self.chunks_verified <= (self.end - 1) // CHUNK - self.at // CHUNK:
            return None
        complete, self.data = self.data, None
        return complete


class ShardReader:
    """Threads, for all shards that one rank reads."""

    def __init__(self, threads: int | None = None) -> None:
        self._threads = threads or min(4, len(os.sched_getaffinity(0)))
        self._pool = ThreadPoolExecutor(self._threads, "perdure-restore")
        self._lock = threading.Lock()
        self.nbytes = 0
        """Bytes read and verified so far."""

    def close(self) -> None:
        self._pool.shutdown(wait=True, cancel_futures=True)

    def read_values(self, shard: FoundShard, items: Iterable[Item]) -> dict[str, bytes]:
        """The pickled values of these items of the shard, by name. Raises BadShard."""
        found: dict[str, bytes] = {}
        ranges = (
            Range(item.file, item.at, item.at + item.length, finish=partial(_keep_value, found, item))
            for item in sorted(items, key=attrgetter("file", "at"))
        )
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
        self._read(shard, chain.from_iterable(map(_ranges_of_chunk, in_order)))
        for default, callers in streams:
            callers.wait_stream(default)

    def _read(self, shard: FoundShard, ranges: Iterable[Range]) -> None:
        """Read all ranges, which come in the order of the shard's files.

        Raises BadShard; what is in the buffers is worth nothing then. However it ends, no thread writes afterwards.
        """
        chunks, taking, ended = _laid_out(shard, ranges), threading.Lock(), threading.Event()
        at_work = [threading.Lock() for _ in range(self._threads)]

        def work(own: threading.Lock) -> None:
            with own:
                try:
                    while not ended.is_set():
                        with taking:
                            following = next(chunks, None)
                        if following is None:
                            return
                        self._chunk(following)
                except OSError as error:
                    raise Unreadable(f"{error}") from error
                finally:
                    ended.set()

        jobs: list[Future[None]] = []
        try:
            jobs += [self._pool.submit(work, own) for own in at_work]
            while jobs:
                jobs.pop().result()
        finally:
            # Not by the jobs: after an interrupt in `submit` one runs of which neither they nor the pool know.
            ended.set()
            for own in at_work:
                with own:
                    pass
            jobs.clear()  # a job has its error, and that has this frame: the circle would keep the state's tensors

    def _chunk(self, chunk: "_Chunk") -> None:
        file, digest = chunk.file, xxhash.xxh3_64()
        for at, nbytes, buffers in chunk.batches:
            file.fill(at, nbytes, buffers)
            for buffer in buffers:
                digest.update(buffer)
        if digest.intdigest() != file.digests[chunk.begin // CHUNK]:
            what = f"bytes {chunk.begin} to {chunk.end}"
            raise BadShard(f"{file.path}: {what} are corrupt: their digest differs")
        with self._lock:
            self.nbytes += chunk.end - chunk.begin
            complete = [(each, data) for each in chunk.buffered if (data := each.chunk_verified()) is not None]
        for each, data in complete:
            if each.finish is not None:
                with torch.inference_mode():  # a target that was made in it can be changed in no other mode
                    each.finish(data)


class _File:
    """An open file of a shard. It is closed when nobody uses it any more, whatever interrupts the reader."""

    def __init__(self, path: Path, description: DataFile) -> None:
        self.path = path
        self.size = description.size
        self.digests = description.digests
        self._fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        size = os.fstat(self._fd).st_size
        if size != self.size or len(self.digests) != -(-size // CHUNK):
            raise BadShard(f"{path} has {size} bytes; its sidecar says {self.size}, with {len(self.digests)} digests")

    def __del__(self) -> None:
        if hasattr(self, "_fd"):
            os.close(self._fd)

    def fill(self, at: int, wanted: int, buffers: list[memoryview]) -> None:
        """Read exactly `wanted` bytes, which is what the buffers hold."""
        got = os.preadv(self._fd, buffers, at)
        if got == wanted:
            return
        rest = list(buffers)
        while got < wanted:
            at += got
            wanted -= got
            while got >= len(rest[0]):
                got -= len(rest.pop(0))
            rest[0] = rest[0][got:]
            got = os.preadv(self._fd, rest, at)
            if not got:
                raise BadShard(f"{self.path} ended at byte {at} while it was read")


class _Chunk:
    """One chunk of a file, with memory for each of its bytes."""

    def __init__(self, file: _File, number: int, ranges: list[Range]) -> None:
        self.file = file
        self.begin = number * CHUNK
        self.end = min(self.begin + CHUNK, file.size)
        self.ranges = ranges
        """They keep the memory alive that the batches point to."""
        self.buffered = [each for each in ranges if each.finish is not None]
        for each in self.buffered:
            if each.at >= self.begin:
                each.data = torch.empty(each.end - each.at, dtype=torch.uint8, pin_memory=each.pinned)
        self.batches = _batches(self.begin, self.end, ranges)

    @property
    def takes_memory(self) -> bool:
        """For buffers, or for more unwanted bytes than those between the items of a file."""
        between = sum(following.at - each.end for each, following in pairwise(self.ranges))
        around = max(self.ranges[0].at - self.begin, 0) + max(self.end - self.ranges[-1].end, 0)
        return bool(self.buffered) or between + around > _PIECE // 4


def _laid_out(shard: FoundShard, ranges: Iterable[Range]) -> Iterator[_Chunk]:
    """Each chunk that is wanted, in order. Of those that take memory only one waits for a thread."""
    ready = deque[_Chunk]()
    for file, number, inside in _chunks_of(shard, ranges):
        ready.append(_Chunk(file, number, inside))
        if len(ready) == _AHEAD or ready[-1].takes_memory:
            while ready:
                yield ready.popleft()
    while ready:
        yield ready.popleft()


def _chunks_of(shard: FoundShard, ranges: Iterable[Range]) -> Iterator[tuple[_File, int, list[Range]]]:
    """Each chunk that is wanted, in order: its file, its number, and the ranges that have a part of it."""
    for number, wanted in groupby(ranges, lambda each: each.file):
        file = _File(shard.folder / data_name(shard.rank, number), shard.files[number])
        end, present, inside = 0, 0, list[Range]()
        for each in wanted:
            if each.at < end:
                raise BadShard(f"{file.path}: two items of its sidecar share bytes at {each.at}")
            end = each.end
            while end > (present + 1) * CHUNK:
                if each.at < (present + 1) * CHUNK:
                    inside.append(each)
                if inside:
                    yield file, present, inside
                present, inside = max(present + 1, each.at // CHUNK), []
            inside.append(each)
        if inside:
            yield file, present, inside


def _batches(begin: int, end: int, ranges: Sequence[Range]) -> list[tuple[int, int, list[memoryview]]]:
    """For each system call from `begin` to `end`: where it begins in the file, its bytes, and the buffers for them."""
    # For what no range covers; each batch uses it anew. Not zeroed: mostly a page or two of it are touched.
    scratch = np.empty(_PIECE, np.uint8).data
    batches: list[tuple[int, int, list[memoryview]]] = []
    following = iter([(each.at, each.end, view_of(each.data)) for each in ranges if each.data is not None])
    nothing = end, end, _NO_BUFFER
    first, last, view = next(following)
    at = begin
    while at < end:
        start, stop, used = at, min(at + _PIECE, end), 0
        buffers: list[memoryview] = []
        while at < stop and len(buffers) < _BUFFERS_AT_ONCE:
            if at < first:
                until = first if first < stop else stop
                buffers.append(scratch[used : (used := used + until - at)])
                at = until
            elif last <= stop:
                buffers.append(view if at == first else view[at - first :])
                at = last
                first, last, view = next(following, nothing)
            else:
                buffers.append(view[at - first : stop - first])
                at = stop
        batches.append((start, at - start, buffers))
    return batches


# ---- where the bytes go ---------------------------------------------------------------------------------------


def _keep_value(values: dict[str, bytes], item: Item, data: torch.Tensor) -> None:
    value = bytes(view_of(data))
    if digest_of(value) != item.digest:
        raise BadShard(f"{item.fqn}, a value of its file {item.file}, is corrupt: its digest differs")
    values[item.fqn] = value


def _ranges_of_chunk(read: ChunkRead) -> Iterable[Range]:
    """From the first to the last element that is wanted of a saved chunk."""
    need, item, parts = read.need, read.item, read.parts
    dtype = dtype_of(item.dtype)
    same = (item.offsets, item.sizes) == need.box and parts == [need.box] and need.dtype == dtype
    if same and need.direct and need.contiguous:
        # Saved with the same layout: the common case, and not to cost more than it must.
        return (Range(item.file, item.data_at, item.data_at + item.nbytes, need.target),)
    chunk = Box(item.offsets or (), item.sizes)
    spans = [span(part, chunk) for part in parts]
    first, end = spans[0] if len(spans) == 1 else (min(spans)[0], max(last for _, last in spans))
    at, nbytes = item.data_at + first * dtype.itemsize, (end - first) * dtype.itemsize
    if len(parts) == 1 and parts[0].volume == end - first and (target := need.part(parts[0])).is_contiguous():
        if need.direct and need.dtype == dtype:
            return (Range(item.file, at, at + nbytes, target),)
        return _runs(item.file, at, nbytes, dtype, target.view(-1))
    pieces = [(part, begin - first) for part, (begin, _) in zip(parts, spans, strict=True)]
    finish = _copier(need, dtype, strides_of(chunk.sizes), pieces)
    return (Range(item.file, at, at + nbytes, finish=finish),)


def _runs(file: int, at: int, nbytes: int, dtype: torch.dtype, target: torch.Tensor) -> Iterator[Range]:
    """Ranges that fill `target` in order, each within one chunk of the file: buffers stay small, and are used again."""
    size = dtype.itemsize
    end = at + nbytes
    begin = at
    while begin < end:
        # An element that lies across two chunks, in a file that nobody aligned, is not torn apart.
        until = end if at % size else min(end, (begin // CHUNK + 1) * CHUNK)
        copy = partial(_copy_run, target[(begin - at) // size : (until - at) // size], dtype)
        yield Range(file, begin, until, finish=copy, pinned=target.is_cuda)
        begin = until


def _copy_run(target: torch.Tensor, dtype: torch.dtype, data: torch.Tensor) -> None:
    target.copy_(data.view(dtype))


def _copier(
    need: Need, dtype: torch.dtype, strides: tuple[int, ...], pieces: Sequence[tuple[Box, int]]
) -> Callable[[torch.Tensor], None]:
    """Copies each piece, which begins at an element of the range, to its place in the target."""

    def copy(data: torch.Tensor) -> None:
        elements = data.view(dtype)
        try:
            for part, begin in pieces:
                need.part(part).copy_(elements.as_strided(part.sizes, strides, begin))
        except RuntimeError as error:
            error.add_note(f"while {need.fqn} was filled")
            raise

    return copy
