"""Marks the trainer's own loads and the beginning of its steps, for the parts of a restart in `perdure inspect`."""

from typing import Any

from ...protocol.patching.patches import Patches
from ...worker_runtime.training.runtime_notes import note_steps_begin, timed_restore

LOADS = ("_load_from_checkpoint", "_load_optimizer_and_scheduler")
OPTIONAL_INTERNALS = LOADS


def time_restart(patches: Patches, module: Any) -> None:
    """Patch `module`, which is `transformers.trainer`. A load that this version lacks counts as set-up."""
    for name in LOADS:
        if hasattr(module.Trainer, name):
            patches.inside(module.Trainer, name, timed_restore)
    if hasattr(module, "deepspeed_load_checkpoint"):
        patches.inside(module, "deepspeed_load_checkpoint", timed_restore)
    patches.after(module.CallbackHandler, "on_train_begin", note_steps_begin)
