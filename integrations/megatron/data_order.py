"""Refuses a resume at which Megatron's training loader would skip or repeat samples, unless `inexact_data` allows it.

Megatron saves only its count of consumed samples. What that count means depends on the loader:

- `single` and `batch` take global batches from one order, whatever the number of data-parallel replicas is.
- `cyclic` leaves out the samples of an epoch that do not fill a microbatch on every replica, so the count may fall into
  another epoch or place. With `data_sharding`, each replica also shuffles its own part of the data set.
- An `external` loader divides its samples in its own way.

Other data, as from another blend or a longer training, gets only a warning, because teams change it on purpose.
"""

import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from msgspec.structs import replace

from ...protocol.optional.switches import SAMPLE_ORDER
from ...protocol.patching.patches import Patches
from ...worker_runtime import Round
from ...worker_runtime.training.data.resizing import WorldSizeMismatch, refuse_unless_allowed
from .checkpoints.data_options import changes_of_data, data_options
from .checkpoints.directory import read_origin
from .checkpoints.origin import BatchSplit, Origin, ResumeCandidate, read_resumed_origin
from .checkpoints.sample_order import SampleOrder, read_order
from .options.kept import KEPT_OPTIONS
from .protocols import Config
from .settings import warn_once

BUILD_LOADERS = "build_train_valid_test_data_loaders"
"""The function that returns the training loader first, in Bridge and in Megatron-LM."""
ORDERED_SAMPLERS = ("MegatronPretrainingSampler", "MegatronPretrainingBatchSampler")
CYCLIC_SAMPLER = "MegatronPretrainingRandomSampler"
RESHUFFLED = (
    "the consumed samples are no longer the first ones, "
    "as after an edit of the files, or if another train_iters or global_batch_size has reshuffled them"
)


class Loaded(NamedTuple):
    """What Megatron has loaded, at the time when it builds its loaders.

    root: the directory from which it has read, or anything else if it has read no directory.
    current: how the round divides its batches.
    recorded: how the checkpoint's job has divided them, if the framework's own state records that.
    """

    step: int
    last_step: int | None
    root: object
    current: BatchSplit
    recorded: BatchSplit | None = None

    @property
    def is_finished(self) -> bool:
        return self.last_step is not None and self.step >= self.last_step


def first_world_size() -> int:
    """Return the WORLD_SIZE with which the job's processes start, if the script has not had a round yet."""
    return int(os.environ.get("WORLD_SIZE") or 1)


