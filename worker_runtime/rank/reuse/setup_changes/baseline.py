"""Records the variables that outlive a round, and later finds those that have changed.

A baseline starts from the training function's call, `sys.argv`, `os.environ` and the user's modules. Its cost does not
depend on the size of the data: large containers are sampled, the items of long lists are not opened, and each argument
or global has a limit on the variables below it.
"""

import os
import sys
from collections.abc import Iterator
from types import CodeType, FunctionType, ModuleType
from typing import Any, NamedTuple

from .own_code import OwnCode
from .parts import (
    ATTRIBUTES,
    CLOSURE,
    COMMAND_LINE,
    CONTENTS,
    ENTRIES,
    ENVIRONMENT,
    GLOBALS,
    LINKS,
    NODE_VALUE,
    PUBLIC_ATTRIBUTES,
    Part,
    parts_of,
)
from .values import SAMPLES, Digest, Items, Kept, Missing, Reference, Remembered, is_a, is_data, is_kept, is_plain

MAX_VARIABLES = 10_000
"""How many variables are recorded below one global, or below one argument."""
SHARE = 0.75
"""The part of the remaining number that one object may use, so that data leaves room for the options beside it."""
MAX_OPENED_ITEMS = 32
"""The objects in a longer list are samples of a dataset rather than options."""

ABSENT = Kept(Missing.ABSENT)

Key = tuple[int, Part, Any]
"""Identifies a variable in all baselines, as long as its owner lives: the owner's address, the part and the key."""


class Owner:
    """An object that has variables, and their values at the time of the baseline."""

    def __init__(self, value: object, name: str, parent: "Variable | None") -> None:
        self.address = id(value)
        self.name = name
        self.parent = parent
        """The variable in which the baseline has first found the object."""
        self.reference = Reference(value)
        self.remembered: Remembered = self.reference
        """Keeps the object alive if it is light, until the baseline is released."""
        self.parts: dict[Part, dict[Any, Remembered]] = {}
        self.is_module = is_a(value, ModuleType)
        self.has_other_entries = False
        """Whether it is a dict with keys that are not plain. Those entries are not recorded."""

    def find(self) -> Any:
        """Return the object, or `Missing.LOST`."""
        value = self.remembered.recall()
        if value is Missing.LOST and self.parent is not None:
            return self.find_in(self.parent.read())
        return value

    def find_in(self, value_of_parent: Any) -> Any:
        """Find an object that supports no weak reference, such as a dict, by its address."""
        candidates: list[Any] = [value_of_parent]
        if self.parent is not None and self.parent.part is CONTENTS and value_of_parent is not Missing.LOST:
            candidates = value_of_parent
        return next(filter(self.reference.matches, candidates), Missing.LOST)


class Variable(NamedTuple):
    """An attribute, an entry of a dict, a variable of a closure, or the contents of a list."""

    owner: Owner
    part: Part
    key: Any

    @property
    def identity(self) -> Key:
        return self.owner.address, self.part, self.key

    @property
    def name(self) -> str:
        return self.part.name(self.owner.name, self.key)

    @property
    def is_global(self) -> bool:
        """Whether the code refers to it by its bare name, as a global or a variable of a closure."""
        return self.part in (CLOSURE, GLOBALS) or (self.part is ATTRIBUTES and self.owner.is_module)

    def read(self) -> Any:
        """Return the present value, `Missing.ABSENT`, or `Missing.LOST` if the owner no longer exists."""
        owner = self.owner.find()
        if owner is Missing.LOST:
            return owner
        return self.part.read(owner).get(self.key, Missing.ABSENT)

    def write(self, remembered: Remembered) -> bool:
        """Assign a value, unless it or the owner no longer exists. Return whether the variable has changed."""
        owner = self.owner.find()
        value = remembered.recall()
        if owner is Missing.LOST or value is Missing.LOST or remembered.matches(self.read()):
            return False
        self.part.write(owner, self.key, value)
        return True

    def ancestors(self) -> Iterator[Key]:
        """Yield the identities of the variables that lead to the owner, the nearest first."""
        parent = self.owner.parent
        while parent is not None:
            yield parent.identity
            parent = parent.owner.parent


