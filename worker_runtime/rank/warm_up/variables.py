"""Gives everything that the script can reach from its arguments and globals the value that it had before a warm-up.

`setup_changes/` lets caches and flags keep their values after a round, and may guess. Here nothing may stay, so
all objects are recorded, without sampling, and containers, attributes, closures and random number generators are
rolled back together. A tensor, an array or an iterator cannot be rolled back, so a change of one fails the warm-up.

The search ends at what belongs to a library: its modules, its classes and the values of its globals. There, only the
user's functions are looked for, because a patch or a hook would go on running with the warm-up's values. State inside a
native object is seen if the object can be pickled through a `__getstate__` of its own.
"""

import array
import ctypes
import functools
import gc
import io
import itertools
import operator
import pickle
import queue
import random
import sys
import zlib
from collections import OrderedDict, deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from importlib import import_module
from types import CodeType, FrameType, FunctionType, GeneratorType, MethodType, ModuleType
from typing import Any

from ....protocol.patching.patches import fields_of
from ..setup_changes.history import functions_in
from ..setup_changes.own_code import OwnCode
from ..setup_changes.parts import ATTRIBUTES, CLOSURE, GENERATOR_STATE, Part, is_generator
from ..setup_changes.values import Missing, class_of, is_a

OPTIONAL_INTERNALS = ("_backward_hooks", "_frozen_importlib", "_import_module", "_library", "_ops")

MAX_OBJECTS = 500_000
"""Recording and comparing this many objects takes some seconds, for which a fault may have to wait."""
CHUNK_BYTES = 1 << 26
"""How much of a GPU's memory is copied to the host at a time."""
ATOMS = frozenset({type(None), bool, int, float, complex, str, bytes, range, CodeType, FrameType})
UNOPENED = (
    *("_frozen_importlib", "concurrent", "logging", "multiprocessing", "threading", "typing", "weakref"),
    *("torch._dynamo", "torch._inductor", "torch._library", "torch._ops", "torch.library"),
    *("perdure.checkpoint_io", "perdure.protocol", "perdure.worker_runtime"),
)
"""The objects of these modules mirror state of the process, such as threads or compiled code, which stays."""
UNSEARCHED = (*UNOPENED, "__mp_main__", "builtins", "linecache", "perdure", "torch.fx")
"""These modules hold generated functions, or only such functions of the user as `process_state.py` removes."""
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
        self._hooks = {function for _, function in self._hooks_in_libraries()}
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

    def _hooks_in_libraries(self) -> Iterator[tuple[str, FunctionType]]:
        """Yield the user's functions in the globals of libraries, or in a class or a dict there, with their places."""
        seen: set[int] = set()
        for module_name, module in list(sys.modules.items()):
            if not is_a(module, ModuleType) or self._own.has(module_name) or module_name.startswith(UNSEARCHED):
                continue
            for name, value in list(object.__getattribute__(module, "__dict__").items()):
                members = [("", value)]
                if is_a(value, (type, dict)) and id(value) not in seen:
                    seen.add(id(value))
                    members = self._members_of(value)
                for key, member in members:
                    if (function := self._own_function(member)) is not None:
                        yield f"{module_name}.{name} {key}".rstrip(), function

    def _members_of(self, holder: Any) -> list[tuple[Any, Any]]:
        if not is_a(holder, dict):
            return [] if self._own.has(holder.__module__) else list(fields_of(holder).items())
        kind = _base_of(holder)
        is_namespace = "__builtins__" in kind.keys(holder)
        return [] if is_namespace else list(kind.items(holder))

    def _own_function(self, value: Any) -> FunctionType | None:
        if type(value) is functools.partial:
            value = value.func
        if type(value) is MethodType:
            value = value.__func__
        if type(value) is FunctionType and self._own.has(value.__globals__.get("__name__")):
            return value
        return None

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
        if is_a(value, _torch_class("Tensor")):
            found += _parts_of_tensor(value)
        if is_a(value, CONTAINERS):
            self._rollbacks.append(functools.partial(_refill, value, _items_of(value)))
        return found if is_a(value, ModuleType) else found + gc.get_referents(value)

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
        for place, function in self._hooks_in_libraries():
            if function not in self._hooks:
                raise CannotRollBack(f"the function leaves {function.__name__} in {place}; set that outside of it")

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
        hooks = len(value._backward_hooks or ())
        return version, value.device, value.dtype, value.shape, value.requires_grad, hooks, _memory_of(value)
    if is_a(value, _torch_class("UntypedStorage")):
        return _checksum(value)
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
    return _progress_of(value) or _pickled_state(value)


