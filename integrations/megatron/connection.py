"""Ends a job whose Megatron trains without calling the adapter's hooks.

The names of the hooks are checked before a round. But a new version may keep a name and no longer call it. The job
would then train without its resume, its timeouts or its stops, and nothing would show that until the first fault.
"""

import inspect
from importlib import import_module
from types import FrameType

from ...protocol.patching.patches import Patches
from .checkpoints.round_setup import RoundCheckpoints
from .progress import LoopProgress
from .tested_versions import refuse_pretrain, unconnected

OPTIMIZERS = "megatron.core.optimizer.optimizer"
STEPPING = ("MixedPrecisionOptimizer", "FP32Optimizer", "ChainedOptimizer")
"""The classes there that implement `step`. A load steps only the optimizers of torch inside them."""
LIBRARIES = ("megatron", "perdure", "torch", "contextlib")
ROUND_MODULE = f"{__package__}.pretraining"


def require_connection(
    patches: Patches, progress: LoopProgress, checkpoints: RoundCheckpoints | None, *, is_bridge: bool
) -> None:
    """Check the updates of Megatron's loop until one of its steps has passed all hooks."""

    def check() -> None:
        if progress.has_finished_step:
            return
        if checkpoints is not None and not checkpoints.is_loaded:
            hook = "its set-up"
        elif progress.begun_steps == 0:
            hook = "the start of a step"
        elif progress.begun_steps > 1:
            hook = "the end of a step"
        else:
            return
        if _is_called_by_megatron(inspect.currentframe()):
            refuse_pretrain(unconnected(f"trains without calling perdure's hook for {hook}", is_bridge=is_bridge))

    module = import_module(OPTIMIZERS)
    for name in STEPPING:
        if hasattr(module, name):
            patches.before(getattr(module, name), "step", check)


def _is_called_by_megatron(frame: FrameType | None) -> bool:
    """False below any function of the script's. A callback may run steps on mock data, to compile the kernels."""
    while frame is not None:
        module: str = frame.f_globals.get("__name__", "")
        if module == ROUND_MODULE:
            return True
        if module.partition(".")[0] not in LIBRARIES:
            return False
        frame = frame.f_back
    return False
