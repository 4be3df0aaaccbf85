"""Resets the global state of megatron-core, Megatron Bridge and Megatron-LM between rounds.

A process then begins the next round as its replacement would, and keeps no GPU memory of the last one. The runtime
calls `reset_global_state` in every process that has imported Megatron, with or without `enable`.
"""

import functools
import sys
from collections.abc import Callable, Iterator
from inspect import isroutine
from typing import Any

from ...protocol.patching.internals import Internals, UnsupportedVersion, source_of
from ...protocol.patching.patches import fields_of, imported_value

OPTIONAL_INTERNALS = ("_unset_checkpointing", "_GLOBAL_TENSORBOARD_WRITER")
CORE = "megatron.core"
CURRENT = (0, 21)
RESETS: dict[str, tuple[str, ...]] = {
    "megatron.bridge.training.initialize": ("destroy_global_state",),
    f"{CORE}.parallel_state": ("destroy_model_parallel", "destroy_global_memory_buffer"),
    f"{CORE}.num_microbatches_calculator": ("destroy_num_microbatches_calculator",),
    f"{CORE}.rerun_state_machine": ("destroy_rerun_state_machine",),
    f"{CORE}.transformer.moe.moe_logging": ("destroy_moe_metrics_tracker",),
    f"{CORE}.transformer.moe.moe_utils": ("MoEAuxLossAutoScaler.main_loss_backward_scale",),
    f"{CORE}.transformer.moe.paged_stash": ("PagedStashManager.STASH_MGR",),
    f"{CORE}.transformer.multi_token_prediction": ("MTPLossLoggingHelper.tracker.clear",),
    f"{CORE}.transformer.experimental_attention_variant.dsa": (
        "DSAIndexerLossAutoScaler.main_loss_backward_scale",
        "DSAIndexerLossLoggingHelper.tracker.clear",
    ),
    # An interrupt in a recomputed layer leaves the flag set.
    f"{CORE}.activation_policy.recompute.checkpointing": ("_unset_checkpointing",),
    f"{CORE}.activation_policy.offload.fine_grained_activation_offload": ("PipelineOffloadManager.OFFLOAD_MGR",),
    "megatron.training.global_vars": ("destroy_global_vars",),
    "megatron.training.training": ("SymmetricMemoryManager.destroy",),
}
"""The targets in version `CURRENT`, by module. A function is called. Any other target is a class attribute that holds
GPU memory. It is set to None, and Megatron creates it again."""

EARLIER_RESETS = {
    f"{CORE}.tensor_parallel.random": ("_unset_checkpointing",),
    f"{CORE}.pipeline_parallel.fine_grained_activation_offload": ("PipelineOffloadManager.OFFLOAD_MGR",),
}
"""Where earlier versions have some of them. What those have in neither place did not exist yet."""

CACHED_FUNCTION = type(functools.cache(id))


def reset_global_state() -> None:
    """Call every reset, even if one fails. Then raise the first error, with the text of all errors."""
    errors: list[Exception] = []
    for reset in _resets():
        try:
            reset()
        except Exception as error:
            errors.append(error)
    if errors:
        errors[0].args = ("; ".join(map(str, errors)),)
        raise errors[0]


def _resets() -> Iterator[Callable[[], object]]:
    yield functools.partial(_reset, "megatron.training.global_vars", "_GLOBAL_TENSORBOARD_WRITER.close")
    targets = [*RESETS.items()]
    if (imported_value(CORE, "package_info.VERSION") or ()) < CURRENT:
        targets += EARLIER_RESETS.items()
    else:
        yield _require_targets
    for module, paths in targets:
        for path in paths:
            yield functools.partial(_reset, module, path)
    yield _clear_cached_functions


def _reset(module: str, path: str) -> None:
    target = imported_value(module, path)
    if isroutine(target):
        target()
    elif target is not None:
        owner, _, name = path.rpartition(".")
        setattr(imported_value(module, owner), name, None)


def _require_targets() -> None:
    """Raise UnsupportedVersion if a target has moved, so that the process is replaced. This imports nothing."""
    internals = Internals("the in-process restart", "Megatron", RESETS, "Restarts use new processes")
    missing: list[str] = []
    for module in RESETS:
        package = ".".join(module.split(".")[:2])
        if module in sys.modules:
            missing += internals.missing_in(module)
        elif package in sys.modules and not source_of(module):
            missing.append(module)
    if missing:
        raise UnsupportedVersion(internals.describe(missing))


def _clear_cached_functions() -> None:
    """Clear the `functools` caches of Megatron's functions and methods.

    They hold tensors and layers. Bridge's also hold the step of an older checkpoint, and a hit there skips a broadcast
    for which a new process would wait.
    """
    for name, module in list(sys.modules.items()):
        if name.startswith("megatron."):
            for member in _members(module):
                if type(member) is CACHED_FUNCTION and member.__module__.startswith("megatron."):
                    member.cache_clear()


def _members(module: object) -> Iterator[Any]:
    """Yield the globals of a module and the attributes of its classes, without triggering a lazy import."""
    values: list[Any] = list(getattr(module, "__dict__", {}).values())
    for value in values:
        yield value
        if issubclass(type(value), type) and value.__module__ == getattr(module, "__name__", None):
            yield from fields_of(value).values()
