"""Attaches Megatron's adapter to a rank that was started without one, at the moment when it calls `pretrain()`.

An import of Megatron only puts a pass-through in front of each entry point (`worker_runtime/startup/observing.py`),
because RL trainers and conversions import these modules too. The first call installs the adapter *behind* the
pass-throughs. So it serves every reference that the script has taken since the import, under any name, and another
library's wrapper still runs once.

The controller then ends the round of the unmodified script (`controller/core/phases/late_settings.py`). The job's later
processes get the adapter from their first line on.
"""

import os
import sys
import threading
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from importlib import import_module
from types import ModuleType
from typing import Any, ClassVar

from ...protocol.frameworks import MAY_ATTACH, MEGATRON
from ...protocol.patching.patches import PERMANENT, Patches
from ...protocol.patching.startup import WRAPPED_STARTUP, needs_unset_pythonpath, with_sitecustomize
from .execs import decoded, is_in_round, is_rank, process_variables


@dataclass
class _Entry:
    """A function with which a script starts Megatron's training. target: what its pass-through calls."""

    module: ModuleType
    name: str
    target: Callable[..., Any]

    watched: ClassVar[list["_Entry"]] = []


def _adapter() -> Any:
    return import_module(f"..{MEGATRON}", __package__)


def attach_now() -> None:
    """Attach the adapter before the script begins, because an earlier process of the job has called `pretrain()`."""
    _adapter().install_when_imported()


def attach_at_call(module: ModuleType, name: str, pid: int, arguments: list[str]) -> None:
    """Attach the adapter when the process `pid` calls this function. arguments: its `sys.argv` at the start"""
    if not hasattr(module, name):
        return
    entry = _Entry(module, name, getattr(module, name))
    _Entry.watched.append(entry)

    def pass_through(original: object, /, *args: Any, **kwargs: Any) -> Any:
        if os.getpid() == pid and _may_begin_rounds():
            _attach(arguments)
        return entry.target(*args, **kwargs)

    PERMANENT.wrap(module, name, pass_through, also_in=(MEGATRON,))


def with_watch(argv: Sequence[Any], env: Mapping[Any, Any] | None) -> Mapping[Any, Any] | None:
    """Return the environment for a call of `os.exec*`, with which the next program gets the adapter as this one would.

    env: None for `os.execv`. It is returned unchanged if the next program cannot be the rank.
    """
    environ = process_variables() if env is None else decoded(env)
    if not _keeps_socket(environ) or needs_unset_pythonpath(list(map(os.fsdecode, argv)), environ):
        return env
    return with_sitecustomize({**environ, MAY_ATTACH: "1"}, WRAPPED_STARTUP)


def _keeps_socket(environ: Mapping[str, str]) -> bool:
    """Whether a program with these variables reaches the agent. A resilient function closes the socket on exec."""
    try:
        return os.get_inheritable(int(environ["PERDURE_RANK_FD"]))
    except (KeyError, OSError):
        return False


def _may_begin_rounds() -> bool:
    """A script that calls `pretrain()` inside its own resilient function, or in another thread, keeps doing that."""
    return threading.current_thread() is threading.main_thread() and is_rank() and not is_in_round()


def _attach(arguments: list[str]) -> None:
    with Patches() as meanwhile:
        meanwhile.replace(sys, "argv", arguments)  # the adapter compares the command lines of the job's processes
        for entry in _Entry.watched:
            meanwhile.replace(entry.module, entry.name, entry.target)
        _adapter().install_at_call()
        for entry in _Entry.watched:
            entry.target = getattr(entry.module, entry.name)