def _progress_of(value: Any) -> object:
    """Return a value that changes when a built-in iterator advances, or None for another object."""
    if is_a(value, GeneratorType):
        return value.gi_frame and value.gi_frame.f_lasti, _referents_of(value)
    if is_a(value, itertools.count):
        return repr(value)
    if class_of(value).__module__ in ("builtins", "itertools") and hasattr(class_of(value), "__next__"):
        return operator.length_hint(value), _referents_of(value)
    return None


def _pickled_state(value: Any) -> int | None:
    if _has_native_state(value):
        with suppress(Exception):  # it may refuse to be pickled
            return zlib.crc32(pickle.dumps(value))
    return None


def _has_native_state(value: Any) -> bool:
    if is_a(value, (random.Random, _torch_class("Generator"))):
        return type(value) is not random.Random  # `initial_random.py` resets Python's global generator
    bases: tuple[type, ...] = class_of(value).__mro__[:-1]
    getters: Iterator[Any] = (base.__dict__.get("__getstate__") for base in bases)
    getter = next(filter(None, getters), None)
    return getter is not None and not is_a(getter, FunctionType)


def _parts_of_tensor(tensor: Any) -> list[Any]:
    parts = [tensor.grad] if tensor.is_leaf else []
    with suppress(RuntimeError):  # a sparse tensor has no storage
        parts.append(tensor.untyped_storage())
    return parts


def _memory_of(tensor: Any) -> object:
    """Return which storage and which gradient a tensor has. Assigning to `data` leaves its version as it is."""
    with suppress(RuntimeError):
        return tensor.data_ptr(), tensor.is_leaf and id(tensor.grad)
    return None


def _checksum(storage: Any) -> int | None:
    """Return a checksum of all bytes of a storage, because a write through `data` leaves no other trace."""
    try:
        if not storage.data_ptr():
            return None
    except RuntimeError:  # a tensor subclass, which has its data in attributes
        return None
    checksum = 0
    for start in range(0, storage.nbytes(), CHUNK_BYTES):
        chunk = storage[start : start + CHUNK_BYTES].cpu()
        checksum = zlib.crc32((ctypes.c_char * chunk.nbytes()).from_address(chunk.data_ptr()), checksum)
    return checksum


def _referents_of(value: object) -> list[object]:
    """Return what an object refers to. A number is given by its value, because a later one may get its address."""
    return [repr(each) if type(each) in (int, float) else id(each) for each in gc.get_referents(value)]


def _position_of(stream: Any) -> object:
    """Return how far a stream has been read, or written if it has state that depends on the data, like a compressor."""
    try:
        if stream.readable():
            return stream.tell()
    except OSError as error:  # a pipe, or a text file in iteration
        raise CannotRollBack("a pipe or a text file is being read that exists outside of the function") from error
    except ValueError:
        return "closed"
    buffer = getattr(stream, "buffer", stream)
    if not is_a(getattr(buffer, "raw", buffer), io.FileIO):
        with suppress(OSError):
            stream.flush()
            return buffer.tell()
    return "open"


def _torch_class(*path: str) -> Any:
    """Return a class of torch, or an empty tuple of classes if torch is not imported."""
    found: Any = sys.modules.get("torch")
    for name in path:
        found = getattr(found, name, ())
    return found
