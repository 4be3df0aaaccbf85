"""Takes a shard out of the trainer's memory, in one of the ways that `CopyMode` lists.

The stager decides nothing about a checkpoint, and does not know its client. The client passes a function that starts to
track the checkpoint, which the stager calls before any outcome can arrive.

An interrupt can arrive at any line. So a staging buffer is filled, tracked and handed over in one atomic block, and a
buffer that was acquired before that block is taken back by the next round (`Staging.take_back`).
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from time import monotonic

from msgspec.structs import replace

from ...protocol.checkpoints import BUSY, Tier
from ..collective_errors import check_collectives
from ..format.directory_key import holds_keys
from ..format.names import named
from ..save_plan import CopyMode, SaveReason
from ..state.layout import Layout
from ..state.values import dump_each
from ..storage.location import location_of
from ..writer.messages import Failed, Hashed, WriteSave, Written
from ..writer.transfer import Transfer
from .background_copy import BackgroundCopy
from .buffers import BuffersBusy, Prepared, Unavailable
from .handle import Saving
from .pipeline import Pipeline
from .request import SaveRequest, Shard
from .staging_buffer import StagingBuffer, StagingError
from .streaming import StreamedShard

Track = Callable[[WriteSave, Collection[Tier]], Saving]
"""Starts to track a shard on the given tiers, and returns its handle."""

TENTATIVE_TRIES = 3
"""How often a write is tried while the ranks wait for it although they could train on."""
_NAMES_LOGGED = 5


class NoStagingMemory(Exception):
    """No staging buffer fits in memory. The message says why."""

    is_deliberate = True


class Stager:
    """Takes the shards of one process out of the trainer's memory, and starts their writes."""

    def __init__(self, pipeline: Pipeline) -> None:
        self._pipeline = pipeline
        self._logged_foreign: set[str] = set()

    def stage(self, request: SaveRequest, shard: Shard, track: Track, *, waits: bool) -> Saving:
        """Copy a shard into a staging buffer for the writer process, and return the result of `track`.

        Args:
            waits: Wait for a staging buffer if all are busy.

        Raises:
            Unavailable: All staging buffers are busy.
            NoStagingMemory: No staging buffer fits in memory.
        """
        pipeline = self._pipeline
        context = request.context
        queued_at = monotonic()
        prepared, buffer = self._acquire(request, shard, waits=waits)
        queued_s = monotonic() - queued_at
        with context.atomic():
            prepared.staging.hold(buffer)
            try:
                self._register(buffer)
                order = self._order(request, shard, queued_s)
                order = replace(order, layout=prepared.number, buffer_id=buffer.index)
                remaining_copy = self._fill(buffer, prepared.layout, request, shard)
                # After `_fill`, which has waited for the device, so that a collective that has failed is known.
                check_collectives()
                pipeline.staged_step = request.save.step
                saving = track(order, order.tiers)
            except BaseException:
                prepared.staging.release(buffer.index)
                raise
            if remaining_copy is None:
                pipeline.hand_over(order, context)
            else:  # the writer receives the buffer only when it is verified
                pipeline.overlap.start(remaining_copy, partial(pipeline.hand_over, order, context))
        self._warn_about_memory(buffer, prepared.staging.shortage)
        return saving

    def _acquire(self, request: SaveRequest, shard: Shard, *, waits: bool) -> tuple[Prepared, StagingBuffer]:
        """Take a free staging buffer that is laid out for `shard`. Raises Unavailable, NoStagingMemory."""
        pipeline = self._pipeline
        limit_s = pipeline.settings.save_timeout if waits else 0.0
        omitted = shard.omitted_names
        try:
            with request.context.atomic():
                prepared = pipeline.buffers.take_prepared(omitted)
            buffer = pipeline.await_writer(prepared.staging.acquire, limit_s)
        except StagingError as error:
            raise NoStagingMemory(str(error)) from error
        if buffer is not None:
            return prepared, buffer
        busy = BUSY[bool(prepared.staging.shortage)]
        if waits:
            raise Unavailable(f"after {limit_s:g} s, {busy}")
        raise BuffersBusy(busy)

    def _register(self, buffer: StagingBuffer) -> None:
        """Let the writer process map the buffer, unless it has done so with the present size."""
        if buffer.known_size != buffer.size:
            self._pipeline.writer.use_buffer(buffer.index, buffer.fd, buffer.size)
            buffer.known_size = buffer.size

    def _warn_about_memory(self, buffer: StagingBuffer, shortage: str | None) -> None:
        if buffer.pinning.failure:
            self._pipeline.warn_once(
                "pinning",
                f"cannot pin {buffer.size:,} bytes of staging memory ({buffer.pinning.failure}), so copies from the GPU"
                " are slower; check the node's free memory and `ulimit -l`",
            )
        if shortage:
            text = f"using one staging buffer instead of two, so saves cannot overlap: {shortage}"
            self._pipeline.warn_once("memory", text)

    def _fill(self, buffer: StagingBuffer, layout: Layout, request: SaveRequest, shard: Shard) -> BackgroundCopy | None:
        """Copy tensors into `buffer`. Return the copy of those that are left for the next step, if there are any."""
        if request.plan.copy is CopyMode.OVERLAPPED:
            return self._pipeline.overlap.fill(buffer, layout, shard.flat, request.context, shard.checksums)
        buffer.fill(layout.sources(shard.flat))
        return None

    def stream(self, request: SaveRequest, shard: Shard, track: Track) -> Saving:
        """Wait for the pending checkpoints, and then write a shard without a staging buffer while training waits."""
        pipeline = self._pipeline
        limit_s = pipeline.settings.save_timeout
        layout = shard.layout.without(shard.omitted_names)
        queued_at = monotonic()
        for earlier in pipeline.pending.unfinished():
            pipeline.await_writer(earlier.wait, limit_s)
        order = self._order(request, shard, queued_s=monotonic() - queued_at)
        stream = StreamedShard(order, layout, shard.flat, Transfer.of(order), pipeline.send_report)
        stream.pause = partial(request.context.pause, limit_s)
        outcomes: list[Written | Failed] = []
        saving = None
        try:
            outcomes.extend(stream.save(self._await_writers))
        finally:
            stream.close()
            if outcomes:  # also after an interrupt, because a rescue must not write a reported tier again
                saving = track(order, [outcome.tier for outcome in outcomes])
                for outcome in outcomes:
                    pipeline.pending.settle(outcome)
        assert saving is not None
        return saving

    def _await_writers(self, hashed: Hashed) -> Sequence[int]:
        """Compare checksums with the other ranks, and return who writes each tensor; see `AssignWriters`."""
        replicas = self._pipeline.replicas
        if replicas is None:
            return ()
        return replicas.await_writers(hashed)

    def _order(self, request: SaveRequest, shard: Shard, queued_s: float) -> WriteSave:
        """Pickle the values that are no tensors, and return the order. queued_s: the wait for earlier checkpoints."""
        values, foreign = dump_each(shard.flat.values)
        self._log_foreign(foreign)
        writers = None
        if request.plan.reason is SaveReason.STANDBY:
            writers = ()  # the checksums cannot be compared after a fault
        return replace(
            request.order(shard.flat, values, seal=bool(foreign)),
            omitted=shard.omitted,
            queued_s=queued_s,
            has_durable=self._pipeline.settings.save is not None,
            max_tries=TENTATIVE_TRIES if request.context.orders.is_tentative() else 0,
            writers=writers,
        )

    def _log_foreign(self, foreign: Mapping[str, frozenset[str]]) -> None:
        """Log early which values will need `trust=True`. Each rank logs each name once, as names may differ by rank.

        foreign: for each such value, the names of the classes and functions that its pickle refers to.
        """
        if self._logged_foreign.issuperset(foreign):
            return
        self._logged_foreign.update(foreign)
        referenced = sorted({name for names in foreign.values() for name in names})
        examples = ", ".join(referenced[:_NAMES_LOGGED])
        key = "thanks to the key in the checkpoint directory"
        if not holds_keys(location_of(self._pipeline.settings.save or "")):
            key = "if all nodes have the same PERDURE_SIGNING_KEY or, for a bucket, share the home directory"
        self._pipeline.log(
            "debug",
            f"other users need restore(state, trust=True) for {named(sorted(foreign))}, because unpickling runs code "
            f"({examples}); this user's later jobs do not, {key}",
        )