class Difference(NamedTuple):
    """A variable that has changed since a baseline.

    Attributes:
        remembered: What the baseline has recorded.
        before: The value that the script would have read then, or `Missing.LOST`.
        after: The present value. If only one item of a list has changed, both values are those of that item.
        key: The name, key or index by which code would assign the value, or None if it has changed in place.
    """

    variable: Variable
    remembered: Remembered
    before: Any
    after: Any
    key: Any

    @property
    def sizes(self) -> tuple[int | None, int | None]:
        """The integer, or the length of the container, before and after. Other values have no size."""
        before = self.before
        if self.key is None and isinstance(self.remembered, Items):
            before = self.remembered.items  # even if the items cannot be recalled
        return _size(before), _size(self.after)

    @property
    def step(self) -> int:
        """By how much the size has risen, or 0 if there is none."""
        before, after = self.sizes
        if before is None or after is None:
            return 0
        return after - before

    @property
    def is_stepped(self) -> bool:
        """Whether an integer has moved by one, or a list has grown or shrunk."""
        return abs(self.step) == 1 or (self.step != 0 and self.key is None)


class Baseline:
    """The variables that outlive a round, at one moment.

    An object is *light* if it holds only plain values and light objects. The baseline keeps those alive, so that a
    variable can get one back. They may be filled with tensors later, so call `weaken` before the training begins.
    """

    def __init__(self, call: object, own: OwnCode) -> None:
        """call: a `functools.partial` of the training function and its arguments, which the caller keeps alive."""
        self._own = own
        self._owners: dict[int, Owner] = {}
        """By address. An owner comes after its parent."""
        self._namespaces: set[int] = set()
        """The addresses of the globals that have been recorded through a function."""
        self._count = 0
        """How many variables have been recorded."""
        self.codes: set[CodeType] = set()
        """The code of the user's functions."""
        self._add_root(call, LINKS, "")
        self._add_root(sys, COMMAND_LINE, "sys")
        self._add_root(os.environ, ENVIRONMENT, "os.environ")
        for name, module in own.modules():
            self.add_module(name, module)

    def add_module(self, name: str, module: ModuleType) -> None:
        if self._known(module) is None:
            self._add_root(module, ATTRIBUTES, name.removeprefix("__main__"))

    def has(self, variable: Variable) -> bool:
        """Return whether the script can still reach the owner of a variable that an earlier baseline has found."""
        return self._known(variable.owner.find()) is not None

    def is_light(self, value: object) -> bool:
        owner = self._known(value)
        if is_plain(value) or is_a(value, FunctionType):  # a function that replaces another is no cache
            return True
        return owner is not None and is_kept(owner.remembered)

    def weaken(self) -> None:
        """Keep no object alive any longer. Changes are still found, but only plain values can be recalled."""
        for owner in self._owners.values():
            owner.remembered = owner.reference
            for part, records in owner.parts.items():
                owner.parts[part] = {key: _weakened(record) for key, record in records.items()}

    def differences(self) -> Iterator[Difference]:
        """Yield the variables that have changed, each before the variables of its value."""
        present: dict[tuple[Owner, Part], dict[Any, Any]] = {}
        for owner in list(self._owners.values()):
            value = owner.remembered.recall()
            parent = owner.parent
            if value is Missing.LOST and parent is not None:  # like `find`, without reading the parent again
                value = owner.find_in(present.get((parent.owner, parent.part), {}).get(parent.key, Missing.LOST))
            if value is Missing.LOST:
                continue
            for part in owner.parts:
                if part is ENTRIES and is_data(value):
                    yield _outgrown(owner, value)
                    continue
                present[owner, part] = part.read(value)
                if part is not LINKS:
                    yield from _differences(owner, value, part, present[owner, part])

    def _known(self, value: object) -> Owner | None:
        owner = self._owners.get(id(value))
        if owner is not None and owner.find() is value:
            return owner
        return None

    def _add_root(self, value: object, part: Part, name: str) -> None:
        owner = Owner(value, name, None)
        self._owners[owner.address] = owner
        self._record(owner, value, part, None)

    def _record(self, owner: Owner, value: Any, part: Part, limit: float | None) -> None:
        """Record one part of an object. limit: the count at which to open no further object, or None for a root."""
        entries = part.read(value)
        self._count += len(entries)
        records: dict[Any, Remembered] = {}
        for key, entry in entries.items():
            if isinstance(entry, Digest):
                self._count += SAMPLES
                records[key] = entry
            elif part is CONTENTS:
                records[key] = self._record_items(entry, Variable(owner, part, key), limit)
            elif is_plain(entry):
                records[key] = Kept(entry)
            else:
                variable = Variable(owner, part, key)
                records[key] = self._visit(entry, variable.name, variable, limit)
        owner.parts[part] = records
        if part is ENTRIES:
            owner.has_other_entries = len(records) < dict[Any, Any].__len__(value)

    def _record_items(self, items: list[Any], variable: Variable, limit: float | None) -> Items:
        self._count += len(items)
        records: list[Remembered] = []
        for index, item in enumerate(items):
            if is_plain(item):
                records.append(Kept(item))
            elif len(items) > MAX_OPENED_ITEMS:
                records.append(Reference(item))
            else:
                records.append(self._visit(item, f"{variable.name}[{index}]", variable, limit))
        return Items(records)

    def _visit(self, value: Any, name: str, parent: Variable, limit: float | None) -> Remembered:
        """Return the record of a value that is not plain, and record its own variables."""
        known = self._known(value)
        if known is not None:
            return known.remembered
        allowance = MAX_VARIABLES
        if limit is not None:
            allowance = (limit - self._count) * SHARE
        if allowance < 1:
            return Reference(value)
        if is_a(value, FunctionType) and self._own.has(value.__globals__.get("__name__")):
            self.codes.add(value.__code__)
        parts = parts_of(value, self._own)
        if not parts and not is_a(value, FunctionType):
            return Reference(value)
        owner = Owner(value, name, parent)
        self._owners[owner.address] = owner
        own_limit = self._count + allowance
        for part in parts:
            if part is not GLOBALS:
                self._record(owner, value, part, own_limit)
            elif id(value.__globals__) not in self._namespaces:
                self._namespaces.add(id(value.__globals__))
                self._record(owner, value, part, None)
        if _is_light(owner, value):
            owner.remembered = Kept(value)
        return owner.remembered


