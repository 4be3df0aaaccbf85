"""Starts the observer of an unmodified script (`rank/observer/`), and the watch for its call of `pretrain()`.

The observer starts when the script has imported torch, or at once in a restarted process, whose checkpoints need the
guard. The watch (`integrations/attach/calls.py`) starts when it has imported Megatron's training. Until then the script
sees no module of perdure. Both `sitecustomize` modules execute this file, under the name `perdure.startup`.

A script that calls `sys.exit(1)` before that also gets the observer. It reports that no exception has ended the script,
because the agent would otherwise take a traceback that the script has only logged for the cause.
"""

import os
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Sequence
    from importlib.machinery import ModuleSpec
    from types import ModuleType
    from typing import Any, NoReturn

OBSERVER = "perdure.worker_runtime.rank.observer.process"
CALLS = "perdure.integrations.attach.calls"
ENTRY_POINTS = {
    "megatron.bridge.training.pretrain": "pretrain",
    "megatron.training.training": "pretrain",
    "megatron.training.api": "pretrain",
    "megatron.training.inprocess_restart": "maybe_wrap_for_inprocess_restart",  # it puts NVRx around `pretrain()`
}
"""The function of each module with which a script begins to train. `finetune()` and `distill()` call the first."""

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
    if observer := _load(OBSERVER):
        observer.start()


def _load(name: str) -> "ModuleType | None":
    try:
        __import__(name)
    except Exception:
        return None  # the interpreter lacks perdure, or one of the script's files hides a module that perdure needs
    return sys.modules[name]


class AfterImport:
    """The meta path finder that calls `action` at the end of the import of each module in `names`."""

    def __init__(self, names: "Collection[str]", action: "Callable[[ModuleType], None]") -> None:
        self._names = names
        self._action = action

    def find_spec(
        self, fullname: str, path: "Sequence[str] | None", target: "ModuleType | None" = None
    ) -> "ModuleSpec | None":
        if fullname not in self._names:
            return None
        after = sys.meta_path[sys.meta_path.index(self) + 1 :]
        found = (finder.find_spec(fullname, path, target) for finder in after if hasattr(finder, "find_spec"))
        spec = next((spec for spec in found if spec is not None), None)
        if spec is not None and spec.loader is not None:
            execute = spec.loader.exec_module

            def exec_module(module: "ModuleType") -> None:
                execute(module)
                if module.__name__ == fullname:
                    self._action(module)

            spec.loader.exec_module = exec_module
        return spec


def _follow_exec(pid: int) -> None:
    """Pass the watch on to a program that replaces the process `pid`, as launchers do to apply variables."""
    execv = os.execv
    execve = os.execve

    def replace_process(path: "Any", argv: "Any", env: "Any" = None) -> "NoReturn":
        if os.getpid() == pid and (calls := _load(CALLS)):
            env = calls.with_watch(argv, env)
        if env is None:
            execv(path, argv)
        execve(path, argv, env)

    os.execv = replace_process
    os.execve = replace_process


def watch_pretrain() -> None:
    """Let this process get Megatron's adapter, if the job allows that. Its children do not inherit the permission."""
    if not os.environ.pop("_PERDURE_MAY_ATTACH", ""):
        return
    pid = os.getpid()
    _follow_exec(pid)
    if "_PERDURE_FRAMEWORK_DETECTED" in os.environ:
        if calls := _load(CALLS):
            calls.attach_now()
        return
    arguments = list(sys.argv)

    def watch(module: "ModuleType") -> None:
        if calls := _load(CALLS):
            calls.attach_at_call(module, ENTRY_POINTS[module.__name__], pid, arguments)

    for name in ENTRY_POINTS:
        if name in sys.modules:  # from the fork server
            watch(sys.modules[name])
    sys.meta_path.insert(0, AfterImport(ENTRY_POINTS, watch))


if __name__ == "perdure.startup":
    watch_pretrain()
    if _spans := os.environ.get("PERDURE_OBSERVED"):
        if _spans != "[]" or "torch" in sys.modules:
            _start()
        else:
            sys.meta_path.insert(0, AfterImport(("torch",), lambda torch: _start()))
            sys.exit = _exit
