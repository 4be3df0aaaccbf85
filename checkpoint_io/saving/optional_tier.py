"""Keeps a round's checkpoints off the tier that `replication` implies, if that tier does not fit into memory.

Each rank decides at its first checkpoint of a round, before it has written anything. It reports a shortage, and the
controller then turns the tier off for all ranks. Until that order arrives, the ranks may write different tiers.
"""

from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from ...protocol.checkpoints import Tier
from ...protocol.training import training_id_of
from ..format.names import local_save
from ..memory_budget import tier_bytes, tier_shortage
from .buffers import Buffers
from .request import SaveRequest, Shard
from .sharing import PeerSkipped


class OptionalTier:
    """One rank's decision in one round. For the training thread."""

    def __init__(self, buffers: Buffers) -> None:
        self._buffers = buffers
        self._fits: bool | None = None

    def restrict(self, request: SaveRequest, shard: Shard) -> SaveRequest:
        """Return `request` without a tier that the round does not use. Raises PeerSkipped if no tier is left."""
        if not request.settings.has_optional_tier:
            return request
        context = request.context
        is_off = context.orders.spills().is_local_off
        if self._fits is None and not is_off:
            shortage = self._shortage(request, shard.layout.without(shard.omitted_names).buffer_bytes)
            self._fits = shortage is None
            if shortage is not None:
                context.control.note_no_room(f"node {request.settings.node} {shortage}")
        if self._fits and not is_off:
            return request
        if Tier.DURABLE not in request.plan.tiers:
            raise PeerSkipped
        return replace(request, plan=replace(request.plan, tiers=(Tier.DURABLE,)))

    def _shortage(self, request: SaveRequest, buffer_bytes: int) -> str | None:
        """The node's other ranks count as equal to this one, also in how much of their buffers they have allocated."""
        context = request.context
        buffers = 2
        if context.resume is not None and context.resume.carried:  # that write is about to release a buffer's memory
            buffers = 1
        staging = self._buffers.staging
        allocated = 0 if staging is None else sum(buffer.allocated for buffer in staging.buffers)
        unallocated = context.node_ranks * max(buffers * buffer_bytes - allocated, 0)
        needed = tier_bytes(context.node_ranks * buffer_bytes, request.settings.replication)
        assert request.settings.local is not None
        return tier_shortage(needed, _used_bytes(Path(request.settings.local), context.attempt_id), unallocated)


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
