"""Recognizes the iterators whose position no checkpoint holds, such as `self.extra = iter(unlabeled_loader)`.

Such a position cannot come back, so it only has to be noticed. An iterator that keeps it in attributes is walked like
any object. One that reads a saved loader has no position of its own, and a file belongs to the process.
"""

import gc
import io
import operator
import sys
from collections.abc import Iterator
from itertools import count
from types import GeneratorType
from typing import Any

from torch.utils.data import dataloader

from ..kinds import has_plain_attributes, has_state_dict
from .nodes import HasWorkers, class_of, is_a, is_leaf

OPTIONAL_INTERNALS = ("_BaseDataLoaderIter", "_num_yielded")

_DEPTH = 5
"""How many iterators inside each other are followed."""
_WIDTH = 16
"""`map` and `zip` keep their iterators in a tuple. A longer one is data."""
_LOADER_ITERATOR: Any = getattr(dataloader, "_BaseDataLoaderIter", ())


def is_iterator(value: object) -> bool:
    """Return whether `value` is an iterator that hides its position."""
    kind = class_of(value)
    if not hasattr(kind, "__next__") or is_a(value, io.IOBase) or has_state_dict(value):
        return False
    return is_a(value, _LOADER_ITERATOR) or not has_plain_attributes(kind)


def has_own_position(iterator: object) -> bool:
    """Return whether an iterator reads anything else than a loader or stream that can save its position."""
    return not any(is_a(source, HasWorkers) or _is_saved_stream(source) for source in _parts(iterator, _DEPTH))


def _is_saved_stream(value: object) -> bool:
    return has_state_dict(value) and hasattr(class_of(value), "__iter__")


def position_of(iterator: object) -> list[Any]:
    """Return a value that differs once the iterator has advanced."""
    position: list[Any] = []
    for part in _parts(iterator, _DEPTH):
        if is_a(part, _LOADER_ITERATOR):
            position.append(getattr(part, "_num_yielded", 0))
        elif class_of(part) is GeneratorType:
            position.append(part.gi_suspended)
        elif is_leaf(part) or class_of(part) is count:
            position.append(repr(part))
        elif is_iterator(part) and class_of(part).__module__ in sys.builtin_module_names:
            position.append(operator.length_hint(part, -1))
    return position


def _parts(iterator: object, depth: int) -> Iterator[Any]:
    """Yield an iterator and what it refers to, such as a generator's variables and the iterators of its loops."""
    yield iterator
    if not depth or is_a(iterator, _LOADER_ITERATOR):
        return
    for part in gc.get_referents(iterator):
        if is_iterator(part) or (class_of(part) is tuple and len(part) <= _WIDTH):
            yield from _parts(part, depth - 1)
        else:
            yield part
