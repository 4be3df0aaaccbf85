"""Starts the observer of an unmodified script (`rank/observer/`) once there is something to observe.

That is when the script has imported torch, or at once in a restarted process, whose checkpoints need the guard. Until
then the script sees no module of perdure. Both `sitecustomize` modules execute this file, under the name
`perdure.startup`.

A script that calls `sys.exit(1)` before that also gets the observer. It reports that no exception has ended the script,
because the agent would otherwise take a traceback that the script has only logged for the cause.
"""

import os
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Sequence
    from importlib.machinery import ModuleSpec
    from types import ModuleType
    from typing import NoReturn

OBSERVER = "perdure.worker_runtime.rank.observer.process"

_original_exit = sys.exit
_PID = os.getpid()


def _exit(status: "str | int | None" = None, /) -> "NoReturn":
    """In a handler, and in a launcher that passes on its child's exit code, the last traceback is the cause."""
    is_observed = os.getpid() == _PID and "PERDURE_OBSERVED" in os.environ
    may_pass_on_error = sys.exception() is not None or os.times().children_user > 0
    if is_observed and status == 1 and not may_pass_on_error:
        _start()
    _original_exit(status)


def _start() -> None:
    if sys.exit is _exit:
        sys.exit = _original_exit
    try:
        __import__(OBSERVER)
    except Exception:
        return  # the interpreter lacks perdure, or one of the script's files hides a module that perdure needs
    sys.modules[OBSERVER].start()


class TorchWatch:
    """The meta path finder that starts the observer at the end of `import torch`."""

    def find_spec(
        self, fullname: str, path: "Sequence[str] | None", target: "ModuleType | None" = None
    ) -> "ModuleSpec | None":
        if fullname != "torch":
            return None
        after = sys.meta_path[sys.meta_path.index(self) + 1 :]
        found = (finder.find_spec(fullname, path, target) for finder in after if hasattr(finder, "find_spec"))
        spec = next((spec for spec in found if spec is not None), None)
        if spec is not None and spec.loader is not None:
            execute = spec.loader.exec_module

            def exec_module(module: "ModuleType") -> None:
                execute(module)
                if module.__name__ == "torch":
                    _start()

            spec.loader.exec_module = exec_module
        return spec


if __name__ == "perdure.startup" and (_spans := os.environ.get("PERDURE_OBSERVED")):
    if _spans != "[]" or "torch" in sys.modules:
        _start()
    else:
        sys.meta_path.insert(0, TorchWatch())
        sys.exit = _exit
