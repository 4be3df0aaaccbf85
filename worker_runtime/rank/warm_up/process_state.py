"""Puts back the settings of the process that scripts choose by their rank, or set only once.

A script may silence `print` on all ranks but 0, or configure its logging, which has no effect the second time. What an
import or the compiler sets stays, because that is not repeated.
"""

import atexit
import builtins
import logging
import os
import signal
import sys
import threading
from collections.abc import Callable
from time import monotonic
from traceback import walk_stack
from typing import Any

from ..failure import is_user_code, user_place
from .confinement import Confinement, is_called_by_user, is_exempt_code

ATTRIBUTES = ((builtins, "print"), (sys, "argv"), (sys, "stdout"), (sys, "stderr"))
SIGNALS = (signal.SIGALRM, signal.SIGHUP, signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2)
THREADS_LIMIT_S = 0.5
"""How long the script's threads may take to end after the function."""


def preserve_process(confinement: Confinement) -> None:
    """Arrange that closing `confinement` gives the process its present settings."""
    confinement.callback(_set_environment, dict(os.environ), confinement.kept_variables)
    confinement.callback(os.chdir, os.getcwd())
    confinement.callback(sys.argv.__setitem__, slice(None), list(sys.argv))
    confinement.callback(logging.disable, logging.root.manager.disable)
    for owner, name in ATTRIBUTES:
        confinement.replace(owner, name, getattr(owner, name))
    for number in SIGNALS:
        handler = signal.getsignal(number)
        if handler is not None:  # None stands for a handler in C
            confinement.callback(signal.signal, number, handler)
    confinement.redirect(atexit, "register", _register_at_exit)
    _preserve_loggers(confinement)

    def preserve_torch(torch: Any) -> None:
        confinement.callback(torch.set_grad_enabled, torch.is_grad_enabled())
        confinement.callback(torch.set_default_dtype, torch.get_default_dtype())

    confinement.when_imported("torch", preserve_torch)


def _set_environment(before: dict[str, str], kept: set[str]) -> None:
    for name in os.environ.keys() - before.keys() - kept:
        del os.environ[name]
    for name in before.keys() - kept:
        os.environ[name] = before[name]


def _register_at_exit(original: Callable[..., Any], function: Any, /, *args: Any, **kwargs: Any) -> Any:
    if is_called_by_user() and not is_exempt_code():
        return function
    return original(function, *args, **kwargs)


def _preserve_loggers(confinement: Confinement) -> None:
    def put_back(logger: logging.Logger, handlers: list[logging.Handler], level: int) -> None:
        logger.handlers[:] = handlers
        logger.setLevel(level)

    def change(original: Callable[..., None], logger: logging.Logger, /, *args: Any, **kwargs: Any) -> None:
        if confinement.is_active and not is_exempt_code() and logger not in changed:
            changed.add(logger)
            confinement.callback(put_back, logger, list(logger.handlers), logger.level)
        original(logger, *args, **kwargs)

    changed: set[logging.Logger] = set()
    for name in ("addHandler", "removeHandler", "setLevel"):
        confinement.wrap(logging.Logger, name, change)


def find_running_thread(before: set[threading.Thread]) -> str:
    """Return where a new thread still runs the user's code, or an empty string."""
    deadline = monotonic() + THREADS_LIMIT_S
    for thread in set(threading.enumerate()) - before:
        if _user_place_of(thread):
            thread.join(max(deadline - monotonic(), 0))
        if place := _user_place_of(thread):
            return place
    return ""


def _user_place_of(thread: threading.Thread) -> str:
    frame = sys._current_frames().get(thread.ident or 0)  # pyright: ignore[reportPrivateUsage]
    if frame is None or not any(is_user_code(caller.f_code) for caller, _ in walk_stack(frame)):
        return ""
    return user_place(frame)
