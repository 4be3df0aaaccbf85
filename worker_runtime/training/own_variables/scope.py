"""Reads and assigns the variables of the frame that runs a loop.

These are its locals and its module's globals, except those that each step assigns before it reads them. A script may
also keep its variables in a *holder*: `self`, another plain object, or a short container of objects with state dicts.
The holders are found once, when the loop begins.
"""

import signal
from argparse import Namespace
from collections.abc import Collection, Iterator, Mapping
from inspect import CO_OPTIMIZED
from itertools import islice
from types import FrameType, FunctionType
from typing import Any

from torch import nn

from ....checkpoint_io.state.kinds import entries_of, has_state_dict
from ....checkpoint_io.state.objects.nodes import MISSING, is_a, own_dict
from ....checkpoint_io.state.objects.slots import put
from ....protocol.host.source import source_of_frame
from ....protocol.host.source_cache import SourceCache
from ...cpython.control_flow import ForStatement, assigned_attributes, assigned_outer_variables, temporaries_of
from ...cpython.frames import FrameId, assign, locals_of
from ...cpython.self_test import Feature, works
from ...rank.failure import is_user_code
from .history_facts import HistoryFacts, history_facts
from .holdings import SHORT, PassedState, is_plain_object
from .source_facts import SourceFacts, source_facts

Path = tuple[Any, ...]
"""The name of a variable, and the attributes or keys that lead from it through its holders."""

_DEPTH = 2
_HOLDERS = 64
_ATTRIBUTES = 256
"""Each step reads the holders, so further ones and larger ones are left out."""
_SELF: Path = ("self",)


def label_of(path: Path) -> str:
    return ".".join(map(str, path))


class LoopScope:
    """The variables of the frame with a loop's `for` statement. Call all methods while that frame waits for the loop.

    Attributes:
        can_assign: False for a function in a version of Python whose frames perdure cannot write.
    """

    def __init__(self, statement: ForStatement, passed: Collection[str], state: PassedState) -> None:
        """passed: the labels of the variables that the loop saves anyway."""
        code = statement.code
        self._frame = FrameId(statement.frame, code)
        self._locals = set[str]()
        if code.co_flags & CO_OPTIMIZED:
            self._locals.update(code.co_varnames, code.co_cellvars, code.co_freevars)
        self.can_assign = not self._locals or works(Feature.ASSIGNMENTS)
        self._omitted = {tuple(label.split(".")) for label in passed}
        if works(Feature.FOR_STATEMENTS):
            self._omitted.update((name,) for name in temporaries_of(statement))
        self._omitted.add(("__builtins__",))
        self._assigned_attributes = assigned_attributes(code)
        times, self._guards, self._caches = _facts_of(self._frame.find())
        self._of_one_job = {*times, *_set_by_signal_handlers()}
        self._histories = _history_facts_of(self._frame.find())
        self._holders: list[Path] = []
        for depth in range(1, _DEPTH + 1):
            level = (item for item in self.read().items() if len(item[0]) == depth)
            holders = (path for path, value in level if self._may_hold_variables(value, state))
            self._holders += islice(holders, _HOLDERS - len(self._holders))

    def _may_hold_variables(self, value: Any, state: PassedState) -> bool:
        if state.has(value):
            return False
        if value.__class__ in (dict, list, tuple):
            return len(value) <= SHORT and any(map(has_state_dict, entries_of(value).values()))
        if is_a(value, Namespace):
            return not self._assigned_attributes.isdisjoint(own_dict(value))
        return (is_a(value, nn.Module) or is_plain_object(value)) and len(own_dict(value)) <= _ATTRIBUTES

    def read(self) -> dict[Path, Any]:
        """Return the variables. The result keeps their tensors alive, so do not keep it."""
        frame = self._frame.find()
        if frame is None:
            return {}
        values: dict[Path, Any] = {(name,): value for name, value in self._names_in(frame).items()}
        for holder in self._holders:
            for key, value in _members(values.get(holder)).items():
                values[*holder, key] = value
        for path in self._omitted:
            values.pop(path, None)
        return values

    def _names_in(self, frame: FrameType) -> dict[str, Any]:
        shared = {name: value for name, value in frame.f_globals.items() if name not in self._locals}
        if self._locals:
            return shared | locals_of(frame)
        return shared

    def assign(self, path: Path, value: object) -> bool:
        """Return False if the script has no place for that variable."""
        frame = self._frame.find()
        if frame is None:
            return False
        *owners, key = path
        if owners:
            return _assign_member(self.read().get(tuple(owners), MISSING), key, value)
        if key not in self._locals:
            frame.f_globals[key] = value
            return True
        if self.can_assign:
            assign(frame, {key: value})
        return self.can_assign

    def is_holder(self, path: Path) -> bool:
        return path in self._holders

    def is_loops_own(self, path: Path) -> bool:
        """Return whether `path` is a variable, an attribute of `self`, or one that the loop's own code assigns."""
        return len(path) == 1 or path[:-1] == _SELF or path[-1] in self._assigned_attributes

    def is_of_one_job(self, path: Path) -> bool:
        """Return whether a variable is computed from a clock or set by a signal, which must not end the next job."""
        return _name_in_source(path) in self._of_one_job

    def is_of_one_process(self, path: Path) -> bool:
        """Return whether the source shows that a list or dict must start over; see `history_facts.py`."""
        return _name_in_source(path) in self._histories.of_one_process or self.is_of_one_job(path)

    def timed_keys(self, path: Path) -> Collection[str]:
        return self._histories.timed_keys.get(_name_in_source(path), ())

    def is_tested(self, path: Path) -> bool:
        return _name_in_source(path) in self._histories.tested

    def are_filled_together(self, first: Path, second: Path) -> bool:
        names = {_name_in_source(first), _name_in_source(second)}
        return any(names.issubset(group) for group in self._histories.filled_together)

    def guarded_by(self, guard: Path, paths: Collection[Path]) -> list[Path]:
        """Return those of `paths` whose assignment `guard` decides in the source."""
        name = _name_in_source(guard)
        names = {assigned for assigned, guards in self._guards.items() if name in guards}
        if not names:
            return []
        return [path for path in paths if _name_in_source(path) in names]

    def cached_with(self, key: Path, paths: Collection[Path]) -> list[Path]:
        """Return those of `paths` that the source assigns whenever it finds that `key` is outdated."""
        names = self._caches.get(_name_in_source(key))
        if not names:
            return []
        return [path for path in paths if _name_in_source(path) in names]

    def is_guarded_by(self, path: Path, others: Collection[Path]) -> bool:
        """Return whether any of `others` decides in the source whether the variable `path` is assigned."""
        guards = self._guards.get(_name_in_source(path))
        return guards is not None and any(_name_in_source(other) in guards for other in others)


