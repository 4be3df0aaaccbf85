"""Puts perdure behind the resiliency configuration of Megatron Bridge and Megatron-LM. See docs/megatron.md.

Importing this package imports neither torch nor Megatron.
"""

import os
import sys

from ...protocol.patching.internals import UnsupportedVersion
from ...protocol.patching.patches import PERMANENT
from ...worker_runtime import NotSupervised, require
from ...worker_runtime.training.rank_reads import watch_rank_reads
from ...worker_runtime.training.script_group import watch_script_group
from .checkpoints.writer_choice import CheckpointManager, allow_manager
from .log_files import guard_event_files
from .overrides import watch_overrides

__all__ = ["CheckpointManager", "UnsupportedVersion", "enable"]

if "PERDURE_JOB" in os.environ:  # a script may create its process group or read RANK before it calls `enable`
    watch_script_group()
    watch_rank_reads()


def enable() -> None:
    """Make `pretrain()` of Megatron Bridge or Megatron-LM run under perdure's restarts, timeouts and stops.

    Call this once before `pretrain()`, either before or after Megatron is imported. Without `perdure run`, it prints a
    notice and leaves Megatron unchanged.

    Raises:
        UnsupportedVersion: If Megatron lacks a function that perdure replaces. If Megatron is imported later, the
            import raises this error.

    Example:
        ```python
        import perdure.megatron

        perdure.megatron.enable()
        pretrain(config, forward_step)
        ```
    """
    try:
        require()
    except NotSupervised as error:
        allow_manager()
        if "PERDURE_SLOT" not in os.environ:  # a rank's child, such as a checkpoint worker, imports the script again
            print(f"perdure: not supervised, so Megatron runs unchanged: {error}", file=sys.stderr)
        return
    install_when_imported()


def install_when_imported() -> None:
    """Replace `pretrain()` once Megatron is imported. Until that is called, the process does not act as a rank."""
    allow_manager()
    watch_script_group()
    watch_rank_reads()
    watch_overrides()
    guard_event_files()
    PERMANENT.when_imported("megatron.bridge.training.pretrain", _install_bridge)
    PERMANENT.when_imported("megatron.training", _install_megatron_lm)


def _install_bridge(module: object) -> None:
    from .bridge.pretrain import install

    install()


def _install_megatron_lm(module: object) -> None:
    from .lm.pretrain import install

    install()
