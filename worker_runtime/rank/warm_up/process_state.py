"""Puts back the settings of the process that scripts choose by their rank, or set only once.

A script may silence `print` on all ranks but 0, or configure its logging, which has no effect the second time. What an
import or the compiler sets stays, because that is not repeated.
"""

import atexit
import builtins
import logging
import multiprocessing
import os
import signal
import sys
import threading
from collections.abc import Callable
from inspect import currentframe
from multiprocessing.connection import wait
from time import monotonic
from traceback import walk_stack
from types import FrameType
from typing import Any

from ..failure import is_user_code, user_place
from ..setup_changes.own_code import LIBRARIES
from .confinement import Confinement, is_called_by_user, is_exempt_code

OPTIONAL_INTERNALS = ("_worker",)

ATTRIBUTES = ((builtins, "print"), (sys, "argv"), (sys, "stdout"), (sys, "stderr"))
SIGNALS = (signal.SIGALRM, signal.SIGHUP, signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2)
THREADS_LIMIT_S = 0.5
"""How long the script's threads may take to end after the function."""
COPYING_PLACES = {("os", "copy"), ("collections.abc", "__iter__")}
"""Where all environment variables are read."""
HELPER_THREADS = ("multiprocessing.queues", "tensorboard", "torch._inductor", "tqdm")
"""The modules whose threads may stay, because they create no file."""
IDLE_PLACES = {("concurrent.futures.thread", "_worker"), ("selectors", "select")}
"""Where a thread pool and an event loop wait for work."""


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
        confinement.callback(_set_threads, torch, torch.get_num_threads())

    confinement.when_imported("torch", preserve_torch)


def _set_threads(torch: Any, count: int) -> None:
    if torch.get_num_threads() != count:  # setting it also changes how MKL chooses its threads
        torch.set_num_threads(count)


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


def watch_imports(confinement: Confinement) -> list[str]:
    """Return a list that receives each library that reads `RANK` while it is imported, because it keeps that value.

    The user's modules are imported again, and `global_caches.py` resets the rank in the frameworks.
    """

    def read(original: Callable[..., str], environment: object, name: str) -> str:
        if name == "RANK" and (library := _importing_library()):
            readers.append(library)
        return original(environment, name)

    readers: list[str] = []
    confinement.wrap(type(os.environ), "__getitem__", read)
    return readers


def _importing_library() -> str:
    """Return the name of the module whose import makes the present call, if that is a library unknown to perdure."""
    for frame, _ in walk_stack(currentframe()):
        module = str(frame.f_globals.get("__name__"))
        if is_user_code(frame.f_code) or (module, frame.f_code.co_name) in COPYING_PLACES:
            return ""
        if frame.f_code.co_name == "<module>":
            return "" if module.partition(".")[0] in (*LIBRARIES, "lightning_fabric", "__main__") else module
    return ""


class Workers:
    """Finds the threads and child processes that have started since this object was created, and still work.

    They would go on with the warm-up's values, and a thread would no longer be confined.
    """

    def __init__(self) -> None:
        self._before = {*threading.enumerate(), *multiprocessing.active_children()}

    def find_users_thread(self) -> str:
        """Return where a thread still runs the user's code, or an empty string."""
        return self._find_thread(_user_place_of)

    def find_any(self) -> str:
        """Describe any thread or process that still works, or return an empty string."""
        deadline = monotonic() + THREADS_LIMIT_S
        for child in multiprocessing.active_children():
            if child not in self._before and not wait([child.sentinel], max(deadline - monotonic(), 0)):
                return f"the process {child.name} still runs"
        if place := self._find_thread(_busy_place_of):
            return f"a thread still runs at {place}"
        return ""

    def _find_thread(self, place_of: Callable[[list[FrameType]], str]) -> str:
        deadline = monotonic() + THREADS_LIMIT_S
        for thread in threading.enumerate():
            if thread in self._before or thread.name.startswith("perdure"):
                continue
            if place_of(_frames_of(thread)):
                thread.join(max(deadline - monotonic(), 0))
            if place := place_of(_frames_of(thread)):
                return place
        return ""


def _frames_of(thread: threading.Thread) -> list[FrameType]:
    """Return a thread's frames, innermost first."""
    innermost = sys._current_frames().get(thread.ident or 0)  # pyright: ignore[reportPrivateUsage]
    return [] if innermost is None else [frame for frame, _ in walk_stack(innermost)]


def _user_place_of(frames: list[FrameType]) -> str:
    return user_place(frames[0]) if any(is_user_code(frame.f_code) for frame in frames) else ""


def _busy_place_of(frames: list[FrameType]) -> str:
    modules = [str(frame.f_globals.get("__name__")) for frame in frames]
    if not frames or (modules[0], frames[0].f_code.co_name) in IDLE_PLACES:
        return ""
    return "" if any(module.startswith(HELPER_THREADS) for module in modules) else user_place(frames[0])
