"""Writes a shard straight from the trainer's tensors, while the training thread waits.

The files are the same as those from a staging buffer, but only one chunk is in memory at a time. This serves rescues,
and states for which no staging buffer fits. If the wait ends early, the tensors may change. The shard is then never
completed, because `Transfer.check` fails from that moment on.
"""

import threading
from bisect import bisect_left
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import partial
from time import monotonic
from weakref import WeakValueDictionary

from ...protocol.checkpoints import SaveEvent, SaveReport, ShardFailure, Tier
from ...protocol.host.text import clip
from ..collective_errors import check_collectives
from ..format.directory_key import NoKey, make_key
from ..format.sidecar import CHUNK
from ..state.flatten import Flat
from ..state.layout import PAGE, Layout
from ..storage.location import absolute_location, location_of, storage
from ..writer.messages import WHY_LIMIT, Failed, Hashed, WriteSave, Written
from ..writer.shard_contents import ChecksumList, ShardContents, Span
from ..writer.shard_file import ByteMemory, ByteSource, ShardUnwritable, WrittenShard, write_shard
from ..writer.transfer import POLL_S, OnReport, Transfer
from .buffers import describe_layout
from .tensor_reader import TensorReader

_writing: "WeakValueDictionary[tuple[str, int], threading.Lock]" = WeakValueDictionary()
"""A lock for each directory and rank. An abandoned write removes its files, whose names a rescue uses again."""


class _TensorFile:
    """The bytes that some spans of a filled staging buffer would have. Each span consists of whole items."""

    def __init__(self, layout: Layout, reader: TensorReader, spans: Sequence[Span]) -> None:
        self._layout = layout
        self._reader = reader
        self._spans = spans
        self.size = sum(end - start for start, end in spans)

    def parts(self) -> Iterator[bytes | memoryview]:
        items = {item.at: item for item in self._layout.items}  # tied tensors share a position
        starts = sorted(items)
        for start, end in self._spans:
            for at in starts[bisect_left(starts, start) : bisect_left(starts, end)]:
                item = items[at]
                frame = self._layout.frames[item.fqn]
                yield frame.head
                if item.nbytes:
                    yield from self._reader.pieces(item.fqn)
                yield frame.tail + bytes(-item.length % PAGE)

    def chunks(self) -> Iterator[Sequence[memoryview]]:
        chunk = memoryview(bytearray(min(CHUNK, self.size)))
        used = 0
        for part in self.parts():
            rest = memoryview(part)
            while rest:
                count = min(len(rest), CHUNK - used)
                chunk[used : used + count] = rest[:count]
                rest = rest[count:]
                used = (used + count) % CHUNK
                if not used:
                    yield [chunk]
        if used:
            yield [chunk[:used]]


class StreamedShard:
    """One shard. Call `save`, or `hash` and then `write` for each tier. Call `close` afterwards.

    pause: wraps each short wait for the writing thread.
    """

    def __init__(
        self,
        order: WriteSave,
        layout: Layout,
        flat: Flat,
        transfer: Transfer,
        send_report: OnReport,
    ) -> None:
        self.contents = ShardContents(order, describe_layout(layout, 0))
        self.pause: Callable[[], AbstractContextManager[None]] = nullcontext
        self._order = order
        self._layout = layout
        self._transfer = transfer
        self._send_report = send_report
        self._reader = TensorReader(flat.tensors | flat.local)

    def close(self) -> None:
        self._reader.close()

    def save(self, assign: Callable[[Hashed], Sequence[int]]) -> Iterator[Written | Failed]:
        """Do what the writer process does for a staged shard, without retries, and yield the outcome for each tier.

        assign: compares the checksums with those of the other ranks; see `AssignWriters` for its result.
        """
        order = self._order
        began = monotonic()
        self._reader.synchronize()
        check_collectives()
        for tier in order.tiers:
            try:
                # Hash once for all tiers, but inside the `try`, so that an error becomes an outcome.
                if tier is order.tiers[0]:
                    checksums, sizes = self.hash(tier, {})
                    writers = assign(Hashed(order.save, checksums, sizes, order.gather_s(monotonic() - began)))
                    if writers:
                        self.contents.assign(writers)
                report = self.write(tier)
            except (ShardUnwritable, OSError) as error:  # after a WriteTimeout, the other tier fails too
                number = error.code if isinstance(error, ShardUnwritable) else error.errno
                yield Failed(order.save, tier, clip(str(error), WHY_LIMIT), ShardFailure.of_errno(number))
            else:
                self._send_report(report)
                yield Written(order.save, tier, report.nbytes, report.digest, report.seconds, reported=True)

    def hash(self, tier: Tier, known: Mapping[str, bytes]) -> ChecksumList:
        """See `ShardContents.hash`. tier: the one that is written first. known: checksums that exist, by name."""
        hashed = (self._layout.items[number] for number in self._layout.hashed)
        items = [item for item in hashed if item.fqn not in known]
        found = {**known, **self._run(partial(self._reader.checksums, items, self._transfer.advance), tier)}
        return self.contents.hash(lambda item: found[item.fqn])

    def write(self, tier: Tier) -> SaveReport:
        """Write the shard to `tier`, and return the report of that. Raises ShardUnwritable, WriteTimeout."""
        files = self._run(partial(self._write, tier), tier)
        return self._transfer.written(self._order.report(SaveEvent.WRITTEN, tier), files)

    def _run[T](self, work: Callable[[], T], tier: Tier) -> T:
        wait = self._transfer.reporting(self._order.report(SaveEvent.PROGRESS, tier), self._send_report)

        def wait_paused(thread: threading.Thread) -> None:
            with self.pause():
                wait(thread)

        return self._transfer.run(work, wait_paused)

    def _write(self, tier: Tier) -> WrittenShard:
        order = self._order
        contents = self.contents
        transfer = self._transfer
        key = None
        if order.seal and order.home is not None:
            with suppress(NoKey):  # a later job then needs `trust=True`
                storage(location_of(order.home)).make()
                key = make_key(location_of(order.home))
        sources: list[ByteSource] = [_TensorFile(self._layout, self._reader, contents.spans(tier))]
        if contents.values:
            sources.append(ByteMemory(contents.values))
        transfer.begin_tier(sum(source.size for source in sources))
        directory = absolute_location(order.directory(tier))
        sidecar = partial(contents.sidecar, tier, key)
        optional = order.is_optional(tier)
        lock = _writing.setdefault((directory, order.rank), threading.Lock())
        # The holder may be stuck on a frozen disk, so keep checking the deadline.
        while not lock.acquire(timeout=POLL_S):
            transfer.check()
        try:
            return write_shard(
                directory, order.rank, sources, sidecar, transfer.check, transfer.advance, is_optional=optional
            )
        finally:
            lock.release()
