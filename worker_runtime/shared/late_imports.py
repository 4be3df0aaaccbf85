"""The parts of perdure that need torch, and that a rank therefore imports only when its trainer first uses them.

The fork server and hot spares import them ahead, so that a recovery does not wait for that.
"""

import sys
from collections.abc import Callable
from contextlib import suppress
from importlib import import_module

from ...protocol.settings import Settings

LATE_MODULES = (
    "perdure.checkpoint_io.api.checkpointer",
    "perdure.worker_runtime.rescue.updates",
    "perdure.integrations.loop.steps",
)


def import_ahead(settings: Settings, is_idle: Callable[[], bool]) -> None:
    """Import the modules while `is_idle()`, if the job has checkpoints and the script itself has imported torch."""
    if "torch" in sys.modules and (settings.save or settings.non_persistent_local_ckpt_dir):
        with suppress(Exception):  # a trainer that needs the module gets the error
            for module in LATE_MODULES:
                if is_idle():
                    import_module(module)
