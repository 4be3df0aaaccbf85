"""Reports the lines that a running frame executes, without disturbing debuggers and other tracers.

`sys.monitoring` instruments only that frame's code, whereas a trace function would slow down all Python code of the
thread. If other tools have taken both of its unassigned tool IDs, no line is reported.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import cache
from inspect import currentframe
from sys import monitoring
from types import FrameType

RETURNED = -1
"""Reported instead of an offset when the frame returns, but not when it yields or raises."""

_UNASSIGNED_TOOLS = (4, 3)
_EVENTS = (monitoring.events.LINE, monitoring.events.PY_RETURN)


def report_lines(frame: FrameType, report: Callable[[int], None]) -> Callable[[], None]:
    """Call `report` with the offset of each line before `frame` executes it. Return the function that stops this.

    Only one frame can be observed at a time.
    """
    tool = _tool()
    if tool is None:
        return lambda: None

    def on_event(code: object, place: int, *returned: object) -> None:
        if getattr(currentframe(), "f_back", None) is frame:
            report(RETURNED if returned else frame.f_lasti)

    def register(callback: Callable[..., None] | None) -> None:
        for event in _EVENTS:
            monitoring.register_callback(tool, event, callback)
        monitoring.set_local_events(tool, frame.f_code, sum(_EVENTS) if callback else 0)

    register(on_event)
    return lambda: register(None)


def are_lines_reported() -> bool:
    """Whether `sys.monitoring` had a free tool ID."""
    return _tool() is not None


@cache
def _tool() -> int | None:
    for tool in _UNASSIGNED_TOOLS:
        with suppress(ValueError):
            monitoring.use_tool_id(tool, "perdure")
            return tool
    return None
