"""Lets DataLoader workers with the start method `forkserver` survive the scheduler's SIGTERM.

That method is the default from Python 3.14 on. Its workers inherit neither the rank's patches nor its shared memory, so
they cannot identify the sender of a SIGTERM. They ignore each one, and their rank terminates them with SIGKILL instead.
The server must survive too (`forkserver_preload.py`), because torch's workers exit when their parent has died.
"""

import multiprocessing
import os
import signal
import weakref
from collections.abc import Callable
from functools import partial
from importlib import import_module
from types import FrameType
from typing import Any

from ....protocol.patching.patches import PERMANENT, Patches

OPTIONAL_INTERNALS = ("_forkserver", "_launch", "_preload_modules", "_target", "_worker_loop")

TAKE_SIGNALS = "_set_worker_signal_handlers"
_PRELOAD = f"{__package__}.forkserver_preload"


def protect_forkserver_workers(patches: Patches, signal_module: str, is_enabled: Callable[[], bool]) -> None:
    """Protect the workers that start before `patches` ends. `signal_module` is torch's module with `TAKE_SIGNALS`."""

    def launch(server: Any, original: Callable[..., Any], popen: Any, process: Any) -> Any:
        if is_enabled():
            if _PRELOAD not in server._preload_modules:  # any process may be the one that starts the server
                server._preload_modules = [*server._preload_modules, _PRELOAD]
            _protect_if_worker(popen, process, signal_module)
        return original(popen, process)

    def patch(module: Any) -> None:
        server = getattr(module.forkserver, "_forkserver", None)
        if hasattr(server, "_preload_modules") and hasattr(module.Popen, "_launch"):
            patches.wrap(module.Popen, "_launch", partial(launch, server))

    patches.when_imported("multiprocessing.popen_forkserver", patch)


def _protect_if_worker(popen: Any, process: Any, signal_module: str) -> None:
    target: Any = getattr(process, "_target", None)
    if getattr(target, "__name__", None) != "_worker_loop":  # torchdata's has this name too
        return
    process._target = partial(_run_worker, signal_module, target)
    # This outlasts the patches, because Python's exit terminates the workers and waits for them. A strong reference
    # would keep the worker's pipes open until a garbage collection.
    popen.terminate = partial(popen.__class__.kill, weakref.proxy(popen))


def _run_worker(signal_module: str, loop: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
    handler = partial(_on_sigterm, os.getpid())
    PERMANENT.after(import_module(signal_module), TAKE_SIGNALS, partial(signal.signal, signal.SIGTERM, handler))
    loop(*args, **kwargs)


def _on_sigterm(worker: int, number: int, frame: FrameType | None) -> None:
    """Exit only if the rank has died, or if this is a process that the worker has forked."""
    rank = multiprocessing.parent_process()
    if os.getpid() != worker or rank is None or not rank.is_alive():
        os._exit(0)  # as torch's own handler does
