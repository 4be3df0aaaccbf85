"""Resets the global state of megatron-core, Megatron Bridge and Megatron-LM between rounds.

A process then begins the next round as its replacement would, and keeps no GPU memory of the last one. The runtime
calls `reset_global_state` in every process that has imported Megatron, with or without `enable`.
"""

import functools
import sys
from collections.abc import Callable, Iterator
from typing import Any

from ...protocol.patching.patches import fields_of, imported_value

OPTIONAL_INTERNALS = ("_unset_checkpointing", "_GLOBAL_TENSORBOARD_WRITER")
CORE = "megatron.core"
RESETS = {
    "megatron.bridge.training.initialize": ("destroy_global_state",),
    f"{CORE}.parallel_state": ("destroy_model_parallel", "destroy_global_memory_buffer"),
    f"{CORE}.num_microbatches_calculator": ("destroy_num_microbatches_calculator",),
    f"{CORE}.rerun_state_machine": ("destroy_rerun_state_machine",),
    f"{CORE}.transformer.moe.moe_logging": ("destroy_moe_metrics_tracker",),
    f"{CORE}.transformer.moe.moe_utils": ("_MOE_LAYER_WISE_LOGGING_TRACKER.clear",),
    f"{CORE}.transformer.multi_token_prediction": ("MTPLossLoggingHelper.tracker.clear",),
    # An interrupt in a recomputed layer leaves the flag set.
    f"{CORE}.activation_policy.recompute.checkpointing": ("_unset_checkpointing",),
    "megatron.training.global_vars": ("_GLOBAL_TENSORBOARD_WRITER.close", "destroy_global_vars"),
    "megatron.training.training": ("SymmetricMemoryManager.destroy",),
}
"""The functions to call, by module. A module that is not imported, or a version without the function, is skipped."""

CREATED_ON_DEMAND = {
    f"{CORE}.transformer.moe.moe_utils": "MoEAuxLossAutoScaler.main_loss_backward_scale",
    f"{CORE}.transformer.moe.paged_stash": "PagedStashManager.STASH_MGR",
    f"{CORE}.transformer.experimental_attention_variant.dsa": "DSAIndexerLossAutoScaler.main_loss_backward_scale",
    f"{CORE}.activation_policy.offload.fine_grained_activation_offload": "PipelineOffloadManager.OFFLOAD_MGR",
}
"""The class attributes that hold GPU memory, and that Megatron creates again if they are None. By module."""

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
    for module, paths in RESETS.items():
        yield from filter(None, (imported_value(module, path) for path in paths))
    for module, path in CREATED_ON_DEMAND.items():
        owner, _, name = path.rpartition(".")
        if imported_value(module, path) is not None:
            yield functools.partial(setattr, imported_value(module, owner), name, None)
    yield _clear_cached_functions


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
