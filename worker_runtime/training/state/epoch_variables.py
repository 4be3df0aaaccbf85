"""Finds the variables that last for one epoch, such as a running loss or the meters of `train_one_epoch`.

A script cannot pass these to its epoch loop, because it creates them anew in each epoch. They are the variables that
exist when the batch loop begins, in the frames from the epoch loop down to the batch loop. A variable that the batch
loop assigns for the first time counts only if the code can read it in a later step or after the loop, as with
`if i == 0: total = loss`. The others are temporaries of one step.

The frame of the epoch loop also has the variables of the whole script. Of those, only the ones count that the epoch has
assigned, and all numbers, because `count = 0` leaves no trace if the count was 0 before.
"""

import weakref
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from inspect import CO_VARARGS, CO_VARKEYWORDS
from types import CodeType, FrameType, ModuleType
from typing import Any

from ....checkpoint_io.state.objects.nodes import builtin_of, is_a, is_leaf, items_in, items_of
from ....checkpoint_io.state.objects.process import is_local_module
from ...cpython.control_flow import Assignments
from ...cpython.frames import FrameId, assign, callers, locals_of, module_of
from ...cpython.wrappers import Wrappers
from .variables import attributes_in

_MEMBERS = 10_000
"""A longer container is data, whose items are not looked at."""


