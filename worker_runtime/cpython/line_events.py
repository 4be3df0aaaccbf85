"""Reports the lines that a running frame executes, without disturbing debuggers and other tracers.

Python 3.12 has `sys.monitoring`, which instruments only that frame's code. Python 3.11 needs a trace function, which
slows down all Python code of the thread while it is set. If there is one already, it stays and gets all its events.
A tracer that is written in C, or one that starts later, can suppress the reports.
"""

import dis
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from inspect import currentframe, isfunction
from types import FrameType
from typing import Any

RETURNED = -1
"""Reported instead of an offset when the frame returns, but not when it yields or raises."""

_monitoring: Any = getattr(sys, "monitoring", None)
_UNASSIGNED_TOOLS = (4, 3)
_TRACE_NOTHING: Any = ().__init__
"""Accepts any arguments and returns None. Unlike a Python function, it has no frame for `torch.compile` to capture."""


def report_lines(frame: FrameType, report: Callable[[int], None]) -> Callable[[], None]:
    """Call `report` with the offset of each line before `frame` executes it. Return the function that stops this.

    Only one frame can be observed at a time.
    """
    tool = _tool()
    return _Tracer(frame, report).stop if tool is None else _monitor(tool, frame, report)


def are_lines_reported() -> bool:
    """Whether no tracer that may be written in C suppresses the reports."""
    return _tool() is not None or sys.gettrace() is _TRACE_NOTHING or isfunction(_function_of(sys.gettrace()))


def _function_of(method: object) -> object:
    return getattr(method, "__func__", method)


@cache
def _tool() -> int | None:
    for tool in _UNASSIGNED_TOOLS if _monitoring else ():
        with suppress(ValueError):
            _monitoring.use_tool_id(tool, "perdure")
            return tool
    return None


def _monitor(tool: int, frame: FrameType, report: Callable[[int], None]) -> Callable[[], None]:
    def on_event(code: object, place: int, *returned: object) -> None:
        if getattr(currentframe(), "f_back", None) is frame:
            report(RETURNED if returned else frame.f_lasti)

    def register(callback: object) -> None:
        events = _monitoring.events.LINE, _monitoring.events.PY_RETURN
        for event in events:
            _monitoring.register_callback(tool, event, callback)
        _monitoring.set_local_events(tool, frame.f_code, sum(events) if callback else 0)

    register(on_event)
    return lambda: register(None)


class _Tracer:
    """The local trace function of a frame, in front of the one that it had."""

    def __init__(self, frame: FrameType, report: Callable[[int], None]) -> None:
        self._frame = frame
        self._report = report
        self._other: Any = frame.f_trace if sys.gettrace() is not None else None
        frame.f_trace = self
        if sys.gettrace() is None:
            sys.settrace(_TRACE_NOTHING)

    def __call__(self, frame: FrameType, event: str, argument: object) -> None:
        if self._other is not None:
            self._other = self._other(frame, event, argument) or self._other
        if event == "line":
            self._report(frame.f_lasti)
        elif event == "return" and dis.opname[frame.f_code.co_code[frame.f_lasti]].startswith("RETURN_"):
            self._report(RETURNED)

    def stop(self) -> None:
        if self._frame.f_trace is self:
            self._frame.f_trace = self._other
        _stop_tracing()


def _stop_tracing() -> None:
    if sys.gettrace() is _TRACE_NOTHING:
        sys.settrace(None)


os.register_at_fork(after_in_child=_stop_tracing)  # or a DataLoader's workers would be slow for their whole life
