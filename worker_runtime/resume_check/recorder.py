"""Records the running step, without ever waiting for a GPU.

A GPU copies each loss to pinned memory when its stream gets there. That place holds a marker until then, so any thread
can see whether the loss has arrived without a call of CUDA, even after the device has failed.
"""

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache
from itertools import cycle
from math import isfinite
from typing import Any, cast
from weakref import ref

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

from ...checkpoint_io.random_state import Streams, basic_streams, digest_of
from ..shared.uncompiled import uncompiled
from .batch_hashes import hash_batch
from .records import ITEMS, StepRecord
from .setup_files import SETUP_FILES, Checksums

SLOTS = 64 * ITEMS
_NOT_ARRIVED = -sys.float_info.max


@dataclass
class Draft:
    """A record that may still grow.

    step: The number of the step, as far as that is known.
    copies: The pinned memory of each loss that comes from a GPU.
    settled: The number of passes that a rerun does not repeat.
    is_rerun: The step runs again, on the same batches.
    has_updated: An optimizer has made an update that no gradient scaler can have skipped.
    expected_rates: The first update's learning rates, if they were known at the first backward pass.
    generators: Their states at the first backward pass, and `earlier_generators` at that of the previous step. Only
        `read` hashes them, because most drafts are never read.
    files: The files of the set-up, as they were known before the step.
    """

    step: int
    record: StepRecord = field(default_factory=StepRecord)
    passes: int = 0
    settled: int = 0
    is_rerun: bool = False
    has_updated: bool = False
    copies: list[Any] = field(default_factory=list[Any])
    expected_rates: list[float] | None = None
    generators: Streams = field(default_factory=Streams)
    earlier_generators: Streams = field(default_factory=Streams)
    files: Checksums = field(default_factory=lambda: SETUP_FILES.checksums)

    @property
    def has_begun(self) -> bool:
        return bool(self.passes or self.record.batches)

    @property
    def is_pending(self) -> bool:
        return any(copy[0] == _NOT_ARRIVED for copy in self.copies)

    def freeze(self) -> None:
        """Ignore the losses that arrive from now on."""
        self.copies = [copy.copy() for copy in self.copies]

    def losses(self) -> list[float | None]:
        """Return the losses that have arrived, with None for each one that is not finite."""
        losses = list(self.record.losses)
        for copy in self.copies:
            if copy[0] == _NOT_ARRIVED:
                break
            losses.append(_finite(copy[0]))
        return losses

    def read(self) -> StepRecord:
        record = self.record
        rates = list(record.rates)
        if not rates and self.expected_rates is not None:
            rates = [self.expected_rates]
        used = _hashes_of(self.generators) - _hashes_of(self.earlier_generators)
        return StepRecord(
            self.losses(), list(record.batches), dict(used), rates, record.blank_steps, list(record.taken)
        )


