"""Lets a finished training start without a sample left, and keeps a lack of samples from counting against a checkpoint.

Megatron builds its training loader even if no step is left, and its sampler refuses a data set that is used up, as a
blend is at the last step. Such a sampler starts at 0 instead. Nothing reads it, and Megatron's counters stay the same.

If steps are left, the script gets Megatron's error. An older checkpoint would only lead to the same one, so the error
is marked for the controller (`controller/core/saves/trust/quarantine.py`). An external loader may also end because it
cannot reach its files, so it keeps the usual retries.
"""

from collections.abc import Callable, Generator
from contextlib import contextmanager
from functools import partial
from typing import Any

from ...protocol.patching.patches import Call, Patches, imported_value
from ...worker_runtime.training.runtime_notes import note_data_setup_error, note_end_of_data
from .checkpoints.framework import Framework
from .checkpoints.origin import is_evaluation
from .data_order import BUILD_LOADERS

SAMPLER = "MegatronPretrainingSampler"
SAMPLER_MODULES = ("megatron.bridge.data.samplers", "megatron.training.datasets.data_samplers")


def watch_end_of_data(patches: Patches, module: object, framework: Framework) -> None:
    """Watch the loaders that `module` builds, and the exception with which `patches` ends."""

    def build_loaders(original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        with _building_loaders(framework):
            return original(*args, **kwargs)

    patches.wrap(module, BUILD_LOADERS, build_loaders)
    patches.push(partial(_note_exhausted_loader, framework))


@contextmanager
def _building_loaders(framework: Framework) -> Generator[None]:
    lacks_samples = False

    def check_counts(call: Call) -> None:
        nonlocal lacks_samples
        total = call.get(1, "total_samples")
        consumed = call.get(2, "consumed_samples")
        if not isinstance(total, int) or not isinstance(consumed, int) or consumed < total:
            return
        if _has_steps_left(framework):
            lacks_samples = True
        else:
            call.set(2, "consumed_samples", 0)

    with Patches() as patches:
        for module in SAMPLER_MODULES:
            if (sampler := imported_value(module, SAMPLER)) is not None:
                patches.intercept(sampler, "__init__", check_counts)
        try:
            yield
        except Exception as error:
            if lacks_samples:
                note_end_of_data(error)
            elif not _has_external_loader(framework.config):  # that may read its position from the checkpoint
                note_data_setup_error(error)
            raise


def _has_steps_left(framework: Framework) -> bool:
    if is_evaluation(framework.config):
        return False
    return framework.last_step is None or framework.step < framework.last_step


def _has_external_loader(config: Any) -> bool:
    return getattr(config.dataset, "dataloader_type", None) == "external"


def _note_exhausted_loader(framework: Framework, kind: object, error: BaseException | None, traceback: object) -> None:
    """Megatron calls `next` without a default. If that happens in a generator, Python raises another error from it."""
    if error is not None and any(isinstance(each, StopIteration) for each in (error, error.__cause__)):
        note_end_of_data(error, is_stream=_has_external_loader(framework.config))
