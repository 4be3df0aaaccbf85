"""Follows the lines that a rank's main thread executes, and calls a function before one of them."""

import inspect
import os
import sys
from collections import Counter
from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from types import CodeType, FrameType
from typing import Any, cast

import torch

from ...protocol.optional.parts import OptionalPart
from ...protocol.optional.switches import Switch
from ..cpython.frames import callers
from .records import SourceLine
from .source import fallible_lines

_PACKAGE = Path(__file__).parents[2]
OURS = tuple(
    f"{_PACKAGE}/{name}" for name in ("worker_runtime/", "protocol/", "checkpoint_io/", "integrations/", "api/", "_")
)
"""The prefixes of perdure's own files. The last one covers the modules at the top of the package."""
SAVING = tuple(
    f"{_PACKAGE}/{name}/" for name in ("checkpoint_io", "worker_runtime/rank/rescue", "worker_runtime/own_loop")
)
"""The user's hooks get no fault while this code calls them, because the state would then count as unsavable."""
FRAMEWORK_STEPS = frozenset({"training_step", "train_step", "optimizer_step", "evaluation_loop", "_run_epoch"})
"""Functions of libraries that are traced too, because a script that uses a framework may run no line of its own."""


def running_frames() -> list[FrameType]:
    """Return the frames above the caller, innermost first."""
    return list(callers(inspect.currentframe()))[2:]


class LineTracer:
    """Counts the executions of lines in each step."""

    def __init__(self, is_user_code: Callable[[CodeType], bool]) -> None:
        self._is_user_code = is_user_code
        self._user_files: dict[str, bool] = {}
        self._visits: Counter[tuple[CodeType, int]] = Counter()
        self._target: tuple[SourceLine, int, Callable[[], None]] | None = None
        self._pid = os.getpid()
        # Inside a compiled model, torch would try to compile the trace functions too.
        uncompiled: Any = cast("Any", torch.compiler).disable
        self._on_new_call = uncompiled(self._trace_call)
        self._on_line = uncompiled(self._trace_line)
        import_module("torch._dynamo.eval_frame").skip_code(self._on_call.__code__)  # much faster than the wrapper

    def start(self) -> None:
        """Trace the running functions and all later calls. Call this after the setup, because tracing is slow."""
        if sys.gettrace() != self._on_call:
            for frame in running_frames():
                if self._on_call(frame, "call", None) is not None:
                    self.include(frame)
            sys.settrace(self._on_call)

    def stop(self) -> None:
        sys.settrace(None)

    def include(self, frame: FrameType) -> None:
        """Trace a running frame, even if it belongs to an installed package."""
        if frame.f_trace is None:
            frame.f_trace = self._on_line

    def take_visits(self, loop: set[CodeType]) -> list[tuple[SourceLine, int, bool]]:
        """Begin a new step, and return the visits of the finished one. `loop` has the functions of the loop."""
        visits = self._visits
        self._visits = Counter()
        self._target = None
        return [
            (SourceLine(code.co_filename, line), count, code in loop)
            for (code, line), count in visits.items()
            if line in fallible_lines(code.co_filename)
        ]

    def call_before(self, line: SourceLine, visit: int, action: Callable[[], None]) -> None:
        """Call `action` before execution number `visit` of `line` in this step. Its exception is raised at the line."""
        self._target = line, visit, action

    def _on_call(self, frame: FrameType, event: str, argument: object) -> Any:
        code = frame.f_code
        if self._user_files.get(code.co_filename) is False and code.co_name not in FRAMEWORK_STEPS:
            return None
        return self._on_new_call(frame)

    def _trace_call(self, frame: FrameType) -> Any:
        code = frame.f_code
        is_user = self._user_files.get(code.co_filename)
        if is_user is None:
            is_user = self._user_files[code.co_filename] = self._is_user_code(code)
        if not (is_user or code.co_name in FRAMEWORK_STEPS) or code.co_filename.startswith(OURS):
            return None
        if Switch.entered is OptionalPart.WARM_UP:  # a fault there would switch off what is being rehearsed
            return None
        is_saving = any(each.f_code.co_filename.startswith(SAVING) for each in callers(frame))
        return None if is_saving or code.co_name.startswith("<") else self._on_line  # imports and comprehensions

    def _trace_line(self, frame: FrameType, event: str, argument: object) -> Any:
        if event == "line":
            place = frame.f_code, frame.f_lineno
            self._visits[place] += 1
            if self._target is not None:
                line, visit, action = self._target
                is_there = line.number == frame.f_lineno and line.file == frame.f_code.co_filename
                if is_there and self._visits[place] == visit and os.getpid() == self._pid:  # not in a loader's worker
                    action()
        return self._on_line
