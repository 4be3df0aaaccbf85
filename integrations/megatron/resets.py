"""Resets the global state of megatron-core, Megatron Bridge and Megatron-LM between rounds.

The runtime calls `reset_global_state` in every process that has imported Megatron, with or without `enable`.
"""

import functools
import sys

RESETS = {
    "megatron.core.parallel_state": ("destroy_model_parallel", "destroy_global_memory_buffer"),
    "megatron.core.num_microbatches_calculator": ("destroy_num_microbatches_calculator",),
    "megatron.core.rerun_state_machine": ("destroy_rerun_state_machine",),
    "megatron.training.global_vars": ("destroy_global_vars",),
    # A cached result is the step of an older checkpoint. It also skips a broadcast, for which a new process would wait.
    "megatron.bridge.training.utils.checkpoint_utils": ("read_train_state.cache_clear", "read_run_config.cache_clear"),
}
"""The functions to call, by module. Modules that are not imported are skipped."""


def reset_global_state() -> None:
    """Call every reset, even if one fails. Then raise the first error, with the text of all errors."""
    errors: list[Exception] = []
    for module, paths in RESETS.items():
        for path in paths if module in sys.modules else ():
            try:
                functools.reduce(getattr, path.split("."), sys.modules[module])()  # pyright: ignore[reportCallIssue]
            except Exception as error:
                errors.append(error)
    if errors:
        errors[0].args = ("; ".join(map(str, errors)),)
        raise errors[0]