def check_data_order(
    patches: Patches,
    module: object,
    round: Round,
    config: Config,
    first_size: int,
    loaded: Callable[[], Loaded],
    own: Origin | None,
) -> None:
    """Check the training loader that `module` builds in this round.

    config: the configuration before Megatron has finalized it, as for the round's `Origin`.
    first_size: the WORLD_SIZE with which the job's processes start.
    own: the origin of the round's checkpoints, which gets the loader's order. None if the round saves none.
    """
    if round.rank != 0:  # no rank can train without that one
        return
    data = KEPT_OPTIONS.with_first_digests(Origin(data=data_options(config))).data

    def build_and_check(original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        loaders = original(*args, **kwargs)
        loader = loaders[0]
        if loader is None:  # as for a virtual stage that reads no data
            return loaders
        order = _order_of(loader)
        if own is not None:
            own.order = order
        facts = loaded()
        if facts.step and not facts.is_finished:
            origin = _loaded_origin(round, facts)
            _check(loader, _saved_split(round, facts, origin, first_size), facts.current)
            if origin is not None:
                _warn_of_changes(round, facts.step, _changes_since(origin, data, order, loader))
        return loaders

    patches.wrap(module, BUILD_LOADERS, build_and_check)


@SAMPLE_ORDER.local()
def _order_of(loader: Any) -> SampleOrder | None:
    sampler = getattr(loader, "batch_sampler", None)
    kind = type(sampler).__name__
    if kind in ORDERED_SAMPLERS:
        return read_order(loader.dataset)
    if kind == CYCLIC_SAMPLER:
        return read_order(loader.dataset, cyclic_length=loader.batch_sampler.total_samples)
    return None


@SAMPLE_ORDER.tolerant(default=list[str]())
def _changes_since(saved: Origin, data: dict[str, str], order: SampleOrder | None, loader: Any) -> list[str]:
    """Describe why the samples that `loader` takes for consumed are not those that the training has had."""
    changes = changes_of_data(saved.data, data)
    if order is None or saved.order is None or order.has_tokens != saved.order.has_tokens:
        return changes
    if not order.begins_like(saved.order, loader.batch_sampler.consumed_samples):
        return changes or [RESHUFFLED]
    if order.is_complete and saved.order.is_complete:
        return []
    return changes


def _warn_of_changes(round: Round, step: int, changes: list[str]) -> None:
    if changes:
        effect = "Megatron continues from its count of consumed samples, so it may repeat some samples and skip others"
        warn_once(round, f"the training data has changed since step {step}: {'; '.join(changes)}. {effect}")


def _check(loader: object, saved: BatchSplit, current: BatchSplit) -> None:
    problem = disorder(loader, saved, current)
    if not problem:
        return
    if hasattr(loader, "restore_state") and saved.world_size != current.world_size:  # Megatron would refuse it too
        raise WorldSizeMismatch(f"the loader's state cannot be restored: {problem}; resume on {saved.world_size} ranks")
    fix = f"resume with {saved.replicas} data-parallel replicas and micro_batch_size = {saved.micro_batch_size}"
    refuse_unless_allowed(problem, fix, "Megatron continues from its count of consumed samples", saved.world_size)


def disorder(loader: object, saved: BatchSplit, current: BatchSplit) -> str:
    """Return why `loader` would skip or repeat samples after a checkpoint with the split `saved`, if it would."""
    sampler: Any = getattr(loader, "batch_sampler", None)
    kind = type(sampler).__name__
    if kind in ORDERED_SAMPLERS:
        return ""
    if kind == CYCLIC_SAMPLER:
        if _cyclic_position(sampler, saved) == _cyclic_position(sampler, current):
            return ""
        return (
            f'dataloader_type = "cyclic" with data_sharding = {sampler.data_sharding} has another order for '
            f"{_describe(current)} than for {_describe(saved)}"
        )
    if saved.replicas == current.replicas or getattr(loader, "is_save_state_rank_independent", False) is True:
        return ""
    return f"an external loader has divided its samples among {saved.replicas} replicas, not {current.replicas}"


def _describe(split: BatchSplit) -> str:
    return f"{split.replicas} x {split.micro_batch_size} samples (replicas x micro_batch_size)"


def _cyclic_position(sampler: Any, split: BatchSplit) -> tuple[int, ...]:
    """Return the numbers that determine which samples of its epoch the cyclic sampler takes for consumed."""
    total = sampler.total_samples
    per_epoch = total - total % (split.replicas * split.micro_batch_size)
    epoch, consumed = divmod(sampler.consumed_samples, max(per_epoch, 1))
    if not consumed:
        return ()
    if sampler.data_sharding:
        return epoch, consumed, split.replicas, per_epoch
    return epoch, consumed, total - total % split.micro_batch_size  # most versions shuffle only whole microbatches


def _loaded_directory(root: object, step: int) -> Path | None:
    """Return the directory of the checkpoint that Megatron has read, unless perdure has restored it."""
    directory = ResumeCandidate(step, None, str(root)).path
    if directory.parent.name == directory.name:  # the root is the checkpoint's own directory
        directory = directory.parent
    if root and directory.is_dir():
        return directory
    return None


def read_origin_of_step(root: object, step: int) -> Origin | None:
    """Return the origin of the checkpoint that Megatron has read from the directory `root`, if it has one."""
    if directory := _loaded_directory(root, step):
        with suppress(ValueError):
            return read_origin(directory)
    return None


def _loaded_origin(round: Round, loaded: Loaded) -> Origin | None:
    if _loaded_directory(loaded.root, loaded.step):
        return read_origin_of_step(loaded.root, loaded.step)
    if round.resume is not None and round.resume.step == loaded.step:
        return read_resumed_origin(round)
    return None


def _saved_split(round: Round, loaded: Loaded, origin: Origin | None, first_size: int) -> BatchSplit:
    """Return the split of the loaded checkpoint. If nothing records it, the job was launched with that one."""
    if origin is not None and origin.split is not None:
        return origin.split
    if loaded.recorded is not None:
        return loaded.recorded
    size = _launched_size(round, first_size)
    is_restored = _loaded_directory(loaded.root, loaded.step) is None
    if is_restored and round.resume is not None and round.resume.step == loaded.step:
        size = round.resume.world_size
    current = loaded.current
    return replace(current, world_size=size, replicas=current.replicas * size // current.world_size)


def _launched_size(round: Round, first_size: int) -> int:
    """Return the world size of the job while it has all its processes."""
    settings = round.settings
    largest = min(first_size, settings.active_world_size or first_size)
    for size in range(largest, round.world_size, -1):
        if size % settings.world_size_multiple_of == 0 and (settings.world_size_divisor_of or 0) % size == 0:
            return size
    return round.world_size
