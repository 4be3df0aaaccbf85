"""Writes the shards of a *rescue*: the checkpoint that the survivors of a fault save before the next round.

The result is an ordinary checkpoint. A survivor also writes the shards of the dead replicas that it stands in for. Such
a shard is small: it has the dead rank's own values, and names the replicas that wrote its large tensors, with their
checksums. There is no store after a fault, so the writers of replicated tensors follow from the list of replicas.

If the controller allows it, the rank copies its own shard into a free staging buffer and leaves it to its writer
process. The replicas of each node then divide the whole state, so that the next round finds it in the node's memory.
That copy comes first, because it also yields the checksums (`rescue_copy.py`). Its write begins last, so that no small
shard waits behind it. All other shards are streamed (`streaming.py`), so a rescue neither needs a staging buffer nor
waits for one.

The round has ended, so no interrupt arrives here.
"""

from collections.abc import Callable, Mapping, Sequence, Set
from contextlib import closing, suppress
from functools import partial
from time import monotonic
from typing import Any, NamedTuple

from msgspec.structs import replace
from torch import Tensor

from ...protocol.checkpoints import SaveEvent, SaveReport, Tier
from ...protocol.host.directory_trial import TRIAL_S, within
from ...protocol.reports.rescue import RescueOffer, RescueOrder
from ..save_plan import CopyMode, SavePlan, SaveReason, WhenBusy
from ..state.flatten import Flat, is_same_view
from ..state.garbage import collection_paused
from ..state.layout import PAGE, Layout, build_layout
from ..state.ownership import writers_of
from ..state.values import dump_each
from ..storage.location import location_of, storage
from ..writer.messages import WriteSave
from ..writer.transfer import Transfer, WriteTimeout
from .buffers import describe_layout
from .handle import Saving
from .pipeline import Pipeline
from .request import SaveRequest
from .rescue_copy import RescueCopy
from .staging_buffer import StagingError
from .standby_shards import StandbyShards
from .streaming import StreamedShard

PLAN = SavePlan(SaveReason.RESCUE, tuple(Tier), CopyMode.STREAMED, WhenBusy.SKIP)
"""The controller's order chooses among these tiers, and may allow staging."""
LAYOUT = -1
"""The id under which the writer process knows the layout of a rescue."""


