"""Checks that an external loader continues after a resume, because Megatron leaves its position to the loader itself.

After a fault, the check of the resume compares the batches of the repeated steps. After a stop, no step is repeated. So
each checkpoint also has the hashes of the training's first batches, by which rank 0 recognizes a loader that has
started over. That gets only a warning, because a new epoch may begin with the same batch.

Megatron puts each loader into a `RerunDataIterator`. The patch is in that class, so the script sees its own objects.
"""

from collections.abc import Callable
from contextlib import suppress
from importlib import import_module
from typing import Any, cast

from .....protocol.optional.switches import RESUME_CHECK
from .....protocol.patching.patches import Patches
from .....worker_runtime import Round
from .....worker_runtime.resume_check.batch_hashes import hash_taken
from .....worker_runtime.resume_check.check import current_check
from ...rerun_state_machine import ORIGINAL
from ...settings import warn_once
from ..framework import Framework
from ..origin import FirstBatches, Origin, is_evaluation
from .loading import CheckpointLoad

BUILD_ITERATORS = "build_train_valid_test_data_iterators"
"""The function that returns the training iterator first. Megatron-LM calls it for each virtual stage."""


def follow_external_loader(
    patches: Patches,
    round: Round,
    framework: Framework,
    load: CheckpointLoad,
    builder: object,
    loop: object,
    *,
    remedy: str,
) -> None:
    """Follow the training iterators of this round, if the loader turns out to be external.

    builder, loop: the modules with the functions `BUILD_ITERATORS` and `train_step`.
    remedy: how the user makes a loader continue in this framework.
    """
    reads: _Reads | None = None

    @RESUME_CHECK.local()
    def follow(iterators: Any) -> None:
        nonlocal reads
        config: Any = framework.config
        if getattr(config.dataset, "dataloader_type", None) != "external" or is_evaluation(config):
            return
        current_check().has_external_loader = True
        training = iterators[0]
        if training is None:
            return
        if not hasattr(getattr(training, "iterable", None), "restore_state"):  # Bridge restores no list of loaders
            problem = "the external loader has no restore_state, so it must find its own position after a resume"
            warn_once(round, f"{problem}. If it does not, {remedy}")
        if reads is None:
            reads = _Reads(_start_watch(round, framework.step, load, remedy))
            patches.wrap(import_module(ORIGINAL).RerunDataIterator, "__next__", reads.read_microbatch)
            patches.wrap(loop, "train_step", reads.run_step)
        reads.add(cast("list[object]", training) if isinstance(training, list) else [training])

    def build(original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        iterators = original(*args, **kwargs)
        follow(iterators)
        return iterators

    if hasattr(builder, BUILD_ITERATORS):
        patches.wrap(builder, BUILD_ITERATORS, build)


def _start_watch(round: Round, step: int, load: CheckpointLoad, remedy: str) -> "StartWatch | None":
    def warn() -> None:
        evidence = f"the resume from step {step} begins with the training's first batch"
        warn_once(round, f"the external loader has started over: {evidence}. To continue with new samples, {remedy}")

    if round.rank != 0:
        return None
    chosen = load.own_checkpoint
    return StartWatch(load.origin, None if chosen is None else chosen.origin, step, warn)


class StartWatch:
    """Keeps the training's first batches in `origin`, and calls `warn` if a resume begins with them again.

    A training whose checkpoint lacks them, such as one of an earlier release, keeps those of this round instead.
    """

    def __init__(self, origin: Origin, saved: Origin | None, step: int, warn: Callable[[], None]) -> None:
        """saved: the origin of the checkpoint from which the round resumes after `step`."""
        self._origin = origin
        self._step = step
        self._warn = warn
        self._earlier: FirstBatches | None = None
        if saved is not None and saved.first_batches is not None and saved.first_batches.step < step:
            self._earlier = saved.first_batches
        origin.first_batches = self._earlier
        self._seen: list[int] = []
        self._is_done = False

    def note(self, batch: object) -> None:
        if self._is_done:
            return
        identity = _identity_of(batch)
        if identity is None:
            self._is_done = True
            return
        self._seen.append(identity)
        self._is_done = len(self._seen) == 2
        if self._earlier is None:
            self._origin.first_batches = FirstBatches(self._step, tuple(self._seen))
            return
        # If the training has stopped after one batch, a loader that starts over shows the second one now.
        first_two = [*self._earlier.hashes, *self._seen[len(self._earlier.hashes) :]]
        if len(set(first_two)) == 2 and self._seen[0] == first_two[0]:
            self._is_done = True
            self._warn()


def _identity_of(batch: object) -> int | None:
    """Return a hash that other samples do not have, or None if the batch cannot be read."""
    with suppress(Exception):  # a batch may have any class
        hashes = hash_taken(batch)
        if hashes is not None and hashes.is_readable:
            return hashes.whole if hashes.data is None else hashes.data
    return None


class _Reads:
    """Passes on what is read from the training iterators. A rerun's batches count only once."""

    def __init__(self, start: StartWatch | None) -> None:
        self._start = start
        self._sources: list[object] = []
        self._is_in_step = False

    def add(self, iterators: list[object]) -> None:
        self._sources += iterators

    def run_step(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        self._is_in_step = True
        try:
            return original(*args, **kwargs)
        finally:
            self._is_in_step = False

    def read_microbatch(self, original: Callable[[object], object], iterator: object) -> object:
        batch = original(iterator)
        if iterator in self._sources and not current_check().is_in_rerun:
            self._note(self._sources.index(iterator), batch)
        return batch

    def _note(self, source: int, batch: object) -> None:
        if self._is_in_step:  # a skipped step reads its batches too, but has no record
            current_check().note_taken(source, batch)
        if self._start is not None and source == 0:
            self._start.note(batch)
