"""Decides which tensors of a save are copied during the next forward and backward pass.

Rules:
1. The first saves of a round are *trials*: they copy everything at once, and observe the large tensors until the next
   update. Only tensors that kept their memory, their version counter and all their bytes in every trial overlap later.
2. Trials only make a failure unlikely. Correctness rests on the verification of each copy (`background_copy.py`).
   After one failure, the process copies everything at once.
3. Host tensors overlap only if a core is spare, and if their checksums took less time than their copy.
4. Ranks decide independently, because the staged bytes are the same either way.
"""

import os
import weakref
from collections.abc import Callable, Mapping
from time import monotonic
from typing import Any

import torch
from torch import Tensor

from ..format.sidecar import Item
from ..state.flatten import Flat
from ..state.layout import Layout
from ..state.round_context import RoundContext
from .background_copy import BackgroundCopy, checksums_of
from .device_sums import is_summable
from .staging_buffer import StagingBuffer

TRIALS = 2
LEAST_BYTES = 1 << 20
"""A smaller tensor is copied in the time that it takes to launch the kernels of its checksum."""
HOST_SHARE = 0.75
"""Host tensors overlap if their checksums take less than this share of the time of the copy."""


class _Observed:
    """A tensor during a trial. This keeps none of its memory alive, because the trainer may offload it."""

    def __init__(self, item: Item, tensor: Tensor, checksum: bytes) -> None:
        self.item = item
        self.checksum = checksum
        storage = tensor.untyped_storage()
        self._storage = weakref.ref(storage)
        self._memory = (storage.data_ptr(), storage.nbytes())
        self._offset = tensor.storage_offset()
        self._alias: Any = tensor.detach()
        self._alias.data = tensor.new_empty(0)  # the alias still shares the version counter
        self._version: int = self._alias._version

    def now(self) -> Tensor | None:
        """Return the tensor's elements, or None if there is a sign that it was written, moved or freed."""
        storage = self._storage()
        if storage is None or (storage.data_ptr(), storage.nbytes()) != self._memory:
            return None
        if self._alias._version != self._version:
            return None
        return self._alias.new_empty(0).set_(storage, self._offset, (self.item.nbytes // self._alias.itemsize,))


def has_spare_core(node_ranks: int) -> bool:
    return len(os.sched_getaffinity(0)) > node_ranks * torch.get_num_threads()


class Overlap:
    """Fills the staging buffers of one process. All methods are for the training thread."""

    def __init__(self) -> None:
        self._has_failed = False
        self._copy: BackgroundCopy | None = None
        self.end_round()

    def end_round(self) -> None:
        self.finish()
        self._sees_updates = False
        self._host_pays = False
        self._trials = 0
        self._trial: list[_Observed] = []
        """The tensors of the running trial."""
        self._stable: set[str] = set()
        self._signature: object = None

    def fill(
        self, buffer: StagingBuffer, layout: Layout, flat: Flat, context: RoundContext, known: Mapping[str, bytes]
    ) -> BackgroundCopy | None:
        """Copy the tensors that cannot overlap, and return the copy of the others for `start`.

        known: see `checksums_of`.
        """
        if layout.signature != self._signature:
            self._signature = layout.signature
            self._trials = 0
        tensors = flat.tensors | flat.local
        began = monotonic()
        self._trial = []
        items: list[Item] = []
        if self._sees_updates and not self._has_failed:
            items = self._candidates(buffer, layout, tensors, context)
        try:
            checksums = checksums_of(items, tensors, known)
        except torch.OutOfMemoryError:
            self._has_failed = True
            items = []
            checksums = {}
        if items and self._trials >= TRIALS:
            buffer.fill(layout.sources(flat), checksums.keys())
            return BackgroundCopy(buffer, items, tensors, checksums)
        hashed_at = monotonic()
        buffer.fill(layout.sources(flat))
        if items:
            self._host_pays = hashed_at - began < HOST_SHARE * (monotonic() - hashed_at)
            with torch.inference_mode(mode=False):
                self._trial = [_Observed(item, tensors[item.fqn], checksums[item.fqn]) for item in items]
        return None

    def _candidates(
        self, buffer: StagingBuffer, layout: Layout, tensors: Mapping[str, Tensor], context: RoundContext
    ) -> list[Item]:
        """Return the items that may overlap: all suitable ones in the first trial, and then the stable ones."""
        on_host = self._host_pays or self._trials < TRIALS
        usable = {"cpu": on_host and has_spare_core(context.node_ranks), "cuda": not buffer.pinning.failure}
        candidates: list[Item] = []
        for item in layout.staged:
            if item.nbytes < LEAST_BYTES or (self._trials and item.fqn not in self._stable):
                continue
            tensor = tensors[item.fqn]
            if usable.get(tensor.device.type) and is_summable(tensor) and not tensor.is_inference():
                candidates.append(item)
        return candidates

    def start(self, copy: BackgroundCopy, then: Callable[[str | None], None]) -> None:
        """See `BackgroundCopy.start`."""

        def conclude(why: str | None) -> None:
            self._has_failed = bool(why)
            then(why)

        copy.start(conclude)
        self._copy = copy

    def before_update(self, context: RoundContext) -> float:
        """Wait until the state may change, and conclude a trial. Return the seconds for which the copy has blocked."""
        self._sees_updates = True
        copy = self._copy
        if self._trial:
            with context.atomic(), context.control.section():
                self._conclude_trial()
        if copy is None:
            return 0.0
        if copy.is_read:
            copy.wait(for_outcome=False)
            return 0.0
        with context.atomic():  # waits for the backward pass on a GPU, which is not the copy's cost
            began = monotonic()
        with context.control.section():
            copy.wait(for_outcome=False)
        return monotonic() - began

    def end_step(self) -> None:
        """Let no later copy overlap unless its step calls `before_update`, which a replayed CUDA graph does not."""
        self._sees_updates = False

    def _conclude_trial(self) -> None:
        trial = self._trial
        self._trial = []
        tensors = {observed.item.fqn: tensor for observed in trial if (tensor := observed.now()) is not None}
        items = [observed.item for observed in trial if observed.item.fqn in tensors]
        try:
            found = checksums_of(items, tensors, {})
        except torch.OutOfMemoryError:
            found = {}
        self._stable = {observed.item.fqn for observed in trial if found.get(observed.item.fqn) == observed.checksum}
        self._trials += 1

    @property
    def is_copying(self) -> bool:
        """Whether `finish` would wait."""
        return self._copy is not None and not self._copy.is_done

    def finish(self) -> None:
        """Wait until the latest buffer has gone to the writer, or has failed."""
        if self._copy is not None:
            self._copy.wait(for_outcome=True)
            self._copy = None
