"""Keeps a rank's shards of standby checkpoints in its staging buffers; `standby.py` decides which steps.

Until a fault, only the writer process and the agent know of such a shard. From then on it belongs to an ordinary
checkpoint that is under way. A shard gives its buffer up to any other checkpoint. As always, only the writer releases
the buffer.
"""

from collections.abc import Collection, Iterable
from math import inf
from time import monotonic

from msgspec.structs import replace

from ...protocol.checkpoints import SaveEvent, SaveId, SaveReport, ShardFailure, Tier
from ...protocol.optional.switches import STANDBYS
from ..state.flatten import Flat
from ..writer.messages import BufferReleased, Failed, WriteSave
from .buffers import Unavailable
from .handle import Saving
from .pipeline import Pipeline
from .request import SaveRequest, Shard
from .stagers import NoStagingMemory, Stager

RELEASE_S = 5.0
"""How long other checkpoints wait for the buffer of a dropped one. A responsive writer needs a millisecond."""


class StandbyShards:
    """The standby shards of one process. All public methods are for the training thread.

    Attributes:
        failure: Why the latest shard was skipped or lost.
    """

    def __init__(self, pipeline: Pipeline, stager: Stager) -> None:
        self._pipeline = pipeline
        self._stager = stager
        self._kept: dict[SaveId, list[SaveReport]] = {}
        """Each with the reports that withdraw it from the agent, one for each tier."""
        self._unreleased: dict[SaveId, Saving] = {}
        """Those that occupy a staging buffer, each with a handle that is done at the release."""
        self._dropped_at = 0.0
        self.failure: str | None = None
        pipeline.subscribers.append(self._on_outcome)

    @property
    @STANDBYS.tolerant(default=())
    def kept(self) -> list[SaveId]:
        """The checkpoints that a fault would have written, the oldest first."""
        return list(self._kept)

    @property
    @STANDBYS.tolerant(default=False)
    def occupy_buffers(self) -> bool:
        return bool(self._unreleased)

    # ---- staging ----------------------------------------------------------------------------------------------

    def stage(self, request: SaveRequest, flat: Flat, *, patience_s: float, needs_two_buffers: bool) -> None:
        """Copy a shard into a staging buffer. patience_s: how long to wait for the buffers' allocation.

        Raises:
            Unavailable, NoStagingMemory, StagingError, PeerSkipped: The shard is skipped.
        """
        pipeline = self._pipeline
        context = request.context
        buffers = pipeline.buffers
        shard = Shard(flat, buffers.wait(flat, context, pipeline.settings.save_timeout))
        buffers.note_division(flat)
        if buffers.is_divided and buffers.sharing is not None:
            # The topic differs from that of an ordinary checkpoint, which may follow for the same step.
            omitted = buffers.sharing.agree(f"{request.save.step}-standby", flat, shard.layout)
            shard = Shard(flat, shard.layout, omitted, buffers.sharing.checksums)
        with context.atomic():
            staging = buffers.take_prepared(shard.omitted_names).staging
        self.give_way(request.save)
        if not staging.await_allocation(patience_s):
            raise Unavailable("the staging buffers are still being allocated")
        if needs_two_buffers and staging.shortage:
            raise NoStagingMemory(staging.shortage)
        request = pipeline.optional_tier.restrict(request, shard)
        self._stager.stage(request, shard, self._keep, waits=False)

    def _keep(self, order: WriteSave, tiers: Collection[Tier]) -> Saving:
        release = Saving(order.save, [Tier.LOCAL])
        self._unreleased[order.save] = release
        failures = [order.report(SaveEvent.FAILED, tier) for tier in tiers]
        self._kept[order.save] = [replace(report, failure=ShardFailure.WITHDRAWN) for report in failures]
        return release

    # ---- dropping ---------------------------------------------------------------------------------------------

    @STANDBYS.shared()
    def give_way(self, save: SaveId) -> None:
        """Drop standby checkpoints if `save` needs the step or the staging buffer of one. Raises Unavailable."""
        pipeline = self._pipeline
        staging = pipeline.buffers.staging
        if save in self._unreleased:
            self.drop_and_wait()
            if save in self._unreleased:
                raise Unavailable("the writer process does not respond")
        # A dropped one may be about to release its buffer, and the newest one goes last.
        for below in (0, pipeline.staged_step, inf):
            if self._unreleased and staging is not None and staging.is_busy:
                with pipeline.current_context().pause(RELEASE_S):
                    self.drop(kept for kept in self.kept if kept.step < below)
                    self.await_dropped()

    @STANDBYS.shared()
    def drop_all(self) -> None:
        """Drop all standby checkpoints, so that no fault makes the writer process store them."""
        self._pipeline.overlap.finish()
        self.drop(list(self._kept))

    @STANDBYS.shared()
    def drop_and_wait(self) -> None:
        """Drop all standby checkpoints, and wait up to `save_timeout` until the writer has released their buffers."""
        limit_s = self._pipeline.settings.save_timeout
        self.drop_all()
        with self._pipeline.current_context().pause(limit_s):
            self.await_dropped(limit_s)

    def drop(self, saves: Iterable[SaveId]) -> None:
        """Drop standby checkpoints whose copies have ended."""
        for save in saves:  # all of this may be repeated after an interrupt
            self._withdraw(self._kept.get(save, ()))
            self._pipeline.writer.drop((save,))
            self._dropped_at = monotonic()
            self._kept.pop(save, None)

    def _withdraw(self, withdrawals: Iterable[SaveReport]) -> None:
        for withdrawal in withdrawals:
            self._pipeline.send_report(withdrawal)

    def await_dropped(self, limit_s: float = RELEASE_S) -> None:
        """Wait for the buffers of the dropped checkpoints, until `limit_s` seconds after the last drop."""
        for save, release in list(self._unreleased.items()):
            if save not in self._kept:
                release.wait(self._dropped_at + limit_s - monotonic())

    @STANDBYS.tolerant()
    def _on_outcome(self, outcome: Failed | BufferReleased) -> None:
        """Apply an outcome of any checkpoint, in any thread. A standby shard has one when it is dropped or lost."""
        withdrawals = self._kept.pop(outcome.save, ())
        self._withdraw(withdrawals)
        if isinstance(outcome, BufferReleased):
            release = self._unreleased.pop(outcome.save, None)
            if release is not None:
                release.settle(Tier.LOCAL)
        elif withdrawals and outcome.failure is not ShardFailure.GIVEN_UP:  # that is the reply to `drop`
            self.failure = outcome.why

    # ---- after a fault ----------------------------------------------------------------------------------------

    @STANDBYS.shared()
    def write(self, *, from_step: int = 0) -> None:
        """Make the kept checkpoints from that step on ordinary ones, and start their writes."""
        pipeline = self._pipeline
        pipeline.overlap.finish()
        self.await_dropped()  # a rescue may need the buffer, and have the same step
        promoted: list[SaveId] = []
        for save, withdrawals in list(self._kept.items()):
            if save.step >= from_step and self._promote(save, [withdrawal.tier for withdrawal in withdrawals]):
                promoted.append(save)
        if promoted:
            pipeline.writer.offer(promoted)

    def _promote(self, save: SaveId, tiers: list[Tier]) -> bool:
        """Track a shard like that of an ordinary checkpoint. Return False if it has just been lost."""
        pipeline = self._pipeline
        saving = pipeline.pending.add_standby(save, tiers, pipeline.current_context())
        if self._kept.pop(save, None) is None:
            for tier in tiers:
                saving.settle(tier, "the writer process died")
            return False
        self._unreleased.pop(save, None)
        return True
