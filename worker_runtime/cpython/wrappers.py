"""Finds what stands between a loader's iterator and the `for` statement of a batch loop.

A resume creates these wrappers again, so it can continue only those whose state perdure can set. Generators, such as
tqdm's, have their state in variables. `enumerate` has a count, on which schedules and gradient accumulation often
depend. Others, like `zip` and `islice`, hide positions that no checkpoint holds.

Python does not tell an iterator what has wrapped it, but the garbage collector knows. New objects are among its few
young ones, unless it has collected since.
"""

import ctypes
import gc
import itertools
import sys
from collections.abc import Collection, Iterator
from types import GeneratorType
from typing import Any

from .control_flow import ForStatement, is_for_statement

_ITERTOOLS = (kind for kind in vars(itertools).values() if isinstance(kind, type))
_KINDS = frozenset({GeneratorType, enumerate, zip, map, filter, *_ITERTOOLS})


def _collections_so_far() -> int:
    """Return the number of collections that have made objects old."""
    return sum(generation["collections"] for generation in gc.get_stats()[1:])


class Wrappers:
    """The wrappers of one iterator. Create this before any of them, and call `find` while the iterator is read.

    Attributes:
        obstacle: Why a resume could not continue the loop, or None.
    """

    def __init__(self) -> None:
        self.obstacle: str | None = None
        self._collections = _collections_so_far()
        self._counters: list[enumerate[Any]] = []
        self._known = set[int]()

    def release(self) -> None:
        """Drop the wrappers, of which `enumerate` keeps the latest batch alive."""
        self._counters = []

    def find(self, iterator: object, statements: list[ForStatement]) -> None:
        """statements: the result of `running_statements`. The caller checks the last one, which is the batch loop."""
        self.obstacle = None
        self._counters = []
        self._known = {id(iterator)}
        candidates = _iterators(self._collections)
        frames = {statement.frame for statement in statements}
        running = (each for each in candidates if getattr(each, "gi_running", False))
        self._known.update(id(generator) for generator in running if id(generator.gi_frame) in frames)
        self._follow([each for each in candidates if type(each) is not GeneratorType])
        if not all(map(is_for_statement, statements[:-1])):
            self.obstacle = self.obstacle or "takes its batches through a wrapper that has no plain for statement"

    def _follow(self, candidates: list[Any]) -> None:
        while found := [each for each in candidates if id(each) not in self._known and _wraps(each, self._known)]:
            for wrapper in found:
                self._known.add(id(wrapper))
                kind = wrapper.__class__.__name__
                if kind == "enumerate" and _count_field(wrapper) is not None:
                    self._counters.append(wrapper)
                else:
                    self.obstacle = f"takes its batches through {kind}"

    def __contains__(self, value: object) -> bool:
        return id(value) in self._known

    def counts(self) -> list[int]:
        """Return the next number of each `enumerate`."""
        return [field.value for field in self._fields()]

    def set_counts(self, counts: Collection[int]) -> None:
        for field, count in zip(self._fields(), counts, strict=False):
            field.value = count

    def _fields(self) -> Iterator[ctypes.c_ssize_t]:
        return (field for field in map(_count_field, self._counters) if field is not None)


def _iterators(collections: int) -> list[Any]:
    """Return at least the iterators that were created since `_collections_so_far` has returned `collections`."""
    # A list that existed before these calls would contain itself, and keep all young objects alive.
    objects = gc.get_objects(0) + gc.get_objects(1)
    if collections != _collections_so_far() or sys.version_info >= (3, 14):  # 3.14 makes objects old in increments
        objects = gc.get_objects()
    found = itertools.compress(objects, map(_KINDS.__contains__, map(type, objects)))
    return list({id(iterator): iterator for iterator in found}.values())  # a collection may have moved one meanwhile


def _wraps(wrapper: object, known: Collection[int]) -> bool:
    """`zip` and `map` keep their iterators in a tuple."""
    parts = gc.get_referents(wrapper)
    parts += gc.get_referents(*(part for part in parts if type(part) is tuple))
    return any(id(part) in known for part in parts)


def _count_field(counter: Any) -> ctypes.c_ssize_t | None:
    """Return the memory of an `enumerate`'s count, which has no setter. Return None if it is not where it should be."""
    field = ctypes.c_ssize_t.from_address(id(counter) + object.__basicsize__)
    _, (_, count) = counter.__reduce__()
    if field.value != count:
        return None
    return field
