"""Builds the message that asks for a shard to be written. It carries everything that is not in the staging buffer."""

from collections.abc import Mapping

from ...protocol.checkpoints import Tier
from ..format.directory_key import holds_keys
from ..format.names import named
from ..save_plan import SaveReason
from ..state.values import dump_each
from ..storage.location import location_of
from ..writer.messages import WriteSave
from .pipeline import Pipeline
from .request import SaveRequest, Shard

TENTATIVE_TRIES = 3
"""How often a write is tried while the ranks wait for it although they could train on."""
_NAMES_LOGGED = 5


class WriteOrders:
    """Builds the `WriteSave` messages of one process."""

    def __init__(self, pipeline: Pipeline) -> None:
        self._pipeline = pipeline
        self._logged_foreign: set[str] = set()

    def build(
        self, request: SaveRequest, shard: Shard, *, queued_s: float, layout_id: int = 0, buffer_id: int = 0
    ) -> WriteSave:
        """Pickle the shard's values that are no tensors, and return the message.

        Args:
            queued_s: How long the checkpoint has waited for earlier ones.
            layout_id, buffer_id: The IDs under which the writer process knows the layout and the staging buffer.
        """
        settings = self._pipeline.settings
        context = request.context
        plan = request.plan
        values, foreign = dump_each(shard.flat.values)
        self._log_foreign(foreign)
        writers = None
        if plan.reason is SaveReason.STANDBY:
            writers = ()  # the checksums cannot be compared after a fault
        return WriteSave(
            save=request.save,
            rank=context.rank,
            world_size=context.world_size,
            layout=layout_id,
            buffer_id=buffer_id,
            began=request.began,
            deadline_s=settings.save_timeout,
            values=tuple((name, shard.flat.paths[name], data) for name, data in values.items()),
            local_dir=request.local_dir if Tier.LOCAL in plan.tiers else None,
            durable_dir=request.durable_dir if Tier.DURABLE in plan.tiers else None,
            home=request.home,
            seal=bool(foreign),
            node=settings.node,
            function=context.function,
            reason=plan.reason,
            when_busy=plan.when_busy,
            omitted=shard.omitted,
            queued_s=queued_s,
            has_durable=settings.save is not None,
            is_total=settings.save_is_total,
            max_tries=TENTATIVE_TRIES if context.orders.is_tentative() else 0,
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
