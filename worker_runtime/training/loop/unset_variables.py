"""Watches a variable that was passed as None, and that a restore could not assign to.

A number in such a variable is refused at once. None cannot be, because `ema=model_ema` may stand for an object that
this training does not have. Many variables hold None, so only the source of the call shows which one was passed. The
loop warns when that variable is no longer None, or ends the job if `inexact_data` refuses doubts.
"""

import ast
import inspect
from collections.abc import Collection
from types import FrameType

from ....protocol.host.source import source_of_frame
from ....protocol.host.source_cache import SourceCache
from ...cpython.frames import FrameId, locals_of, script_frames


class UnsetVariables:
    """The variables that the running call of a loop passes under one of `keywords`."""

    def __init__(self, keywords: Collection[str]) -> None:
        frame = next(script_frames())
        self._frame = FrameId.of(frame)
        self._paths: dict[str, str] = {}
        if not keywords:
            return
        for keyword, path in _keyword_arguments(frame).items():
            is_variable = all(name.isidentifier() for name in path.split("."))
            if keyword in keywords and is_variable and _is_none(path, frame):
                self._paths[keyword] = path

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


def _keyword_arguments(frame: FrameType) -> dict[str, str]:
    """Return the source of each keyword argument of the call that `frame` is making, if that is available."""
    place = inspect.getframeinfo(frame, context=0).positions
    if place is None:
        return {}
    with SourceCache("arguments", _arguments_of_call, dict[str, str]) as cache:
        return cache.get(source_of_frame(frame), place.end_lineno, place.end_col_offset) or {}


def _arguments_of_call(tree: ast.Module, end_line: int | None, end_column: int | None) -> dict[str, str]:
    for node in ast.walk(tree):
        if isinstance(node, ast.Call) and (node.end_lineno, node.end_col_offset) == (end_line, end_column):
            return {keyword.arg: ast.unparse(keyword.value) for keyword in node.keywords if keyword.arg}
    return {}


def _is_none(path: str, frame: FrameType) -> bool:
    """Look a dotted name up without running the script's code. What does not exist counts as None."""
    name, *attributes = path.split(".")
    value = locals_of(frame).get(name, frame.f_globals.get(name))
    for attribute in attributes:
        value = inspect.getattr_static(value, attribute, None)
    return value is None
