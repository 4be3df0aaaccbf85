"""Notices that the script has assigned another object to a variable that it has passed as an entry.

Checkpoints go on saving the first object, and a restore cannot assign to the variable. The variables are found by the
identity of their values, in the frame that has passed them and in the attributes of that frame's objects.
"""

import sys
from collections.abc import Iterator, Mapping
from inspect import CO_OPTIMIZED, currentframe
from types import CodeType, FrameType
from typing import Any, NamedTuple

import numpy as np
from torch import Tensor

from ...checkpoint_io.state.kinds import nested_entries

_OURS = ("perdure.integrations.", "perdure.worker_runtime.")


class _Variable(NamedTuple):
    """A variable of the frame that runs `code`, or that variable's attribute. A frame would keep its locals alive."""

    code: CodeType
    name: str
    attribute: str = ""

    def __str__(self) -> str:
        return ".".join(filter(None, (self.name, self.attribute)))


class PassedVariables:
    """The variables that hold the tensors, arrays, lists and dicts among a state's entries.

    Attributes:
        with_tensors: The entries whose variables have got a tensor or an array, or a container with any.
    """

    def __init__(self, entries: Mapping[str, Any]) -> None:
        self._entries = {name: entry for name, entry in entries.items() if _is_data(entry)}
        self._variables: dict[str, list[_Variable]] = {}
        self._rebound: dict[str, str] = {}
        self.with_tensors = set[str]()
        frame = next(_script_frames(), None)
        if frame is None or not self._entries:
            return
        names = {name: value for name, value in frame.f_globals.items() if name in frame.f_code.co_names}
        found = dict(_variables(frame.f_code, names | _locals_of(frame)))
        for name, entry in self._entries.items():
            holders = [variable for variable, value in found.items() if value is entry]
            namesakes = [variable for variable in holders if (variable.attribute or variable.name) == name]
            if holders:
                self._variables[name] = namesakes or holders

    def rebound(self, saved: Mapping[str, Any]) -> dict[str, str]:
        """Return a variable for each entry that none of its variables holds any more, if the state still has it.

        saved: the entries that the script may have replaced in its state.
        """
        if self._variables:
            self._look()
        entries = self._entries
        return {name: held for name, held in self._rebound.items() if saved.get(name, entries[name]) is entries[name]}

    def _look(self) -> None:
        """Keep the previous result if the frame is not running, as in a rescue."""
        code = next(iter(self._variables.values()))[0].code
        frame = next((frame for frame in _script_frames() if frame.f_code is code), None)
        if frame is None:
            return
        own = _locals_of(frame)
        self._rebound = {}
        for name, variables in self._variables.items():
            entry = self._entries[name]
            values = [_value(variable, own, frame.f_globals, entry) for variable in variables]
            if any(value is entry for value in values):
                continue
            self._rebound[name] = str(variables[0])
            if any(map(_has_tensors, (entry, *values))):
                self.with_tensors.add(name)


def _has_tensors(value: object) -> bool:
    """Without any, a list or dict is as a rule a statistic for the log."""
    items = (value, *nested_entries(value).values())
    return any(isinstance(item, Tensor | np.ndarray) for item in items)


def _is_data(entry: object) -> bool:
    return isinstance(entry, Tensor | np.ndarray | list | dict)


def _script_frames() -> Iterator[FrameType]:
    frame = currentframe()
    while frame is not None:
        if not str(frame.f_globals.get("__name__")).startswith((*_OURS, "tqdm.")):
            yield frame
        frame = frame.f_back


def _locals_of(frame: FrameType) -> dict[str, Any]:
    """Before Python 3.13, `f_locals` is a copy that the frame keeps, which would keep a step's tensors alive."""
    live = frame.f_locals
    found = dict(live)
    if sys.version_info < (3, 13) and frame.f_code.co_flags & CO_OPTIMIZED and frame.f_trace is None:
        live.clear()
    return found


def _variables(code: CodeType, values: Mapping[str, Any]) -> Iterator[tuple[_Variable, Any]]:
    for name, value in values.items():
        yield _Variable(code, name), value
        for attribute, inner in _attributes(value).items():
            if attribute in code.co_names:
                yield _Variable(code, name, attribute), inner


def _attributes(value: object) -> dict[str, Any]:
    if isinstance(value, type) or not type(value).__dictoffset__:
        return {}
    return dict(vars(value))


def _value(variable: _Variable, own: Mapping[str, Any], shared: Mapping[str, Any], default: object) -> object:
    """A variable that the script has deleted counts as unchanged."""
    value = own.get(variable.name, shared.get(variable.name, default))
    if variable.attribute and value is not default:
        return _attributes(value).get(variable.attribute, default)
    return value
