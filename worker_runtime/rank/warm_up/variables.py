"""Gives everything that the script can reach from its arguments and globals the value that it had before a warm-up.

`setup_changes/` lets caches and flags keep their values after a round, and may guess. Here nothing may stay, so
all objects are recorded, without sampling, and containers, attributes, closures and random number generators are
rolled back together. A tensor, an array or an iterator cannot be rolled back, so a change of one fails the warm-up.

The search ends at what belongs to a library: its modules, its classes and the values of its globals. State inside a
native object is not seen. A tensor is compared by its version counter and by samples.
"""

import array
import functools
import gc
import io
import itertools
import operator
import queue
import sys
import zlib
from collections import OrderedDict, deque
from collections.abc import Callable
from contextlib import suppress
from importlib import import_module
from types import CodeType, FrameType, FunctionType, GeneratorType, ModuleType
from typing import Any

from ....protocol.patching.patches import fields_of
from ..setup_changes.history import functions_in
from ..setup_changes.own_code import OwnCode
from ..setup_changes.parts import ATTRIBUTES, CLOSURE, GENERATOR_STATE, Part, is_generator
from ..setup_changes.values import Digest, Missing, class_of, is_a

OPTIONAL_INTERNALS = ("_frozen_importlib", "_import_module", "_library", "_ops")

MAX_OBJECTS = 500_000
"""Recording and comparing this many objects takes some seconds, for which a fault may have to wait."""
ATOMS = frozenset({type(None), bool, int, float, complex, str, bytes, range, CodeType, FrameType})
UNOPENED = (
    *("_frozen_importlib", "concurrent", "logging", "multiprocessing", "threading", "typing", "weakref"),
    *("torch._dynamo", "torch._inductor", "torch._library", "torch._ops", "torch.library"),
    *("perdure.checkpoint_io", "perdure.protocol", "perdure.worker_runtime"),
)
"""The objects of these modules mirror state of the process, such as threads or compiled code, which stays."""
CONTAINERS = (OrderedDict, dict, list, set, deque)
CACHED_FUNCTION = type(functools.cache(id))


class CannotRollBack(Exception):
    """The script's variables cannot be given their earlier values."""


class Variables:
    """The objects that a script can reach, as they are when this object is created. Raises CannotRollBack.

    Attributes:
        streams: The files among those objects.
    """

    def __init__(self, call: functools.partial[Any]) -> None:
        """call: the training function with its arguments."""
        self.streams: list[io.IOBase] = []
        self._own = OwnCode(functions_in(call))
        self._modules = dict(self._own.modules())
        self._rollbacks: list[Callable[[], object]] = []
        self._marks: list[tuple[Any, object]] = []
        """The objects that cannot be rolled back, each with a value that changes when the object does."""
        self._seen: dict[int, object] = {}
        foreign = self._foreign_objects()
        pending: list[Any] = [call, *self._modules.values()]
        while pending:
            value = pending.pop()
            if type(value) in ATOMS or id(value) in self._seen or not self._is_opened(value, foreign):
                continue
            if len(self._seen) == MAX_OBJECTS:
                raise CannotRollBack(f"the script's variables hold more than {MAX_OBJECTS:,} objects")
            self._seen[id(value)] = value
            pending += self._record(value)

    def _foreign_objects(self) -> set[int]:
        """Return the addresses of all modules' namespaces, and of the values in those of libraries."""
        own = set(map(id, self._modules.values()))
        found: set[int] = set()
        for module in list(sys.modules.values()):
            if is_a(module, ModuleType):
                names = object.__getattribute__(module, "__dict__")
                found.add(id(names))
                if id(module) not in own:
                    found.update(map(id, list(names.values())))
        return found

    def _is_opened(self, value: Any, foreign: set[int]) -> bool:
        if is_a(value, ModuleType):
            return any(value is module for module in self._modules.values())
        if is_a(value, type):
            return self._own.has(value.__module__)
        module = str(class_of(value).__module__)
        if self._own.has(module) or is_a(value, _torch_class("nn", "Module")):
            return True
        return id(value) not in foreign and not module.startswith(UNOPENED)

    def _record(self, value: Any) -> list[Any]:
        """Record one object, and return those that it refers to."""
        if is_generator(value):
            self._rollbacks.append(functools.partial(GENERATOR_STATE.write, value, "", GENERATOR_STATE.read(value)[""]))
            return []
        if is_a(value, io.IOBase):
            self.streams.append(value)
        mark = _mark_of(value)
        if mark is not None:
            self._marks.append((value, mark))
        if is_a(value, (io.IOBase, queue.Queue)):
            return []  # a thread or the kernel has the rest of their state
        found = self._record_part(value, ATTRIBUTES)
        if is_a(value, FunctionType):
            wrapped = fields_of(value).get("__wrapped__")
            return [*found, *self._record_part(value, CLOSURE), value.__defaults__, value.__kwdefaults__, wrapped]
        if is_a(value, type):
            return [*found, *fields_of(value).values(), *value.__bases__]
        if is_a(value, CACHED_FUNCTION):
            self._rollbacks.append(functools.partial(_clear_cache, value, value.cache_info()))
            return [value.__wrapped__]
        if is_a(value, ModuleType):
            return found
        if is_a(value, CONTAINERS):
            self._rollbacks.append(functools.partial(_refill, value, _items_of(value)))
        return found + gc.get_referents(value)

    def _record_part(self, owner: Any, part: Part) -> list[Any]:
        values = part.read(owner)
        self._rollbacks.append(functools.partial(_reassign, owner, part, values))
        return list(values.values())

    def roll_back(self) -> None:
        """Put all values back, and unload the user's modules that were imported since. Raises CannotRollBack."""
        imported = self._unload_new_modules()
        try:
            for name in imported:  # the next round must not be the first to find that this fails
                import_module(name)
        except Exception as error:
            raise CannotRollBack(f"the function imports a module that cannot be imported twice: {error}") from error
        self._unload_new_modules()
        _forget_traced_modules()
        for roll_back in self._rollbacks:
            roll_back()
        for value, mark in self._marks:
            if _mark_of(value) != mark:
                raise CannotRollBack(
                    f"the function changes a {type(value).__name__} that exists outside of it; create that inside"
                )

    def _unload_new_modules(self) -> list[str]:
        """Unload the user's new modules, because their top-level code has run with the pretended rank."""
        names = [name for name, _ in self._own.modules() if name not in self._modules and name != "__main__"]
        for name in names:
            del sys.modules[name]
        return names