def _size(value: Any) -> int | None:
    if value is None or value is Missing.ABSENT:
        return 0
    if type(value) is int:
        return value
    if type(value) in (list, tuple):
        return len(value)
    return None


def _is_light(owner: Owner, value: Any) -> bool:
    if is_a(value, FunctionType):
        return value.__closure__ is None
    if callable(value) or PUBLIC_ATTRIBUTES in owner.parts or owner.has_other_entries:
        return False  # it refers to more than the baseline has recorded
    parts = dict(owner.parts)
    if not is_a(value, tuple):
        parts.pop(LINKS, None)  # its class
    return all(is_kept(record) for records in parts.values() for record in records.values())


def _weakened(record: Remembered) -> Remembered:
    if isinstance(record, Items):
        return Items([_weakened(item) for item in record.items])
    if isinstance(record, Kept) and not is_plain(record.recall()):
        return Reference(record.recall())
    return record


def _differences(owner: Owner, value: Any, part: Part, present: dict[Any, Any]) -> Iterator[Difference]:
    records = owner.parts[part]
    for key in {**records, **present}:
        remembered = records.get(key, ABSENT)
        after = present.get(key, Missing.ABSENT)
        if remembered.matches(after):
            continue
        before = remembered.recall()
        if before is Missing.ABSENT:
            before = part.default(value, key)
        difference = Difference(Variable(owner, part, key), remembered, before, after, key)
        if part is CONTENTS:
            difference = _of_contents(difference, value)
        elif part is NODE_VALUE and owner.parent is not None:
            difference = difference._replace(key=owner.parent.key)
        yield difference


def _of_contents(difference: Difference, container: Any) -> Difference:
    """Narrow the change of a list to its only changed item, as in `attempts[0] += 1`."""
    remembered = difference.remembered
    after = difference.after
    is_list = isinstance(remembered, Items) and is_a(container, list) and is_a(after, list)
    if isinstance(remembered, Items) and is_list and len(remembered.items) == len(after):
        changed = [index for index, item in enumerate(remembered.items) if not item.matches(after[index])]
        if len(changed) == 1:
            (index,) = changed
            return difference._replace(before=remembered.items[index].recall(), after=after[index], key=index)
    return difference._replace(key=None)


def _outgrown(owner: Owner, entries: Any) -> Difference:
    """Return one difference for all entries of a dict that has become data, such as a cache that has been filled."""
    pairs = [(key, record.recall()) for key, record in owner.parts[ENTRIES].items()]
    remembered: Remembered = Reference(entries)
    if not owner.has_other_entries and all(is_plain(value) and value is not Missing.LOST for _, value in pairs):
        remembered = Items([Kept(pair) for pair in pairs])
    return Difference(Variable(owner, CONTENTS, ""), remembered, remembered.recall(), Digest(entries), None)