class Recorder:
    """Fills the `draft` of the running step. Call `close` afterwards.

    loaded: The latest batch of any DataLoader. It stands for the batch of the next pass if the trainer reports none.
    """

    def __init__(self, step: int, on_update: Callable[[Any], None], on_loss: Callable[[], None]) -> None:
        """on_update: receives each optimizer after its step.
        on_loss: is called for each loss, which may not have arrived from its GPU yet.
        """
        self._on_loss = on_loss
        self.draft = Draft(step)
        self.loaded: object = None
        self._has_reported_batches = False
        self._gpu: torch.device | None = None
        self._generators = basic_streams()
        self._optimizer: Callable[[], Any] = lambda: None
        self._rates_at_pass: list[float] = []
        self._early_rates: list[float] | None = None
        """The rates of the previous step's first update, if they were already set at its first backward pass."""
        self.note_backward = uncompiled(self._note_backward)

        def after_update(optimizer: Any, *_: object) -> None:
            on_update(optimizer)

        self.close = register_optimizer_step_post_hook(uncompiled(after_update)).remove

    def begin_step(self, step: int) -> None:
        self.draft = Draft(step)

    def end_blank_step(self, step: int) -> None:
        """Use the draft for the next step, because nothing of `step` was recorded."""
        if step == self.draft.step and torch.cuda.is_initialized():
            self.draft.record.blank_steps += 1
        self.draft.step = step + 1
        self.draft.record.taken.clear()

    def note_batch(self, batch: object) -> None:
        if self._add_batch(batch):
            self._has_reported_batches = True

    def note_taken(self, source: int, batch: object) -> None:
        taken = self.draft.record.taken
        with suppress(Exception):  # as in `_add_batch`
            if len(taken) < ITEMS and (hashes := hash_batch(batch)) is not None:
                taken.append((source, hashes))

    def _add_batch(self, batch: object) -> bool:
        """Return whether all samples of the batch were recorded."""
        batches = self.draft.record.batches
        with suppress(Exception):  # a batch may have any class, and the loss is worth recording without it
            if len(batches) < ITEMS and (hashes := hash_batch(batch)) is not None:
                batches.append(hashes)
                return hashes.is_readable
        return False

    def _note_backward(self, roots: Sequence[Any]) -> None:
        loaded = self.loaded
        self.loaded = None
        draft = self.draft
        is_nested = cast("Any", torch)._C._current_graph_task_id() != -1  # as in activation checkpointing
        if is_nested or draft.passes >= ITEMS or not roots or not isinstance(roots[0], torch.Tensor):
            return
        root = roots[0]
        if root.is_cuda and torch.cuda.is_current_stream_capturing():
            return
        if not draft.passes:
            self._note_inputs(draft)
        draft.passes += 1
        is_taken = any(batch.is_complete for _, batch in draft.record.taken)
        if not self._has_reported_batches and not is_taken:
            self._add_batch(loaded)
        if root.numel() == 1 and root.is_floating_point():
            self._note_loss(draft, root.detach())
            self._on_loss()

    def _note_inputs(self, draft: Draft) -> None:
        draft.earlier_generators = self._generators
        draft.generators = basic_streams()
        self._generators = draft.generators
        # An interrupted step has had no update. Rates that have not changed yet may still be set before it.
        self._rates_at_pass = _rates_of(self._optimizer())
        if self._early_rates not in (None, self._rates_at_pass):
            draft.expected_rates = self._rates_at_pass

    def _note_loss(self, draft: Draft, loss: torch.Tensor) -> None:
        if hasattr(loss, "to_local"):  # to read a DTensor may need other ranks
            loss = cast("Any", loss).to_local()
        if loss.is_cpu:
            draft.record.losses.append(_finite(loss.item()))
        elif loss.is_cuda:
            self._gpu = loss.device
            target, copy = next(_pinned_slots())
            copy[0] = _NOT_ARRIVED
            target.copy_(loss.reshape(1).double(), non_blocking=True)
            draft.copies.append(copy)

    def note_update(self, optimizer: Any) -> None:
        updates = self.draft.record.rates
        if not self.draft.passes or len(updates) >= ITEMS:
            return
        # A scaler gives this tensor to a fused optimizer, which then decides on the GPU whether it skips the update.
        if getattr(optimizer, "found_inf", None) is None:
            self.draft.has_updated = True
        rates = _rates_of(optimizer)
        if not updates:
            self._early_rates = None
            if self._optimizer() is optimizer and rates == self._rates_at_pass:
                self._early_rates = rates
            self._optimizer = ref(optimizer)
        updates.append(rates)

    def kernels(self) -> tuple[str, bool]:
        """Return the last two fields of `Conditions`."""
        is_enforced = torch.are_deterministic_algorithms_enabled()
        if torch.is_deterministic_algorithms_warn_only_enabled():
            is_enforced = False
        if self._gpu is None and not torch.cuda.is_initialized():
            threads = torch.get_num_threads()
            name = f"{torch.__version__} {torch.backends.cpu.get_cpu_capability()} {threads}"
            return name, is_enforced or threads == 1
        # Autotuning may choose other kernels in each process.
        is_tuned = torch.backends.cudnn.benchmark or "torch._inductor.runtime.triton_heuristics" in sys.modules
        if self._gpu is None or is_tuned or not is_enforced:
            return "", False
        return f"{torch.__version__} {_gpu_name(self._gpu)}", True


@cache
def _gpu_name(device: torch.device) -> str:
    return torch.cuda.get_device_name(device)


@cache
def _pinned_slots() -> Iterator[tuple[torch.Tensor, Any]]:
    """Yield places for a loss, each as a tensor and as an array. A place is used again long after it was read."""
    memory = torch.empty(SLOTS, 1, dtype=torch.float64, device="cpu", pin_memory=True)
    return cycle(zip(memory, memory.numpy(), strict=True))


def _finite(loss: float) -> float | None:
    if not isfinite(loss):
        return None
    return float(loss)


def _hashes_of(generators: Streams) -> set[tuple[str, int]]:
    return {(name, digest_of(state)) for name, state in generators.items()}


def _rates_of(optimizer: Any) -> list[float]:
    """Return the learning rates that are numbers. To read a tensor could wait for its GPU."""
    rates = (group.get("lr") for group in getattr(optimizer, "param_groups", ())[:ITEMS])
    return [float(rate) for rate in rates if isinstance(rate, int | float) and isfinite(rate)]
