"""Puts perdure behind the resiliency configuration of Megatron Bridge and Megatron-LM. See docs/megatron.md.

Importing this package imports neither torch nor Megatron.
"""

import os
import sys
from collections.abc import Callable
from functools import partial

from ...protocol.patching.internals import UnsupportedVersion
from ...protocol.patching.patches import PERMANENT
from ...worker_runtime import NotSupervised, require
from ...worker_runtime.training.rank_reads import RankReads, watch_rank_reads
from ...worker_runtime.training.script_group import (
    follows_other_program,
    is_below_shell,
    run_unmodified,
    watch_script_group,
)
from .checkpoints.writer_choice import CheckpointManager, allow_manager
from .data_files import write_data_files_whole
from .log_files import guard_event_files
from .options.command_line import CommandLine
from .overrides import watch_overrides
from .tested_versions import refuse_pretrain, why_refused

__all__ = ["CheckpointManager", "UnsupportedVersion", "enable"]

if "PERDURE_JOB" in os.environ:  # a script may create its process group or read RANK before it calls `enable`
    watch_script_group()
    watch_rank_reads()

SECOND_PROGRAM = (
    "an earlier program of the job's command has called pretrain(), so a fault now ends the job: to protect both, give "
    "each its own job"
)
"""The adapter counts the calls of `pretrain()` in its own process."""


class _Adapter:
    is_installed = False


def enable() -> None:
    """Make `pretrain()` of Megatron Bridge or Megatron-LM run under perdure's restarts, timeouts and stops.

    Call this once before `pretrain()`, either before or after Megatron is imported. Without `perdure run`, it prints a
    notice and leaves Megatron unchanged. If Megatron lacks one of the adapter's hooks, `pretrain()` raises
    `UnsupportedVersion`, and the job ends with code 78.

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


def install_at_call() -> None:
    """Install the adapter for a script that is calling `pretrain()`, unless it has one (`attach/calls.py`)."""
    if not _Adapter.is_installed:
        RankReads.has_read = True  # nothing has watched the script so far
        install_when_imported()


def install_when_imported() -> None:
    """Replace `pretrain()` once Megatron is imported. Until that is called, the process does not act as a rank."""
    if _Adapter.is_installed:
        return
    _Adapter.is_installed = True
    CommandLine.note()
    allow_manager()
    watch_script_group()
    watch_rank_reads()
    if is_below_shell():  # the shell may have read RANK
        RankReads.has_read = True
    watch_overrides()
    guard_event_files()
    write_data_files_whole(PERMANENT)
    PERMANENT.when_imported("megatron.bridge.training.pretrain", _install_bridge)
    PERMANENT.when_imported("megatron.training", _install_megatron_lm)
    PERMANENT.when_imported("megatron.training.api", _update_alias)


def _update_alias(api: object) -> None:
    """The recipes of Megatron-LM reach `pretrain()` under another name, which may have been bound before the patch."""
    if hasattr(api, "pretrain_loop"):
        PERMANENT.replace(api, "pretrain_loop", sys.modules["megatron.training.training"].pretrain)


def _install_bridge(module: object) -> None:
    from .bridge.pretrain import BRIDGE, install

    if why := why_refused(BRIDGE, is_bridge=True):
        # `pretrain()` begins with this call, which also reaches a module that has imported `pretrain` before `enable`.
        entry = "runtime_config_update" if hasattr(module, "runtime_config_update") else "pretrain"
        PERMANENT.before(module, entry, partial(refuse_pretrain, why))
    elif follows_other_program():
        run_unmodified(SECOND_PROGRAM)
    else:
        install()


def _install_megatron_lm(module: object) -> None:
    from .lm.pretrain import EVERYWHERE, MEGATRON_LM, install, remove_restart_wrapper

    def pretrain_unmodified(original: Callable[..., object], *args: object, **kwargs: object) -> object:
        run_unmodified(SECOND_PROGRAM)
        return original(*args, **kwargs)

    # Only the call counts, because Bridge imports this package too.
    owner = sys.modules.get("megatron.training.training", module)
    if not hasattr(owner, "pretrain"):
        return
    if why := why_refused(MEGATRON_LM, is_bridge=False):
        PERMANENT.wrap(owner, "pretrain", partial(refuse_pretrain, why), also_in=EVERYWHERE)
        remove_restart_wrapper()  # it would catch the refusal, and call `pretrain()` again
    elif follows_other_program():
        PERMANENT.wrap(owner, "pretrain", pretrain_unmodified, also_in=EVERYWHERE)
    else:
        install()
