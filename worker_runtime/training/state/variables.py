"""Finds the script's variables that hold the entries of a state, by the identity of their values.

They are looked for in the frame that has passed the entries, and in the attributes of that frame's objects. A loop
saves and assigns such a variable (`LoopVariables`). A trainer that saves by itself may do so at any line, so for it,
perdure only notices that a variable has got another object (`PassedVariables`).
"""

from collections.abc import Iterator, Mapping
from inspect import CO_OPTIMIZED
from numbers import Number
from types import CodeType, FrameType, GeneratorType
from typing import Any, NamedTuple, cast

import numpy as np
from torch import Tensor

from ....checkpoint_io.state.kinds import nested_entries
from ....checkpoint_io.state.objects.nodes import is_leaf
from ...cpython.frames import FrameId, assign, locals_of, script_frames
from ...cpython.self_test import Feature, works


class _Variable(NamedTuple):
    """A variable of the frame that runs `code`, or that variable's attribute. A frame would keep its locals alive."""

    code: CodeType
    name: str
    attribute: str = ""

    def __str__(self) -> str:
        return ".".join(filter(None, (self.name, self.attribute)))


class LoopVariables:
    """The variables that a script has passed to a loop, as in `best=best`, `X=X` or `step=self.step`.

    Many variables may hold the same number, so the keyword of an immutable value must be the variable's name. If both
    `step` and `self.step` hold the value, the call may have passed either, so both are saved.

    Attributes:
        keywords: The keyword of each variable, by its label.
        values: The value of each variable at the latest `read`, by a label such as `best` or `self.step`.
    """

    def __init__(self, entries: Mapping[str, Any]) -> None:
        frame = next(script_frames())
        self._frame = FrameId.of(frame)
        self._locals = set[str]()
        self._shared: dict[str, tuple[dict[str, Any], str]] = {}
        """The namespace and the name of each global and attribute. These may outlive the round."""
        self._globals = set[str]()
        self.keywords: dict[str, str] = {}
        self.values: dict[str, Any] = {}
        candidates = {key: entry for key, entry in entries.items() if _may_be_assigned(entry)}
        if candidates:
            self._find(frame, candidates)
        self._first_values = dict(self.values)

    def _find(self, frame: FrameType, entries: Mapping[str, Any]) -> None:
        code = frame.f_code
        own = locals_of(frame)
        visible = _visible(frame)
        found = dict(_variables(code, visible))
        for keyword, entry in entries.items():
            holders = _holders(found, keyword, entry)
            if len(holders) > 1 and not _is_named(holders[0], keyword):
                continue
            if any(not holder.attribute and holder.name in code.co_freevars for holder in holders):
                continue  # `put_back` could not reach a variable of an enclosing function
            for holder in holders:
                _, name, attribute = holder
                if attribute:
                    self._shared[str(holder)] = vars(visible[name]), attribute
                elif name in own and code.co_flags & CO_OPTIMIZED:
                    self._locals.add(name)
                else:
                    self._shared[name] = frame.f_globals, name
                    self._globals.add(name)
                self.keywords[str(holder)] = keyword
                self.values[str(holder)] = entry

    def replace(self, keyword: str, value: object) -> None:
        """Make the next `write` assign another object to the variables of an entry."""
        self.values.update({label: value for label, own in self.keywords.items() if own == keyword})

    @property
    def names(self) -> set[str]:
        """The names of the variables, without attributes."""
        return self._locals | self._globals

    @property
    def unreachable(self) -> list[str]:
        """The local variables that only an assignment could restore, if their function is not among the callers."""
        if self._frame.find() is not None and works(Feature.ASSIGNMENTS):
            return []
        return sorted(name for name in self._locals if needs_assignment(self._first_values[name]))

    def read(self) -> None:
        """Update `values`. A variable that the script has deleted counts as unchanged."""
        values = self.values
        for label, (namespace, name) in self._shared.items():
            values[label] = namespace.get(name, values[label])
        if self._locals and (frame := self._frame.find()) is not None:
            own = locals_of(frame)
            for name in self._locals:
                values[name] = own.get(name, values[name])

    def write(self) -> None:
        """Assign `values` to the variables."""
        for label, (namespace, name) in self._shared.items():
            namespace[name] = self.values[label]
        if self._locals and (frame := self._frame.find()) is not None:
            assign(frame, {name: self.values[name] for name in self._locals})

    def put_back(self) -> None:
        """Give the globals and attributes their first values, because the next round may have no checkpoint."""
        for label, (namespace, name) in self._shared.items():
            namespace[name] = self._first_values[label]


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
        frame = next(script_frames(), None)
        if frame is None or not self._entries:
            return
        found = dict(_variables(frame.f_code, _visible(frame)))
        for name, entry in self._entries.items():
            if holders := _holders(found, name, entry):
                self._variables[name] = holders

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
        frame = next((frame for frame in script_frames() if frame.f_code is code), None)
        if frame is None:
            return
        own = locals_of(frame)
        self._rebound = {}
        for name, variables in self._variables.items():
            entry = self._entries[name]
            values = [_value(variable, own, frame.f_globals, entry) for variable in variables]
            if any(value is entry for value in values):
                continue
            self._rebound[name] = str(variables[0])
            if any(map(_has_tensors, (entry, *values))):
                self.with_tensors.add(name)


