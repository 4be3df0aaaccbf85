"""Marks Lightning's own loads, for the parts of a restart in `perdure inspect`."""

import sys
from typing import Any

from ...protocol.patching.patches import Patches
from ...worker_runtime.training.runtime_notes import timed_restore

LOADS = ("_restore_modules_and_callbacks", "restore_training_state")
OPTIONAL_INTERNALS = ("_CheckpointConnector", *LOADS)


def time_restart(patches: Patches, package: Any) -> None:
    """Patch `lightning.pytorch` or `pytorch_lightning`. A load that this version lacks counts as set-up."""
    module = sys.modules.get(f"{package.__name__}.trainer.connectors.checkpoint_connector")
    connector = getattr(module, "_CheckpointConnector", None)
    for name in LOADS:
        if hasattr(connector, name):
            patches.inside(connector, name, timed_restore)
