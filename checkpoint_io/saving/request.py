"""The two inputs of the stager: the request for a checkpoint, and the shard that this rank contributes to it."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from ...protocol.checkpoints import SaveId, Tier
from ..format.names import untracked_saving_name
from ..save_plan import SavePlan
from ..settings import CheckpointSettings
from ..state.flatten import Flat
from ..state.layout import Layout
from ..state.round_context import RoundContext
from ..writer.messages import Omitted, WriteSave


@dataclass(frozen=True, slots=True, kw_only=True)
class SaveRequest:
    """One checkpoint that this rank is to save.

    Attributes:
        began: The monotonic time at which the checkpoint was asked for.
        settings: The settings that apply to the step.
        into: Takes the place of the durable tier's directory.
        home: The directory whose key seals pickled values, if that is not a tier's.
    """

    save: SaveId
    plan: SavePlan
    context: RoundContext
    began: float
    settings: CheckpointSettings
    into: str | None = None
    home: str | None = None

    def order(self, flat: Flat, values: Mapping[str, bytes], *, seal: bool) -> WriteSave:
        """Return the order to write a shard that is in no staging buffer. values: those of `flat`, pickled."""
        settings = self.settings
        durable_dir = self.into or settings.save
        if settings.is_untracked and settings.save is not None and self.into is None:
            durable_dir = f"{settings.save}/{untracked_saving_name(self.save)}"
        return WriteSave(
            save=self.save,
            rank=self.context.rank,
            world_size=self.context.world_size,
            layout=0,
            buffer_id=0,
            began=self.began,
            deadline_s=settings.save_timeout,
            is_total=settings.save_is_total,
            values=tuple((name, flat.paths[name], data) for name, data in values.items()),
            local_dir=settings.local if Tier.LOCAL in self.plan.tiers else None,
            durable_dir=durable_dir if Tier.DURABLE in self.plan.tiers else None,
            home=self.home or settings.save or settings.local,
            seal=seal,
            node=settings.node,
            function=self.context.function,
            reason=self.plan.reason,
            when_busy=self.plan.when_busy,
        )


@dataclass(frozen=True, slots=True)
class Shard:
    """This rank's part of a checkpoint, which is still in the trainer's memory.

    Attributes:
        flat: The flattened state.
        layout: The place of each tensor in a file, including the omitted ones.
        omitted: The tensors that another rank of the node stages (`sharing.py`).
        checksums: The checksums that were computed to find those tensors, by name.
    """

    flat: Flat
    layout: Layout
    omitted: tuple[Omitted, ...] = ()
    checksums: Mapping[str, bytes] = field(default_factory=dict[str, bytes])

    @property
    def omitted_names(self) -> set[str]:
        return {name for name, _, _ in self.omitted}