def _forget_traced_modules() -> None:
    """Drop all compiled code if Dynamo refers to a module that has been unloaded, with the warm-up's values in it."""
    tracer: Any = sys.modules.get("torch._dynamo.symbolic_convert")
    if tracer is None:
        return
    tracer._import_module.cache_clear()
    loaded = set(map(id, list(sys.modules.values())))
    stale: list[tuple[dict[str, Any], str]] = []
    for module in list(sys.modules.values()):
        names: dict[str, Any] = object.__getattribute__(module, "__dict__") if is_a(module, ModuleType) else {}
        aliases = [name for name in list(names) if str(name).startswith("__import_") and is_a(names[name], ModuleType)]
        stale += [(names, alias) for alias in aliases if id(names[alias]) not in loaded]
    for names, alias in stale:
        del names[alias]
    if stale:
        sys.modules["torch._dynamo"].reset()


def _reassign(owner: Any, part: Part, values: dict[Any, Any]) -> None:
    present = part.read(owner)
    for key in present.keys() - values.keys():
        part.write(owner, key, Missing.ABSENT)
    for key, value in values.items():
        if present.get(key, Missing.ABSENT) is not value:
            part.write(owner, key, value)


def _base_of(container: Any) -> Any:
    """Return the built-in class of a container, whose methods run no code of a subclass."""
    return next(kind for kind in CONTAINERS if is_a(container, kind))


def _items_of(container: Any) -> list[Any]:
    """Return the items of a container. Those of a dict are its keys and values in turn."""
    if is_a(container, dict):
        return list(itertools.chain.from_iterable(_base_of(container).items(container)))
    return list(_base_of(container).__iter__(container))


def _refill(container: Any, items: list[Any]) -> None:
    present = _items_of(container)
    if len(present) == len(items) and all(map(operator.is_, present, items)):
        return
    kind = _base_of(container)
    kind.clear(container)
    if is_a(container, dict):
        for key, value in zip(items[::2], items[1::2], strict=True):
            kind.__setitem__(container, key, value)
    elif is_a(container, set):
        kind.update(container, items)
    else:
        kind.extend(container, items)


def _clear_cache(function: Any, before: Any) -> None:
    if function.cache_info().misses == before.misses:
        return
    if before.currsize:
        raise CannotRollBack(f"the function adds to the cache of {function.__name__}, which was in use before")
    function.cache_clear()


def _mark_of(value: Any) -> object:
    """Return a value that changes when the native state of `value` does, or None if it has none that can be read."""
    if is_a(value, _torch_class("Tensor")):
        version = None if value.is_inference() else value._version
        return version, value.device, value.dtype, value.requires_grad, value.grad is None, Digest(value).key
    if is_a(value, getattr(sys.modules.get("numpy"), "ndarray", ())):
        if not value.flags.writeable:
            return None
        return value.shape, zlib.crc32(value.tobytes() if value.dtype.hasobject else value.ravel("K").view("u1"))
    if is_a(value, (bytearray, array.array)):
        return zlib.crc32(value)
    if is_a(value, queue.Queue):
        return list(map(id, value.queue))
    if is_a(value, io.IOBase):
        return _position_of(value)
    if is_a(value, GeneratorType):
        return value.gi_frame and value.gi_frame.f_lasti, _referents_of(value)
    if is_a(value, itertools.count):
        return repr(value)
    if class_of(value).__module__ in ("builtins", "itertools") and hasattr(class_of(value), "__next__"):
        return operator.length_hint(value), _referents_of(value)
    return None


def _referents_of(value: object) -> list[int]:
    return list(map(id, gc.get_referents(value)))


def _position_of(stream: Any) -> object:
    with suppress(OSError, ValueError):
        if stream.readable():
            return stream.tell()
    return stream.closed


def _torch_class(*path: str) -> Any:
    """Return a class of torch, or an empty tuple of classes if torch is not imported."""
    found: Any = sys.modules.get("torch")
    for name in path:
        found = getattr(found, name, ())
    return found