class Rescues:
    """The rescues of one process."""

    def __init__(self, pipeline: Pipeline, standby_shards: StandbyShards) -> None:
        self._pipeline = pipeline
        self._standby_shards = standby_shards
        self._streamed: set[tuple[int, Tier]] = set()
        """The rank and tier of each shard that the attempts at the latest rescue have streamed."""

    def with_staging(self, offer: RescueOffer) -> RescueOffer:
        """Add to `offer` whether its step can be staged, and to which tiers it is being written."""
        pipeline = self._pipeline
        for saving in pipeline.pending.unfinished():
            if saving.step == offer.step and saving.save.round == offer.round:
                offer = replace(offer, writing=tuple(tier for tier in Tier if not saving.wait_for(tier, 0.0)))
        if offer.step in pipeline.pending.steps:  # also as a standby checkpoint
            offer = replace(offer, saving=True)
        staging = pipeline.buffers.staging
        if staging is None or not pipeline.writer.serves_readers:
            return offer
        # Without a free buffer, the step can be staged only if an ordinary checkpoint has done so already.
        if staging.is_busy and not self._standby_shards.kept and pipeline.pending.steps.get(offer.step) is None:
            return offer
        has_chunks = not all(item.is_per_rank for item in staging.layout.items)
        return replace(offer, staging_bytes=max(staging.layout.buffer_bytes, 1), has_chunks=has_chunks)

    def write(
        self,
        order: RescueOrder,
        ranks: Sequence[int],
        state_of: Callable[[int], Mapping[str, Any]],
        writers: Sequence[int],
        nodes: Mapping[int, int] | None = None,
    ) -> None:
        """Write or stage shards after a fault. Raises an exception that says why that has failed.

        Args:
            order: The controller's order.
            ranks: This rank, and then the dead ranks that it stands in for.
            state_of: Returns the state of one of those ranks.
            writers: The replicas that share the large plain tensors. If empty, each shard has all of its tensors.
            nodes: The node of each replica, dead or alive.
        """
        pipeline = self._pipeline
        began = monotonic()
        context = pipeline.current_context()
        pipeline.overlap.finish()
        pipeline.end_store_threads()  # otherwise the writer process would wait for the checksums of dead ranks
        # A later attempt at the same rescue skips the shards that are written already.
        if order.attempt == 0:
            self._streamed.clear()
        own_checkpoint = pipeline.pending.get(context.save_id(order.step))
        shards = RescueWriter(pipeline, order, began, writers, nodes or {}, self._streamed)
        with closing(shards), collection_paused():
            if order.stages and own_checkpoint is None and self._is_writable(order.tiers[0]):
                self._standby_shards.give_way(context.save_id(order.step))
                shards.stage(state_of(context.rank), order.tiers[0])
            wanted = order.tiers
            failure: Exception | None = None
            # This rank's own shard comes last, so that no small shard waits behind it.
            for rank in reversed(ranks):
                tiers = [tier for tier in wanted if (rank, tier) not in self._streamed]
                if rank == context.rank and own_checkpoint is not None and not order.starts_over:
                    covered = self._covered_tiers(own_checkpoint, order, began)
                    tiers = [tier for tier in tiers if tier not in covered]
                try:
                    if tiers:
                        shards.write(rank, state_of, tiers)
                except Exception as error:
                    if (rank, order.tiers[0]) not in self._streamed:
                        raise
                    failure = error  # only the second tier has failed, so the first still gets the other shards
                    wanted = order.tiers[:1]
        if failure is not None:
            raise failure

    def _covered_tiers(self, own_checkpoint: Saving, order: RescueOrder, began: float) -> frozenset[Tier]:
        """Return the tiers on which the rank's earlier write has not failed. Wait for it, unless it may stay staged."""
        wait = partial(own_checkpoint.wait_for, order.tiers[0])
        stays_staged = order.stages and (wait(0.0) or self._is_writable(order.tiers[0]))
        left_s = began + order.total_s - monotonic()
        if not stays_staged and not self._pipeline.await_writer(wait, order.limit_s, left_s):
            raise TimeoutError(f"its own checkpoint was not written within {monotonic() - began:.3g} s")
        return own_checkpoint.tiers.difference(own_checkpoint.failures)

    def _is_writable(self, tier: Tier) -> bool:
        """Test the local disk. A staged write fails only once the state is gone, and no other tier can take it."""
        directory = self._pipeline.settings.local
        staging = self._pipeline.buffers.staging
        if tier is not Tier.LOCAL or directory is None or staging is None:
            return True
        check = partial(storage(location_of(directory)).check_space, staging.layout.buffer_bytes)
        return not within(TRIAL_S, check, "no answer")


class _Division(NamedTuple):
    """How replicas divide the large plain tensors. Both are empty if each shard has all of its tensors.

    stagers: the replica that stages each tensor on this node.
    writers: the replica that writes each tensor.
    """

    stagers: dict[str, int]
    writers: dict[str, int]


