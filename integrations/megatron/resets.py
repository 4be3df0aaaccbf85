"""Resets the global state of megatron-core, Megatron Bridge and Megatron-LM between rounds.

The runtime calls `reset_global_state` in every process that has imported Megatron, with or without `enable`.
"""

import sys
from typing import Any

RESETS = {
    "megatron.bridge.training.initialize": ("destroy_global_state",),
    "megatron.core.parallel_state": ("destroy_model_parallel", "destroy_global_memory_buffer"),
    "megatron.core.num_microbatches_calculator": ("destroy_num_microbatches_calculator",),
    "megatron.core.rerun_state_machine": ("destroy_rerun_state_machine",),
    "megatron.core.transformer.moe.moe_logging": ("destroy_moe_metrics_tracker",),
    "megatron.core.transformer.moe.moe_utils": ("_MOE_LAYER_WISE_LOGGING_TRACKER.clear",),
    "megatron.training.global_vars": ("destroy_global_vars",),
    # A cached result is the step of an older checkpoint. It also skips a broadcast, for which a new process would wait.
    "megatron.bridge.training.utils.checkpoint_utils": ("read_train_state.cache_clear", "read_run_config.cache_clear"),
}
"""The functions to call, by module. A module that is not imported, or a version without the function, is skipped."""


def reset_global_state() -> None:
    """Call every reset, even if one fails. Then raise the first error, with the text of all errors."""
    errors: list[Exception] = []
    for module, paths in RESETS.items():
        for path in paths if module in sys.modules else ():
            try:
                _call_if_present(sys.modules[module], path)
            except Exception as error:
                errors.append(error)
    if errors:
        errors[0].args = ("; ".join(map(str, errors)),)
        raise errors[0]


def _call_if_present(found: Any, path: str) -> None:
    for name in path.split("."):
        found = getattr(found, name, None)
    if found is not None:
        found()
