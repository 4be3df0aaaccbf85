"""Writes the shards of a *rescue*: the checkpoint that the survivors of a fault save before the next round.

The result is an ordinary checkpoint. A survivor also writes the shards of the dead replicas that it stands in for. Such
a shard is small: it has the dead rank's own values, and names the replicas that wrote its large tensors, with their
checksums. There is no store after a fault, so the writers of replicated tensors follow from the list of replicas.

The rank writes by itself and not through its writer process, which knows one shard per checkpoint and may be busy. It
reuses a staging buffer, so a rescue needs no more memory than a save.
"""

import os
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from time import monotonic

from torch import Tensor

from ...protocol.checkpoints import SaveEvent, SaveId, SaveReport, Tier
from ..format.folder_key import make_key
from ..format.names import local_name, saving_name
from ..format.sidecar import SMALL_BYTES
from ..settings import CheckpointSettings
from ..state.flatten import Flat, is_same_view
from ..state.layout import Layout, build_layout
from ..state.ownership import writers_of
from ..state.round_context import RoundContext
from ..state.values import dump_each
from ..writer.messages import WriteSave
from ..writer.shard_contents import ShardContents
from ..writer.shard_file import ByteMemory, write_shard
from .buffers import Buffers, describe_layout
from .image import StagingBuffer
from .staging import Staging


@dataclass(slots=True)
class RescueWriter:
    """Writes the shards of one rescue on one rank. Call `close` afterwards.

    context: the round that has failed. Its hooks must do nothing.
    writers: the replicas that share the large plain tensors. If empty, each shard has all of its tensors.
    until: the monotonic time at which writing is given up.
    """

    save: SaveId
    context: RoundContext
    settings: CheckpointSettings
    buffers: Buffers
    writers: Sequence[int]
    began: float
    until: float
    report: Callable[[SaveReport], None]
    _buffer: tuple[Staging, StagingBuffer] | None = None
    _staged: dict[str, Tensor] = field(default_factory=dict[str, Tensor])
    """The large tensors in the buffer. The next shard has the same ones, so they are copied and hashed only once."""
    _checksums: dict[str, bytes] = field(default_factory=dict[str, bytes])
    _writing: Future[None] | None = None

    def write(self, rank: int, flat: Flat, tiers: Sequence[Tier]) -> None:
        """Write the shard of `rank` and report it. Raises an exception that says why that has failed."""
        layout, image = self._stage(rank, flat)
        values, foreign = dump_each(flat.values)
        pickled = tuple((name, flat.paths[name], data) for name, data in values.items())
        order = WriteSave(self.save, rank, layout.world_size, 0, 0, 0.0, 0.0, pickled, function=self.context.function)
        contents = ShardContents(order, describe_layout(layout, 0, atomic=self.buffers.is_atomic))
        done = self._writing = Future[None]()

        def run() -> None:
            try:
                self._assign_writers(layout, contents, image)
                self._write_files(rank, contents, image, tiers, seal=bool(foreign))
            except BaseException as error:
                done.set_exception(error)
            else:
                done.set_result(None)

        # A thread, because a frozen file system must not block the restart.
        threading.Thread(target=run, name="perdure-rescue", daemon=True).start()
        try:
            done.result(self._left_s)
        except TimeoutError:
            raise self._late() from None

    def close(self) -> None:
        """Release the staging buffer, as soon as no thread reads it."""
        self._staged = {}
        if self._buffer is None:
            return
        staging, image = self._buffer
        if self._writing is None:
            staging.release(image.index)
        else:
            self._writing.add_done_callback(lambda _: staging.release(image.index))

    @property
    def _left_s(self) -> float:
        return max(self.until - monotonic(), 0.0)

    def _late(self) -> TimeoutError:
        return TimeoutError(f"its shard was not written within {self.until - self.began:.3g} s")

    def _check_deadline(self) -> None:
        if not self._left_s:
            raise self._late()

    def _acquire(self, flat: Flat) -> StagingBuffer:
        if self._buffer is None:
            staging = self.buffers.wait(flat, self.context, self._left_s).staging
            if (image := staging.acquire(self._left_s)) is None:
                raise TimeoutError("its staging buffers are in use by earlier checkpoints")
            staging.hold(image)
            self._buffer = staging, image
        return self._buffer[1]

    def _stage(self, rank: int, flat: Flat) -> tuple[Layout, StagingBuffer]:
        """Copy the tensors into the buffer. Another rank's share of the DTensors needs another layout."""
        image, context = self._acquire(flat), self.context
        layout = image.layout
        assert layout is not None
        before = layout
        if rank != context.rank:
            layout = build_layout(flat, rank, context.world_size, atomic=self.buffers.is_atomic)
        if layout.items != before.items:
            self._staged = {}
            image.reserve(layout)
            image.lay_out(layout)
        sources = dict(zip((item.fqn for item in layout.items if item.nbytes), layout.sources(flat), strict=True))
        kept = {name for name, old in self._staged.items() if _is_same_memory(old, sources[name])}
        image.fill(list(sources.values()), skip={number for number, name in enumerate(sources) if name in kept})
        self._checksums = {name: checksum for name, checksum in self._checksums.items() if name in kept}
        self._staged = {name: tensor for name, tensor in sources.items() if tensor.nbytes > SMALL_BYTES}
        return layout, image

    def _assign_writers(self, layout: Layout, contents: ShardContents, image: StagingBuffer) -> None:
        checksums, sizes = contents.hash(image.memory(), lambda: False, self._checksums)
        self._checksums = dict(zip((layout.items[number].fqn for number in layout.shareable), checksums, strict=True))
        if checksums and self.writers:
            replicas = tuple(self.writers)
            assigned = writers_of({each: (replicas, nbytes) for each, nbytes in zip(checksums, sizes, strict=True)})
            contents.assign([assigned[each] for each in checksums])

    def _write_files(
        self, rank: int, contents: ShardContents, image: StagingBuffer, tiers: Sequence[Tier], *, seal: bool
    ) -> None:
        settings, memory = self.settings, image.memory()
        key = make_key(Path(settings.save or settings.local or "")) if seal else None
        for tier in tiers:
            is_local = tier is Tier.LOCAL
            root, name = (settings.local, local_name) if is_local else (settings.save, saving_name)
            sources = [ByteMemory(*contents.parts(memory, tier))]
            sources += [ByteMemory(contents.values)] if contents.values else []
            folder = os.path.abspath(os.path.join(root or "", name(self.save)))
            shard = write_shard(folder, rank, sources, partial(contents.sidecar, tier, key), self._check_deadline)
            place = (self.save, SaveEvent.WRITTEN, tier, rank, settings.node if is_local else "")
            seconds = monotonic() - self.began
            self.report(SaveReport(*place, self.context.world_size, shard.nbytes, shard.digest, seconds))


def _is_same_memory(one: Tensor, other: Tensor) -> bool:
    return one.data_ptr() == other.data_ptr() and is_same_view(one, other)