class RescueWriter:
    """Writes the shards of one rescue on one rank. Call `close` afterwards."""

    def __init__(
        self,
        pipeline: Pipeline,
        order: RescueOrder,
        began: float,
        writers: Sequence[int],
        nodes: Mapping[int, int],
        streamed: set[tuple[int, Tier]],
    ) -> None:
        """streamed: receives the rank and tier of each shard that is streamed."""
        self._streamed = streamed
        self._pipeline = pipeline
        self._context = pipeline.current_context()
        self._request = SaveRequest(
            save=self._context.save_id(order.step),
            plan=PLAN,
            context=self._context,
            began=began,
            settings=pipeline.settings_of(order.step),
        )
        self._transfer = Transfer(began, self._context.world_size, order.limit_s, order.total_s)
        self._writers = writers
        self._nodes = nodes
        self._borrowed: RescueCopy | None = None
        self._staged_order: WriteSave | None = None
        """Set once the borrowed buffer has this rank's shard."""
        self._is_atomic = pipeline.buffers.is_atomic
        self._hashed: dict[str, tuple[Tensor, bytes]] = {}
        """The large tensors of the previous shard. The next shard has the same ones, so they are hashed only once."""

    def write(self, rank: int, state_of: Callable[[int], Mapping[str, Any]], tiers: Sequence[Tier]) -> None:
        """Write the shard of `rank` and report it, or start its write if it is staged."""
        if rank == self._context.rank and self._staged_order is not None and self._borrowed is not None:
            state_of(rank)  # modules may outlive the round, and must not keep a replica's buffers
            self._hand_over(self._staged_order, self._borrowed, tiers)
        else:
            self._stream(rank, self._pipeline.flatten(state_of(rank), rank), tiers)

    def _stream(self, rank: int, flat: Flat, tiers: Sequence[Tier]) -> None:
        self._transfer.advance()  # the wait for an earlier write has had its own deadline
        layout = build_layout(flat, rank, self._context.world_size, atomic=self._is_atomic)
        known = self._known_checksums(flat)
        order = self._order(rank, flat)
        sizes = _shareable_sizes(layout)
        division = self._divide(sizes)
        stream = StreamedShard(order, layout, flat, self._transfer, self._pipeline.send_report)
        with closing(stream):
            checksums, _ = stream.hash(tiers[0], known)
            self._hashed = {
                name: (flat.tensors[name], checksum) for name, checksum in zip(sizes, checksums, strict=True)
            }
            if division.writers:
                stream.contents.assign(list(division.writers.values()))
            for tier in tiers:
                self._pipeline.send_report(stream.write(tier))
                self._streamed.add((rank, tier))

    def _known_checksums(self, flat: Flat) -> dict[str, bytes]:
        return {
            name: checksum
            for name, (tensor, checksum) in self._hashed.items()
            if name in flat.tensors and _is_same_memory(tensor, flat.tensors[name])
        }

    def _order(self, rank: int, flat: Flat) -> WriteSave:
        values, foreign = dump_each(flat.values)
        return replace(self._request.order(flat, values, seal=bool(foreign)), rank=rank)

    def _divide(self, sizes: Mapping[str, int]) -> _Division:
        """Divide the tensors among the replicas. The result lists them in the order of `sizes`."""
        if not self._writers:
            return _Division({}, {})
        ranks_by_node: dict[int, list[int]] = {}
        for rank in self._writers:
            ranks_by_node.setdefault(self._nodes.get(rank, 0), []).append(rank)
        nodes = list(ranks_by_node.values())
        parts_by_count = {count: _split(sizes, count) for count in {len(ranks) for ranks in nodes}}

        def holder(name: str, ranks: list[int]) -> int:
            """Return which of a node's ranks has the tensor in its part."""
            return ranks[parts_by_count[len(ranks)][name]]

        # The nodes take turns within each rank's part, so that all ranks write.
        first_parts = parts_by_count[len(nodes[0])]
        ordered = sorted(sizes, key=lambda name: (first_parts[name], -sizes[name], name))
        writing_node = {name: nodes[turn % len(nodes)] for turn, name in enumerate(ordered)}
        own_node = ranks_by_node[self._nodes.get(self._context.rank, 0)]
        return _Division(
            stagers={name: holder(name, own_node) for name in sizes},
            writers={name: holder(name, writing_node[name]) for name in sizes},
        )

    # ---- this rank's own shard, if it is staged ---------------------------------------------------------------

    def stage(self, state: Mapping[str, Any], tier: Tier) -> None:
        """Copy this rank's shard into a staging buffer, if one can take it. tier: the one that is written first."""
        pipeline = self._pipeline
        rank = self._context.rank
        # The writer process takes each checkpoint only once, so the shard is streamed instead.
        if pipeline.writer.is_writing(self._request.save):
            return
        flat = pipeline.flatten(state, rank)
        whole = build_layout(flat, rank, self._context.world_size, atomic=self._is_atomic)
        sizes = _shareable_sizes(whole)
        division = self._divide(sizes)
        omitted: dict[str, int] = {}
        # With the algorithm `atomic`, each rank's local shard must have all its tensors.
        if not self._is_atomic:
            omitted = {name: stager for name, stager in division.stagers.items() if stager != rank}
        order = self._order(rank, flat)
        checksums = self._copy(flat, whole, omitted.keys(), order.report(SaveEvent.PROGRESS, tier))
        if checksums is None:
            return
        self._hashed = {name: (flat.tensors[name], checksums[name]) for name in sizes}
        # `ShardContents.assign` expects the writers of the staged tensors first, and then those of the omitted ones.
        staged = [name for name in division.writers if name not in omitted]
        self._staged_order = replace(
            order,
            layout=LAYOUT,
            omitted=tuple((name, checksums[name], stager) for name, stager in omitted.items()),
            writers=tuple(division.writers[name] for name in (*staged, *omitted)),
            checksums=tuple(checksums.items()),
        )

    def _copy(self, flat: Flat, whole: Layout, omitted: Set[str], progress: SaveReport) -> dict[str, bytes] | None:
        """Fill a borrowed staging buffer, and return all checksums. None if no buffer is free, or memory is short."""
        staging = self._pipeline.buffers.staging
        layout = whole.without(omitted)
        buffer = None
        with suppress(StagingError):
            if staging is not None:
                buffer = staging.borrow(layout)
        if buffer is None:
            return None
        transfer = self._transfer
        transfer.advance()
        self._borrowed = RescueCopy(flat, layout, buffer, transfer.advance)
        work = partial(self._borrowed.run, whole)
        try:
            with closing(self._borrowed):
                return transfer.run(work, transfer.reporting(progress, self._pipeline.send_report))
        except WriteTimeout:  # also an OSError, but it leaves no time for streaming
            raise
        except OSError:
            self.close()
            return None

    def _hand_over(self, order: WriteSave, copy: RescueCopy, tiers: Sequence[Tier]) -> None:
        """Leave the staged shard with the writer process, which releases its buffer."""
        writer = self._pipeline.writer
        order = replace(
            order,
            buffer_id=copy.buffer.index,
            local_dir=order.local_dir if Tier.LOCAL in tiers else None,
            durable_dir=order.durable_dir if Tier.DURABLE in tiers else None,
        )
        peers = [rank for rank, node in self._nodes.items() if node == self._nodes[order.rank]]
        writer.use_layout(describe_layout(copy.layout, LAYOUT), peers)
        writer.use_buffer(copy.buffer.index, copy.buffer.fd, max(copy.layout.buffer_bytes, PAGE))
        self._pipeline.pending.add_rescue(order.save, order.tiers, self._context)
        writer.write(order)
        self._borrowed = None
        writer.offer()

    def close(self) -> None:
        """Release a borrowed buffer that the writer process has not got, as soon as no thread writes to it."""
        staging = self._pipeline.buffers.staging
        if self._borrowed is not None and staging is not None:
            index = self._borrowed.buffer.index
            self._borrowed.ended.add_done_callback(lambda _: staging.release(index))
        self._borrowed = None


def _shareable_sizes(layout: Layout) -> dict[str, int]:
    """Return the size of each tensor that replicas may hold too."""
    items = (layout.items[number] for number in layout.shareable)
    return {item.fqn: item.nbytes for item in items}


def _split(sizes: Mapping[str, int], count: int) -> dict[str, int]:
    """Divide tensors into `count` parts of similar size, and return the number of each one's part."""
    parts = tuple(range(count))
    return writers_of({name: (parts, nbytes) for name, nbytes in sizes.items()})


def _is_same_memory(one: Tensor, other: Tensor) -> bool:
    return one.data_ptr() == other.data_ptr() and is_same_view(one, other)