def _holders(found: Mapping[_Variable, Any], keyword: str, entry: object) -> list[_Variable]:
    """Return the variables that hold `entry` and are named like its keyword, or else all that hold a mutable one."""
    holders = [variable for variable, value in found.items() if value is entry]
    namesakes = [variable for variable in holders if _is_named(variable, keyword)]
    if namesakes or is_leaf(entry):
        return namesakes
    return holders


def _is_named(variable: _Variable, keyword: str) -> bool:
    return (variable.attribute or variable.name) == keyword


def needs_assignment(entry: object) -> bool:
    """Return whether `entry` is a number or a string, or a tuple with one, which a restore cannot change in place."""
    items = cast("tuple[object, ...]", entry) if isinstance(entry, tuple) else (entry,)
    return any(isinstance(item, Number | str | bytes | frozenset) for item in items)


def _has_tensors(value: object) -> bool:
    """Without any, a list or dict is as a rule a statistic for the log."""
    items = (value, *nested_entries(value).values())
    return any(isinstance(item, Tensor | np.ndarray) for item in items)


def _is_data(entry: object) -> bool:
    return isinstance(entry, Tensor | np.ndarray | list | dict)


def _may_be_assigned(entry: object) -> bool:
    return is_leaf(entry) or isinstance(entry, tuple | GeneratorType) or _is_data(entry)


def _visible(frame: FrameType) -> dict[str, Any]:
    """Return the frame's variables, and the globals that its code uses."""
    names = frame.f_code.co_names
    return {name: value for name, value in frame.f_globals.items() if name in names} | locals_of(frame)


def _variables(code: CodeType, values: Mapping[str, Any]) -> Iterator[tuple[_Variable, Any]]:
    for name, value in values.items():
        yield _Variable(code, name), value
        for attribute, inner in attributes_in(value).items():
            if attribute in code.co_names:
                yield _Variable(code, name, attribute), inner


def attributes_in(value: object) -> dict[str, Any]:
    """Return the attributes of an instance or a module."""
    if isinstance(value, type) or not type(value).__dictoffset__:
        return {}
    return dict(vars(value))


def _value(variable: _Variable, own: Mapping[str, Any], shared: Mapping[str, Any], default: object) -> object:
    """A variable that the script has deleted counts as unchanged."""
    value = own.get(variable.name, shared.get(variable.name, default))
    if variable.attribute and value is not default:
        return attributes_in(value).get(variable.attribute, default)
    return value
