"""Fits the tier that `replication` implies into a node's memory, or keeps a round's checkpoints off that tier.

Each rank decides at its first checkpoint of a round, before it has written anything. It reports a shortage, and the
controller then turns the tier off for all ranks. Until that order arrives, the ranks may write different tiers.

If the tier fits only with fewer checkpoints, the rank reports that too, and frees its second staging buffer if need be.
"""

from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from ...protocol.checkpoints import Tier
from ...protocol.training import training_id_of
from ..format.names import local_save
from ..memory_budget import TIER_COPIES, TIGHT_TIER_COPIES, TierNeed, tier_bytes
from .buffers import Buffers
from .request import SaveRequest, Shard
from .sharing import PeerSkipped


class OptionalTier:
    """One rank's decision in one round. For the training thread.

    Attributes:
        awaits_framework_copy: The framework's own writer is going to copy the state to host memory, and has not done so
            yet. An adapter sets this, so that the tier does not take that memory first.
    """

    def __init__(self, buffers: Buffers) -> None:
        self.awaits_framework_copy = False
        self._buffers = buffers
        self._fits: bool | None = None
        self._is_tight = False

    def restrict(self, request: SaveRequest, shard: Shard) -> SaveRequest:
        """Return `request` without a tier that the round does not use. Raises PeerSkipped if no tier is left."""
        if not request.settings.has_optional_tier:
            return request
        condition = request.context.orders.spills()
        is_off = condition.is_local_off
        if self._fits is None and not is_off:
            self._fits = self._decide(request, shard)
        staging = self._buffers.staging
        if self._fits and not is_off:
            # The training's own use of memory may have grown since the decision.
            is_tight = self._is_tight or condition.room_after is not None
            if staging is not None and is_tight and self._lacks_room_for_second(request, shard):
                staging.keep_only_one()
            return request
        if staging is not None:
            staging.allow_second()
        if Tier.DURABLE not in request.plan.tiers:
            raise PeerSkipped
        return replace(request, plan=replace(request.plan, tiers=(Tier.DURABLE,)))

    def _decide(self, request: SaveRequest, shard: Shard) -> bool:
        """Return whether the tier fits, and report if it is tight or does not."""
        context = request.context
        staging = self._buffers.staging
        if staging is not None and self._lacks_ample_room(request, shard):
            # Memory that is being allocated is neither free nor a buffer's yet, so it would count twice.
            with context.pause(request.settings.save_timeout):
                staging.await_allocation(request.settings.save_timeout)
        self._is_tight = self._lacks_ample_room(request, shard)
        if not self._is_tight:
            return True
        shortage = self._need(request, shard, copies=TIGHT_TIER_COPIES, buffers=1).shortage()
        if shortage is None:
            context.control.note_no_room(None)
            return True
        context.control.note_no_room(f"node {request.settings.node} {shortage.why}", shortage.fix)
        return False

    def _lacks_ample_room(self, request: SaveRequest, shard: Shard) -> bool:
        return self._need(request, shard, copies=TIER_COPIES, buffers=2).shortage() is not None

    def _lacks_room_for_second(self, request: SaveRequest, shard: Shard) -> bool:
        return self._need(request, shard, copies=TIGHT_TIER_COPIES, buffers=2).lacks_memory()

    def _need(self, request: SaveRequest, shard: Shard, *, copies: int, buffers: int) -> TierNeed:
        """The node's other ranks count as equal to this one, also in how much of their buffers they have allocated."""
        context = request.context
        node_bytes = context.node_ranks * shard.layout.without(shard.omitted_names).buffer_bytes
        staging = self._buffers.staging
        allocated = 0 if staging is None else context.node_ranks * sum(buffer.allocated for buffer in staging.buffers)
        # That write is about to release a buffer's memory.
        if self._fits is None and context.resume is not None and context.resume.carried:
            allocated += node_bytes
        assert request.settings.local is not None
        used = _used_bytes(Path(request.settings.local), context.attempt_id)
        tier = tier_bytes(node_bytes, request.settings.replication, copies)
        reserved = node_bytes if self.awaits_framework_copy else 0
        return TierNeed(tier, buffers * node_bytes, used, allocated, reserved)


def _used_bytes(directory: Path, attempt_id: int) -> int:
    """Return the size of the training's files in a node's directory. Those of other trainings stay beside them."""
    nbytes = 0
    with suppress(OSError):
        for file in directory.glob("*/*"):
            save = local_save(file.parent.name)
            if save is not None and training_id_of(save.attempt_id) == training_id_of(attempt_id):
                with suppress(OSError):  # retention may be deleting it
                    nbytes += file.stat().st_size
    return nbytes
