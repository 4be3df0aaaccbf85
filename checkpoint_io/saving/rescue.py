"""Writes the shards of a *rescue*: the checkpoint that the survivors of a fault save before the next round.

The result is an ordinary checkpoint. A survivor also writes the shards of the dead replicas that it stands in for. Such
a shard is small: it has the dead rank's own values, and names the replicas that wrote its large tensors, with their
checksums. There is no store after a fault, so the writers of replicated tensors follow from the list of replicas.

The rank writes by itself and not through its writer process, which knows one shard per checkpoint and may be busy. It
streams the tensors (`streaming.py`), so a rescue neither needs a staging buffer nor waits for one.
"""

from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import dataclass, field

from torch import Tensor

from ...protocol.checkpoints import SaveId, SaveReport, Tier
from ..settings import CheckpointSettings
from ..state.flatten import Flat, is_same_view
from ..state.layout import build_layout
from ..state.ownership import writers_of
from ..state.round_context import RoundContext
from ..state.values import dump_each
from ..writer.messages import WriteSave
from ..writer.transfer import Transfer
from .streaming import StreamedShard


@dataclass(slots=True)
class RescueWriter:
    """Writes the shards of one rescue on one rank.

    context: the round that has failed. Its hooks are not used.
    writers: the replicas that share the large plain tensors. If empty, each shard has all of its tensors.
    """

    save: SaveId
    context: RoundContext
    settings: CheckpointSettings
    writers: Sequence[int]
    transfer: Transfer
    report: Callable[[SaveReport], None]
    _hashed: dict[str, tuple[Tensor, bytes]] = field(default_factory=dict[str, tuple[Tensor, bytes]])
    """The large tensors of the previous shard. The next shard has the same ones, so they are hashed only once."""

    def write(self, rank: int, flat: Flat, tiers: Sequence[Tier]) -> None:
        """Write the shard of `rank` and report it. Raises an exception that says why that has failed."""
        settings = self.settings
        atomic = settings.non_persistent_local_ckpt_algo == "atomic" and settings.local is not None
        layout = build_layout(flat, rank, self.context.world_size, atomic=atomic)
        known = {
            name: checksum
            for name, (tensor, checksum) in self._hashed.items()
            if name in flat.tensors and _is_same_memory(tensor, flat.tensors[name])
        }
        shard = StreamedShard(self._order(rank, flat), layout, flat, self.transfer, self.report, atomic=atomic)
        with closing(shard):
            checksums, sizes = shard.hash(tiers[0], known)
            names = [layout.items[number].fqn for number in layout.shareable]
            self._hashed = {name: (flat.tensors[name], each) for name, each in zip(names, checksums, strict=True)}
            if checksums and self.writers:
                replicas = tuple(self.writers)
                assigned = writers_of({each: (replicas, size) for each, size in zip(checksums, sizes, strict=True)})
                shard.contents.assign([assigned[each] for each in checksums])
            for tier in tiers:
                self.report(shard.write(tier))

    def _order(self, rank: int, flat: Flat) -> WriteSave:
        settings, (values, foreign) = self.settings, dump_each(flat.values)
        return WriteSave(
            *(self.save, rank, self.context.world_size, 0, 0, self.transfer.began, self.transfer.stall_s),
            values=tuple((name, flat.paths[name], data) for name, data in values.items()),
            local_dir=settings.local,
            durable_dir=settings.save,
            home=settings.save or settings.local,
            seal=bool(foreign),
            node=settings.node,
            function=self.context.function,
        )


def _is_same_memory(one: Tensor, other: Tensor) -> bool:
    return one.data_ptr() == other.data_ptr() and is_same_view(one, other)
