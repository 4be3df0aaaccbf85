"""Watches a variable that was passed as None, and that a restore could not assign to.

A number in such a variable is refused at once. None cannot be, because `ema=model_ema` may stand for an object that
this training does not have. Many variables hold None, so only the source of the call shows which one was passed. The
loop warns when that variable is no longer None, or ends the job if `inexact_data` refuses doubts.
"""

import ast
import inspect
from collections.abc import Collection
from types import FrameType

from ...cpython.frames import FrameId, locals_of, script_frames
from ..runtime_notes import parsed_source


class UnsetVariables:
    """The variables that the running call of a loop passes under one of `keywords`."""

    def __init__(self, keywords: Collection[str]) -> None:
        frame = next(script_frames())
        self._frame = FrameId.of(frame)
        self._paths: dict[str, str] = {}
        if not keywords:
            return
        for argument in _keyword_arguments(frame):
            path = ast.unparse(argument.value)
            is_variable = all(name.isidentifier() for name in path.split("."))
            if argument.arg in keywords and is_variable and _is_none(path, frame):
                self._paths[str(argument.arg)] = path

    def take_problem(self) -> str | None:
        """Return which further variable training has assigned to, and the fix, or else None."""
        if not self._paths or (frame := self._frame.find()) is None:
            return None
        for keyword, path in self._paths.items():
            if not _is_none(path, frame):
                del self._paths[keyword]
                name = path.rpartition(".")[2]
                return (
                    f"training has assigned to {path}, which a resume could not restore from {keyword}={path}: pass "
                    f"a variable of the calling function, a global or an instance attribute under its own name, as in "
                    f"{name}={name} or {name}=self.{name}, or keep the value in a dict and pass that"
                )
        return None


def _keyword_arguments(frame: FrameType) -> list[ast.keyword]:
    """Return the keyword arguments of the call that `frame` is making, if its source is available."""
    place = inspect.getframeinfo(frame, context=0).positions
    tree = parsed_source(frame)
    if tree is None or place is None:
        return []
    for node in ast.walk(tree):
        if not isinstance(node, ast.Call):
            continue
        if (node.end_lineno, node.end_col_offset) == (place.end_lineno, place.end_col_offset):
            return node.keywords
    return []


def _is_none(path: str, frame: FrameType) -> bool:
    """Look a dotted name up without running the script's code. What does not exist counts as None."""
    name, *attributes = path.split(".")
    value = locals_of(frame).get(name, frame.f_globals.get(name))
    for attribute in attributes:
        value = inspect.getattr_static(value, attribute, None)
    return value is None