class EpochVariables:
    """The variables of one epoch. Create this before the epoch's first line, and call `find` at its first batch.

    Attributes:
        values: The variables of each frame at the latest `read`, by the name of its function.
        unassigned: The numbers of the script that are among `values`, as pairs of such a name and a variable's name.
        dispensable: The paths of the variables that a resume may lack. The script assigns such a variable before it
            reads it, or else gets a NameError.
    """

    def __init__(
        self, outer: FrameType, passed: Collection[str], is_saved: Callable[[object], bool] = lambda _: False
    ) -> None:
        """outer: the frame of the epoch loop.
        passed: the names of its variables to leave out, such as those that the loop saves anyway.
        is_saved: selects the objects that the loop saves for a later epoch (`own_variables/`).
        """
        self._is_saved = is_saved
        self._outer = FrameId.of(outer)
        self._passed = passed
        self._earlier = {name: _reference(value) for name, value in locals_of(outer).items()}
        self.wrappers = Wrappers()
        """The iterators, such as `enumerate`, through which the batch loop takes its batches."""
        self._frames: dict[str, FrameId] = {}
        self._names: dict[str, list[str]] = {}
        self._foreign = set[int]()
        self.values: dict[str, dict[str, Any]] = {}
        self.unassigned = set[tuple[str, str]]()
        self.dispensable = set[str]()

    def find(self, consumer: FrameType, loops: Mapping[int, Assignments]) -> None:
        """Select the variables.

        consumer: the frame that asks for the first batch.
        loops: what the `for` statements that wait for that batch assign, by the `id` of their frames.
        """
        outer, *inner = reversed(list(self._frames_from(consumer)))
        self._frames = {}
        self.values = {}
        own = locals_of(outer)
        assigned = {name for name, value in own.items() if self._is_assigned(name, value)}
        numbers = {name for name, value in own.items() if type(value) in (int, float) and name not in self._passed}
        root = self._add(outer, {name: value for name, value in own.items() if name in assigned or name in numbers})
        self.unassigned = {(root, name) for name in numbers - assigned}
        earlier = [value for name, value in own.items() if name not in assigned]
        for namespace in {id(frame.f_globals): frame.f_globals for frame in (outer, *inner)}.values():
            earlier += (value for name, value in namespace.items() if name not in assigned or value is not own[name])
        self._foreign = _with_members(earlier)
        created = _with_members(own[name] for name in assigned)
        for frame in inner:
            own = {name: value for name, value in locals_of(frame).items() if name.isidentifier()}
            self._add(frame, own)
            given = _parameters(frame.f_code)
            self._foreign |= _with_members(own[name] for name in own.keys() & given if id(own[name]) not in created)
            created |= _with_members(own[name] for name in own.keys() - given)
        self._add_carried(root, loops)

    def _add_carried(self, root: str, loops: Mapping[int, Assignments]) -> None:
        """These are left out of `values` until the next `read`, so each record has them as new entries."""
        self._names = {}
        self.dispensable = set[str]()
        for name, values in self.values.items():
            carried, temporaries = loops.get(self._frames[name].address, Assignments())
            if name == root:
                carried = carried.difference(self._passed)
            self._names[name] = [*values, *sorted(carried)]
            self.dispensable.update(f"{name}[{key!r}]" for key in temporaries | carried.difference(values))

    def _is_assigned(self, name: str, value: object) -> bool:
        if name in self._passed or self._is_saved(value):
            return False
        return name not in self._earlier or self._earlier[name]() is not value or self._is_freed(name, value)

    def _is_freed(self, name: str, value: object) -> bool:
        """A weak reference returns None once its object is gone, which the variable's new value may be too."""
        return value is None and type(self._earlier[name]) is weakref.ref

    def _frames_from(self, consumer: FrameType) -> Iterator[FrameType]:
        for frame in callers(consumer):
            if FrameId.of(frame) == self._outer:
                yield frame
                return
            if not is_local_module(module_of(frame)):
                yield frame

    def _add(self, frame: FrameType, values: dict[str, Any]) -> str:
        name = frame.f_code.co_name.replace("<module>", "script")
        while name in self.values:
            name += "'"
        self._frames[name] = FrameId.of(frame)
        self.values[name] = values
        return name

    def is_foreign(self, value: object) -> bool:
        """Return whether `value` is from before the epoch. The answer holds only until the script runs on."""
        return id(value) in self._foreign

    def forget_earlier_values(self) -> None:
        """Release the previous epoch's lists and dicts. `find` must not be called afterwards."""
        self._earlier = {}

    def read(self) -> None:
        """Update `values`. A variable that the script has deleted counts as unchanged."""
        for name, values in self.values.items():
            frame = self._frames[name].find()
            if frame is not None and self._names[name]:
                own = locals_of(frame)
                values.update({key: own[key] for key in self._names[name] if key in own})
                if self._frames[name] == self._outer:
                    self._omit_saved(values)

    def _omit_saved(self, values: dict[str, Any]) -> None:
        for name in [name for name, value in values.items() if self._is_saved(value)]:
            del values[name]

    def write(self) -> None:
        """Assign `values` to the variables."""
        for name, values in self.values.items():
            frame = self._frames[name].find()
            if frame is not None:
                assign(frame, values)


def _reference(value: object) -> Callable[[], object]:
    """A strong reference to a tensor would take memory that the script frees before it creates the next one."""
    if type(value).__weakrefoffset__ and not is_leaf(value):
        return weakref.ref(value)
    return lambda: value


def _with_members(values: Iterable[Any]) -> set[int]:
    """Return the `id` of these objects, and of their items and attributes, as in `teacher = self.teacher`."""
    found = set[int]()
    for value in values:
        if is_leaf(value):
            continue
        found.add(id(value))
        if is_a(value, dict) and builtin_of(value).__len__(value) <= _MEMBERS:
            found.update(map(id, items_of(value).values()))
        elif type(value) in (list, tuple) and len(value) <= _MEMBERS:
            found.update(map(id, items_in(value)))
        elif not is_a(value, ModuleType):
            found.update(map(id, attributes_in(value).values()))
    return found


def _parameters(code: CodeType) -> set[str]:
    """Return the names whose values a function receives from its caller or from an enclosing function."""
    count = code.co_argcount + code.co_kwonlyargcount
    count += bool(code.co_flags & CO_VARARGS) + bool(code.co_flags & CO_VARKEYWORDS)
    return {*code.co_varnames[:count], *code.co_freevars}
