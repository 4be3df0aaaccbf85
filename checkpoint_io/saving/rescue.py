"""Writes the shards of a *rescue*: the checkpoint that the survivors of a fault save before the next round.

The result is an ordinary checkpoint. A survivor also writes the shards of the dead replicas that it stands in for. Such
a shard is small: it has the dead rank's own values, and names the replicas that wrote its large tensors, with their
checksums. There is no store after a fault, so the writers of replicated tensors follow from the list of replicas.

If the controller allows it, the rank copies its own shard into a free staging buffer and leaves it to its writer
process. The replicas of each node then divide the whole state, so that the next round finds it in the node's memory.
All other shards are streamed (`streaming.py`), so a rescue neither needs a staging buffer nor waits for one.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field

from msgspec.structs import replace
from torch import Tensor

from ...protocol.checkpoints import SaveId, SaveReport, Tier
from ..settings import CheckpointSettings
from ..state.flatten import Flat, is_same_view
from ..state.layout import PAGE, Layout, build_layout
from ..state.ownership import writers_of
from ..state.round_context import RoundContext
from ..state.values import dump_each
from ..writer.messages import WriteSave
from ..writer.transfer import Transfer
from .buffers import describe_layout
from .image import StagingError
from .staging import Staging
from .streaming import StreamedShard
from .writer_client import Writer

LAYOUT = -1
"""The id under which the writer process knows the layout of a rescue."""


@dataclass(frozen=True, slots=True)
class Handover:
    """What a rank needs to stage its shard. track: receives its tiers before the writer can report on them."""

    staging: Staging
    writer: Writer
    track: Callable[[Sequence[Tier]], None]


@dataclass(slots=True)
class RescueWriter:
    """Writes the shards of one rescue on one rank.

    context: the round that has failed. Its hooks are not used.
    writers: the replicas that share the large plain tensors. If empty, each shard has all of its tensors.
    nodes: the node of each replica, dead or alive.
    """

    save: SaveId
    context: RoundContext
    settings: CheckpointSettings
    writers: Sequence[int]
    transfer: Transfer
    report: Callable[[SaveReport], None]
    nodes: Mapping[int, int] = field(default_factory=dict[int, int])
    handover: Handover | None = None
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
        order = self._order(rank, flat)
        sizes = {layout.items[number].fqn: layout.items[number].nbytes for number in layout.shareable}
        stagers, assigned = self._divide(sizes)
        shard = StreamedShard(order, layout, flat, self.transfer, self.report, atomic=atomic)
        with closing(shard):
            if self.handover is not None and rank == self.context.rank:
                others = {name: each for name, each in stagers.items() if each != rank and not atomic}
                own = {item.fqn: b"" for item in layout.items if item.fqn not in others}  # the writer hashes these
                found = dict(zip(sizes, shard.hash(tiers[0], own | known)[0], strict=True))
                in_order = [*(name for name in assigned if name not in others), *others]
                staged = replace(
                    order,
                    omitted=tuple((name, found[name], each) for name, each in others.items()),
                    writers=tuple(assigned[name] for name in in_order),
                    local_dir=order.local_dir if Tier.LOCAL in tiers else None,
                    durable_dir=order.durable_dir if Tier.DURABLE in tiers else None,
                )
                if self._stage(self.handover, shard, staged, layout.without(others.keys()), atomic=atomic):
                    return
            checksums, names = shard.hash(tiers[0], known)[0], list(sizes)
            self._hashed = {name: (flat.tensors[name], each) for name, each in zip(names, checksums, strict=True)}
            if assigned:
                shard.contents.assign(list(assigned.values()))
            for tier in tiers:
                self.report(shard.write(tier))

    def _divide(self, sizes: Mapping[str, int]) -> tuple[dict[str, int], dict[str, int]]:
        """Return the replica that stages each tensor on this node, and the one that writes it, in the given order."""
        if not self.writers:
            return {}, {}
        by_node: dict[int, list[int]] = {}
        for rank in self.writers:
            by_node.setdefault(self.nodes.get(rank, 0), []).append(rank)
        groups, here = list(by_node.values()), by_node[self.nodes.get(self.context.rank, 0)]
        places = {count: _split(sizes, count) for count in set(map(len, groups))}
        # The nodes take turns within each rank's part, so that all ranks write.
        ordered = sorted(sizes, key=lambda name: (places[len(groups[0])][name], -sizes[name], name))
        turns = {name: groups[number % len(groups)] for number, name in enumerate(ordered)}
        stagers = {name: here[places[len(here)][name]] for name in sizes}
        return stagers, {name: turns[name][places[len(turns[name])][name]] for name in sizes}

    def _stage(self, to: Handover, shard: StreamedShard, order: WriteSave, layout: Layout, *, atomic: bool) -> bool:
        """Leave the shard with the writer process. Return False if no staging buffer can take it."""
        try:
            image = None if to.writer.is_writing(order.save) else to.staging.borrow(layout)
        except StagingError:
            return False
        if image is None:
            return False
        try:
            shard.copy_into(image, layout)
        except BaseException as error:
            to.staging.release(image.index)
            if isinstance(error, OSError):
                return False
            raise
        peers = [rank for rank, node in self.nodes.items() if node == self.nodes[order.rank]]
        to.writer.use_layout(describe_layout(layout, LAYOUT, atomic=atomic), peers)
        to.writer.use_image(image.index, image.fd, max(layout.image_bytes, PAGE))
        to.track(order.tiers)
        limit_s, is_total = self.settings.save_timeout, self.settings.save_is_total
        to.writer.write(replace(order, layout=LAYOUT, image=image.index, deadline_s=limit_s, is_total=is_total))
        to.writer.offer()
        return True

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


def _split(sizes: Mapping[str, int], count: int) -> dict[str, int]:
    """Divide tensors into `count` parts of similar size, and return the number of each one's part."""
    parts = tuple(range(count))
    return writers_of({name: (parts, nbytes) for name, nbytes in sizes.items()})


def _is_same_memory(one: Tensor, other: Tensor) -> bool:
    return one.data_ptr() == other.data_ptr() and is_same_view(one, other)