def _name_in_source(path: Path) -> str:
    if len(path) == 1:
        return path[0]
    return f".{path[-1]}"


def _members(holder: Any) -> Mapping[Any, Any]:
    if holder.__class__ in (dict, list, tuple):
        if len(holder) > SHORT:
            return {}
        return {key: value for key, value in entries_of(holder).items() if key.__class__ in (str, int, float)}
    if is_a(holder, nn.Module):  # its state dict has the rest
        return {name: value for name, value in own_dict(holder).items() if value.__class__ in (int, float)}
    if is_plain_object(holder):
        return own_dict(holder)
    return {}


def _assign_member(holder: Any, key: Any, value: object) -> bool:
    if holder.__class__ is list:
        if key > len(holder):
            return False
        holder[key : key + 1] = [value]
        return True
    has_place = holder.__class__ is dict or is_a(holder, nn.Module) or is_plain_object(holder)
    if has_place:
        put(holder, key, value)
    return has_place


def _facts_of(frame: FrameType | None) -> SourceFacts:
    facts = None
    if frame is not None:
        with SourceCache("variables", source_facts, SourceFacts) as cache:
            facts = cache.get(source_of_frame(frame), frame.f_lineno)
    return facts or SourceFacts([], {}, {})


def _history_facts_of(frame: FrameType | None) -> HistoryFacts:
    facts = None
    if frame is not None:
        with SourceCache("histories", history_facts, HistoryFacts) as cache:
            facts = cache.get(source_of_frame(frame), frame.f_lineno)
    return facts or HistoryFacts([], {}, [], [])


def _set_by_signal_handlers() -> Iterator[str]:
    """Yield names as `source_facts` does."""
    for number in signal.valid_signals():
        handler: Any = signal.getsignal(number)
        handler = getattr(handler, "func", handler)  # a partial
        handler = getattr(handler, "__func__", handler)
        if isinstance(handler, FunctionType) and is_user_code(handler.__code__):
            yield from assigned_outer_variables(handler.__code__)
            yield from (f".{name}" for name in assigned_attributes(handler.__code__))
