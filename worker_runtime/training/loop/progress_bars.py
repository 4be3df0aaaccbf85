"""Makes tqdm's progress bars count on after a resume.

A bar belongs to the process, so a resumed script creates a new one at 0. A bar that wraps a loop gets the number of
items that the resume has skipped. A bar that the script advances with `update` may count anything, so checkpoints hold
its count under the name of its variable. A bar that is not at 0 stays as it is, because the script has set `initial`.
"""

import sys
from collections.abc import Iterator
from types import FrameType
from typing import Any
from weakref import WeakValueDictionary

from ....checkpoint_io.state.objects.nodes import is_a
from ...cpython.control_flow import ForStatement, consumer
from ...cpython.frames import assign, callers, locals_of, module_of, script_frames

Counts = tuple[tuple[str, float], ...]

_TQDM = "tqdm.std"


def continue_wrapping_bars(statements: list[ForStatement], skipped: int) -> None:
    """Advance the bars through which a `for` statement is asking for its first item."""
    waiting = {statement.frame for statement in statements}
    for frame in _iterating_frames():
        if id(frame) in waiting and _start_at(locals_of(frame)["self"], skipped):
            assign(frame, {"n": skipped, "last_print_n": skipped})  # `tqdm.__iter__` counts in variables


class UpdatedBars:
    """The bars in the script's variables that wrap no running loop."""

    def __init__(self) -> None:
        self._bars = WeakValueDictionary[str, Any]()

    def find(self) -> None:
        """Search the variables of the calling frames."""
        self._bars.clear()
        kind = getattr(sys.modules.get(_TQDM), "tqdm", None)
        if not isinstance(kind, type):
            return
        wrapping = {id(locals_of(frame)["self"]) for frame in _iterating_frames()}
        for frame in script_frames():
            for name, value in locals_of(frame).items():
                if is_a(value, kind) and id(value) not in wrapping:
                    self._bars[f"{frame.f_code.co_name}.{name}"] = value

    def counts(self) -> Counts:
        """A count that is a tensor is left out, because to read it could wait for a GPU."""
        return tuple((name, bar.n) for name, bar in self._bars.items() if type(bar.n) in (int, float))

    def restore(self, counts: Counts) -> None:
        for name, count in counts:
            bar = self._bars.get(name)
            if bar is not None:
                _start_at(bar, count)


def _iterating_frames() -> Iterator[FrameType]:
    for frame in callers(consumer()):
        if module_of(frame) == _TQDM and frame.f_code.co_name == "__iter__":
            yield frame


def _start_at(bar: Any, count: float) -> bool:
    """Do what `initial=count` would have done. Return False if the bar stays as it is."""
    if bar.disable or bar.n or not count:
        return False
    bar.initial = count
    bar.n = count
    bar.last_print_n = count
    bar.refresh()
    return True
