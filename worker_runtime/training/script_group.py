"""The process group that a script creates outside of the function that a framework's adapter runs in rounds.

The rounds use that group and its store, and leave both to the script. A process with such a group survives no restart,
because only the script can create the group again. `agent/machine/late_start.py` starts its successors.
"""

import os
import sys
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from functools import cache
from importlib import import_module
from typing import Any

from ...protocol.frameworks import DETECTED, OBSERVE, UNMODIFIED_ROUNDS
from ...protocol.messages.log_line import LogLine
from ...protocol.patching.patches import PERMANENT, Call
from ...protocol.reports.observation import OBSERVED
from ..collectives.gloo import GlooConnections
from ..collectives.hooks import HELPER, STORE, may_create_gloo, may_create_nccl
from ..collectives.nccl_watchdog import NcclWatchdog
from ..rank.link.supervision import NotSupervised, follows_other_program, supervision
from ..rank.observer import process as observer
from ..rank.process_hooks import current_round
from ..rank.reuse.leftover_groups import LeftoverGroups
from ..shared.beat_page import W_EXPECTS_FUNCTION

__all__ = [
    "ScriptGroup",
    "follows_other_program",
    "is_below_shell",
    "run_unmodified",
    "unmodified_rounds",
    "watch_script_group",
]


class ScriptGroup:
    """What this process knows about the script's own group."""

    has_joined = False
    """Whether the script has joined the job's rendezvous outside of a round. It may have destroyed that group since."""
    timeout_s = 0.0
    """The longest timeout of the groups that the script has created."""
    is_unmodified = False
    """Whether the adapter has turned out not to serve the script."""
    _step_hook: Any = None

    @classmethod
    def adopt(cls) -> bool:
        """Return whether the script has created a group, and let the next resilient functions run with it if so."""
        cls._remove_step_hook()
        # Before a later function, a group may also be one that an earlier function has left behind.
        if cls.has_joined or cls.precedes_first_function():
            LeftoverGroups.belong_to_script = True
        return LeftoverGroups.belong_to_script

    @staticmethod
    def is_adopted() -> bool:
        """Whether the rounds run with the script's group."""
        return LeftoverGroups.belong_to_script

    @staticmethod
    def precedes_first_function() -> bool:
        """Whether a group exists although the process has not called any resilient function."""
        return supervision().calls == 0 and sys.modules["torch.distributed"].is_initialized()

    @classmethod
    def note_rendezvous(cls, call: Call) -> None:
        """Keep the agent from taking the script for an unmodified one, until it trains outside of a round."""
        is_jobs_store = str(call.get(1, "port")) == os.environ.get("MASTER_PORT")
        if cls.has_joined or cls.is_unmodified or current_round() is not None or not is_jobs_store:
            return
        with suppress(NotSupervised):
            supervision().page.words[W_EXPECTS_FUNCTION] = 1
            cls.has_joined = True
            cls._step_hook = import_module("torch.optim.optimizer").register_optimizer_step_pre_hook(_note_training)

    @classmethod
    def _remove_step_hook(cls) -> None:
        if cls._step_hook is not None:
            cls._step_hook.remove()
            cls._step_hook = None


@cache
def watch_script_group() -> None:
    """Notice the groups that the script creates from now on. This does not import torch."""

    def watch_stores(module: object) -> None:
        if hasattr(module, STORE[1]):
            PERMANENT.intercept(module, STORE[1], ScriptGroup.note_rendezvous)

    def watch_groups(module: object) -> None:
        if hasattr(module, HELPER[1]):
            PERMANENT.wrap(module, HELPER[1], _create_group)

    PERMANENT.when_imported(STORE[0], watch_stores)
    PERMANENT.when_imported(HELPER[0], watch_groups)


def is_below_shell() -> bool:
    """Whether the job's command has started this process as its child. Each rank's command leads its own session."""
    return os.getsid(0) != os.getpid()


def unmodified_rounds() -> int:
    """Return how many of the job's rounds have ended before the script's first call of `pretrain()`."""
    return int(os.environ.get(UNMODIFIED_ROUNDS, 0))


def run_unmodified(why: str) -> None:
    """Let the script go on as an unmodified one, because the adapter that the launcher has chosen cannot serve it."""
    ScriptGroup.is_unmodified = True
    _note_training()
    is_news = os.environ.get("PERDURE_GENERATION") == "1" or follows_other_program()
    if os.environ.get("RANK") == "0" and is_news:
        print(f"perdure: the script runs unmodified, because {why}", file=sys.stderr)
    if os.environ.get(DETECTED) == OBSERVE:
        os.environ.setdefault(OBSERVED, "[]")  # the first round has no earlier ones
        observer.start()


def _note_training(*arguments: object) -> None:
    with suppress(NotSupervised):
        supervision().page.words[W_EXPECTS_FUNCTION] = 0


def _create_group(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Create a group so that the abort of a later round finds its gloo connections, and precedes NCCL's watchdog."""
    if current_round() is not None or ScriptGroup.is_unmodified:
        return original(*args, **kwargs)
    if isinstance(timeout := kwargs.get("timeout"), timedelta):
        ScriptGroup.timeout_s = max(ScriptGroup.timeout_s, timeout.total_seconds())
    call = Call(original, list(args), kwargs)
    if ScriptGroup.has_joined and may_create_nccl(call):
        NcclWatchdog(_print_on_rank_zero).correct_variables()
    if not may_create_gloo(call):
        return original(*args, **kwargs)
    with GlooConnections(store_port=0, world_size=0).opening():
        return original(*args, **kwargs)


def _print_on_rank_zero(line: LogLine) -> None:
    """The job's log cannot be reached before the first resilient function."""
    if os.environ.get("RANK") == "0":
        print(f"perdure: {line.text}", file=sys.stderr)
