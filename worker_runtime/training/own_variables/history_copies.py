"""Copies a list, deque or dict of plain data after each step, in a time that does not depend on its length.

A short container is copied item by item. All but the last item of a long one are pickled in *chunks*, and a step adds
a chunk with only the new items. Chunks of similar length are merged, so a million items need about twenty.

The tensors of a chunk are joined on their device. Reading their values would make each step wait for the GPU.
"""

import io
import pickle
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, islice
from operator import is_
from pathlib import PosixPath
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from ....checkpoint_io.state.objects.nodes import class_of
from ....checkpoint_io.state.secret_texts import holds_secret

DICTS = frozenset[type]({dict, OrderedDict, defaultdict, Counter})
MUTABLE = DICTS | {list, deque}
CONTAINERS = MUTABLE | {tuple}
_OF_NUMPY = {np.dtype(code).type for code in np.typecodes["AllInteger"] + np.typecodes["Float"] + "?"}
_NUMBERS = frozenset[type]({int, float, bool, type(None), *_OF_NUMPY})
ATOMS = _NUMBERS | {str, PosixPath}
_KINDS: dict[str, Any] = {kind.__name__: kind for kind in (*CONTAINERS, *ATOMS)}

SHORT_DICT = 256
_SHORT_LIST = 32
_SMALL = 128
"""The elements of a tensor or array that counts as a result, like a confusion matrix, and not as data."""
_COMPARED = 1024
"""Each step compares all items of a container up to this length, and only a sample of a longer one."""
_MOST_COMPARED = 16
"""Of a variable's further long containers, each step compares only a sample."""
_SAMPLED = 8
_MOST_CONTAINERS = 1024
_MOST_DEPTH = 6
_MOST_BYTES = 64 << 20
_SLICE = 1 << 16
"""A chunk has at most this many items, which bounds the time of a merge."""
_BACKUP_BYTES = 1 << 20
"""Up to this size, the chunks of a variable are bytes, which reach the replicas. Beyond it, they become tensors."""
_STEP_BYTES = 16 << 10
"""How much a step may pickle again on average, because items other than the last one have changed."""
_MOST_REWRITES = 4

Stored = Any
"""An atom, a tensor, an array, or a plain tuple for a container: its class, `maxlen` or factory, chunks and last items.
"""


class NotPlain(Exception):
    """A value cannot be copied, or not quickly enough."""


class _Chunk(NamedTuple):
    length: int
    data: bytes | Tensor
    tensors: tuple[Tensor, ...]

    @property
    def nbytes(self) -> int:
        return len(self.data) + sum(tensor.nbytes for tensor in self.tensors)


def is_small_tensor(value: Any) -> bool:
    """Return whether `value` is an ordinary tensor with few elements. A vector's gradients may still be needed."""
    if class_of(value) is not Tensor or (value.requires_grad and value.numel() > 1):
        return False
    is_ordinary = value.layout is torch.strided and not (value.is_nested or value.is_meta or value.is_quantized)
    return is_ordinary and value.numel() <= _SMALL


def is_small_array(value: Any) -> bool:
    return class_of(value) is np.ndarray and value.dtype.type in _OF_NUMPY and value.size <= _SMALL


def is_number(value: Any) -> bool:
    return class_of(value) in _NUMBERS or (is_small_tensor(value) and value.numel() == 1)


def is_short(container: Any) -> bool:
    if class_of(container) in DICTS:
        return len(container) <= SHORT_DICT
    return len(container) <= _SHORT_LIST


def items_in(container: Any, start: int, stop: int) -> list[Any]:
    """Return the items from `start` to `stop`. Of a dict, return keys and values in turn."""
    if class_of(container) in (list, tuple):
        return list(container[start:stop])
    is_dict = class_of(container) in DICTS
    items: Any = container.items() if is_dict else container
    found: list[Any]
    if start <= len(container) - stop:
        found = list(islice(items, start, stop))
    else:
        found = list(islice(reversed(items), len(container) - stop, len(container) - start))
        found.reverse()
    return list(chain.from_iterable(found)) if is_dict else found


def sample_of(container: Any, length: int, compared: int = _COMPARED) -> list[Any]:
    """Return some of the first `length` items, or all if they are at most `compared`."""
    if length <= compared and class_of(container) in DICTS:
        return [*islice(container, length), *islice(container.values(), length)]
    if length <= compared:
        return items_in(container, 0, length)
    return items_in(container, 0, _SAMPLED) + items_in(container, length - _SAMPLED, length)


def are_same(first: Sequence[Any], second: Sequence[Any]) -> bool:
    return len(first) == len(second) and all(map(is_, first, second))


class Copier:
    """Copies one variable again and again."""

    def __init__(self, secrets: dict[str, str], is_foreign: Callable[[object], bool]) -> None:
        """is_foreign: selects the objects that a resume restores by other means, and that a copy would replace."""
        self._secrets = secrets
        self._is_foreign = is_foreign
        self._failure: str | None = None
        """Why a long container could not be copied. Each further attempt would slow a step."""
        self._long: dict[int, _LongContainer] = {}
        self._earlier: dict[int, _LongContainer] = {}
        self._containers = 0
        self._bytes = 0
        self._rewritten_bytes = 0
        self._is_thorough = False
        self.has_missed_change = False
        """The latest thorough copy has found a change that the steps have missed."""

    def begin(self, *, is_thorough: bool) -> None:
        """Call this before the calls of `copy` that belong to one moment."""
        self._earlier = self._long
        self._long = {}
        self._containers = 0
        self._bytes = 0
        self._rewritten_bytes = max(0, self._rewritten_bytes - _STEP_BYTES)
        self._is_thorough = is_thorough
        self.has_missed_change = False

    def copy(self, value: Any, depth: int = 0) -> Stored:
        """Raises NotPlain."""
        kind = class_of(value)
        if kind is str and holds_secret(value, self._secrets):
            raise NotPlain("holds a secret")
        if kind in ATOMS:
            return value
        if kind is not tuple and (depth > 0 or kind is Tensor) and self._is_foreign(value):
            raise NotPlain("refers to another variable")
        if is_small_tensor(value):
            return value.detach().clone() if self._is_thorough else value.detach()  # a snapshot copies it itself
        if is_small_array(value):
            return value.copy()
        if kind not in CONTAINERS:
            raise NotPlain(f"holds a value of the class {kind.__name__}")
        self._containers += 1
        if self._containers > _MOST_CONTAINERS or depth > _MOST_DEPTH:
            raise NotPlain("holds too many containers")
        chunks: tuple[Any, ...] = ()
        start = 0
        if not is_short(value):
            start = len(value) - 1
            chunks = self._chunks_of(value, start)
        items = items_in(value, start, len(value))
        if not _NUMBERS.issuperset(map(type, items)):
            items = [self.copy(item, depth + 1) for item in items]
        return kind.__name__, _option_of(value), chunks, tuple(items)

    def check_key(self, key: object) -> None:
        """Raises NotPlain."""
        if class_of(key) is Tensor:
            raise NotPlain("has a tensor as a key")
        self.copy(key)

    def _chunks_of(self, container: Any, length: int) -> tuple[Any, ...]:
        if self._failure is None:
            try:
                return tuple(map(tuple, self._updated(container, length).chunks))
            except NotPlain as error:
                self._failure = str(error)
        raise NotPlain(self._failure)

    def _updated(self, container: Any, length: int) -> "_LongContainer":
        long = self._long.get(id(container)) or self._earlier.get(id(container))
        if long is not None and self._is_thorough and long.has_same_sample() and long.is_outdated():
            self.has_missed_change = True
            long = None
        if long is None or not long.has_same_sample():
            compared = _COMPARED if len(self._long) < _MOST_COMPARED else 0
            long = _LongContainer(container, self._secrets, compared)
            long.extend_to(length)
            self._rewritten_bytes += long.nbytes * bool(self._earlier and not self._is_thorough)
            if self._rewritten_bytes > max(_MOST_REWRITES * long.nbytes, _BACKUP_BYTES):
                raise NotPlain("is long, and changes too often at other places than its end")
        self._long[id(container)] = long
        long.extend_to(length)
        self._bytes += long.nbytes
        if self._bytes > _BACKUP_BYTES:
            long.keep_out_of_backups()
        return long

    def is_outdated(self) -> bool:
        """After a fault, return whether the latest copy may lack a change inside a long container."""
        return any(long.has_same_sample() and long.is_outdated() for long in self._long.values())


def _option_of(container: Any) -> int | str | None:
    if class_of(container) is deque:
        return container.maxlen
    if class_of(container) is defaultdict and container.default_factory in _KINDS.values():
        return container.default_factory.__name__
    return None


class _LongContainer:
    """The chunks with the first items of a container."""

    def __init__(self, container: Any, secrets: dict[str, str], compared: int) -> None:
        self._container = container
        self._compared = compared
        self._secrets = secrets
        self._length = 0
        self._sample: list[Any] = []
        self.chunks: list[_Chunk] = []
        self.nbytes = 0

    def has_same_sample(self) -> bool:
        if len(self._container) <= self._length:
            return False
        return are_same(self._sample, sample_of(self._container, self._length, self._compared))

    def extend_to(self, length: int) -> None:
        if length == self._length:
            return
        while self._length < length:
            stop = min(length, self._length + _SLICE)
            start = self._length
            while self.chunks and self.chunks[-1].length <= stop - start <= _SLICE // 2:
                merged = self.chunks.pop()
                self.nbytes -= merged.nbytes
                start -= merged.length
            self.chunks.append(self._chunk(start, stop))
            self.nbytes += self.chunks[-1].nbytes
            self._length = stop
            if self.nbytes > _MOST_BYTES:
                raise NotPlain("is too large")
        self._sample = sample_of(self._container, length, self._compared)

    def _chunk(self, start: int, stop: int) -> _Chunk:
        file = io.BytesIO()
        pickler = _Pickler(file, has_only_numbers=len(self._container) > _COMPARED)
        try:
            pickler.dump(items_in(self._container, start, stop))
        except (ValueError, RecursionError) as error:
            raise NotPlain("contains itself") from error
        data = file.getvalue()
        if holds_secret(data, self._secrets):
            raise NotPlain("holds a secret")
        return _Chunk(stop - start, data, tuple(map(torch.stack, pickler.groups.values())))

    def keep_out_of_backups(self) -> None:
        """A snapshot only refers to a large tensor, whereas it copies bytes."""
        for number, chunk in enumerate(self.chunks):
            if isinstance(chunk.data, bytes) and len(chunk.data) > _BACKUP_BYTES // 8:
                self.chunks[number] = chunk._replace(data=torch.frombuffer(bytearray(chunk.data), dtype=torch.uint8))

    def is_outdated(self) -> bool:
        stop = 0
        for chunk in self.chunks:
            stop += chunk.length
            if chunk.tensors and chunk.length > _COMPARED:  # each would take several microseconds
                continue
            try:
                present = self._chunk(stop - chunk.length, stop)
            except NotPlain:
                return True
            if _contents_of(present) != _contents_of(chunk):
                return True
        return False


def _contents_of(chunk: _Chunk) -> list[bytes]:
    return [_as_bytes(part) for part in (chunk.data, *chunk.tensors)]


def _as_bytes(data: bytes | Tensor) -> bytes:
    if isinstance(data, bytes):
        return data
    return data.cpu().flatten().view(torch.uint8).numpy().tobytes()


class _Pickler(pickle.Pickler):
    """Pickle handles Python's own types at full speed. All others become a `slice`, which no plain data has."""

    def __init__(self, file: io.BytesIO, *, has_only_numbers: bool) -> None:
        """has_only_numbers: refuse arrays, because so many are data, whose copies would slow each step."""
        super().__init__(file, protocol=4)
        self._has_only_numbers = has_only_numbers
        self.fast = True  # equal contents then have equal bytes, whichever items are the same object
        self.groups: dict[object, list[Tensor]] = {}

    def reducer_override(self, obj: Any, /) -> Any:
        kind = class_of(obj)
        if obj is slice:
            return NotImplemented
        if self._has_only_numbers and kind in (Tensor, np.ndarray) and not is_number(obj):
            raise NotPlain("holds too many arrays")
        if is_small_tensor(obj):
            form = obj.dtype, obj.device, obj.shape
            group = self.groups.setdefault(form, [])
            group.append(obj.detach())
            return slice, (list(self.groups).index(form), len(group) - 1, None)
        if is_small_array(obj):
            return slice, (kind.__name__, obj.tobytes(), (obj.dtype.str, obj.shape))
        if kind in _OF_NUMPY:
            return slice, (kind.__name__, obj.item(), None)
        if kind in MUTABLE:
            return slice, (kind.__name__, items_in(obj, 0, len(obj)), _option_of(obj))
        if kind is PosixPath:
            return slice, (kind.__name__, str(obj), None)
        raise NotPlain(f"holds a value of the class {kind.__name__}")


class _Unpickler(pickle.Unpickler):
    """Runs no code of the checkpoint's."""

    def __init__(self, data: bytes, tensors: Sequence[Tensor]) -> None:
        super().__init__(io.BytesIO(data))
        self._tensors = tensors

    def find_class(self, module: str, name: str, /) -> Any:
        if (module, name) != ("builtins", "slice"):
            raise pickle.UnpicklingError(f"a list of plain data names {module}.{name}")
        return self._item

    def _item(self, kind: str | int, value: Any, option: Any) -> Any:
        if isinstance(kind, int):
            return self._tensors[kind][value].clone()
        if kind == np.ndarray.__name__:
            dtype, shape = option
            flat: Any = np.frombuffer(value, dtype)
            return flat.reshape(shape).copy()
        if _KINDS[kind] in MUTABLE:
            return _container(_KINDS[kind], option, value)
        return _KINDS[kind](value)


def created(stored: Stored, place: Callable[[Tensor], Tensor]) -> Any:
    """Return the value of which `stored` is a copy. place: returns a copy of a tensor, on the device for it."""
    if isinstance(stored, Tensor):
        return place(stored)
    if class_of(stored) is np.ndarray:
        return stored.copy()
    if class_of(stored) is not tuple:
        return stored
    name, option, chunks, last_items = stored
    items: list[Any] = []
    for _, data, tensors in chunks:
        items += _Unpickler(_as_bytes(data), list(map(place, tensors))).load()
    items += (created(item, place) for item in last_items)
    return _container(_KINDS[name], option, items)


def length_of(stored: Stored) -> int:
    """Return the length of a stored list or deque, and 0 for any other value."""
    if class_of(stored) is not tuple or _KINDS[stored[0]] in DICTS:
        return 0
    _, _, chunks, last_items = stored
    return sum(length for length, _, _ in chunks) + len(last_items)


def texts_in(stored: Stored) -> Iterator[str]:
    """Yield the strings and paths outside of chunks. Of a dict, yield only the keys."""
    if class_of(stored) in (str, PosixPath):
        yield str(stored)
    elif class_of(stored) is tuple:
        name, _, _, items = stored
        for item in items[::2] if _KINDS[name] in DICTS else items:
            yield from texts_in(item)


def _container(kind: Any, option: Any, items: list[Any]) -> Any:
    if kind is deque:
        return deque(items, option)
    if kind not in DICTS:
        return kind(items)
    pairs: Iterable[tuple[Any, Any]] = zip(items[::2], items[1::2], strict=True)
    if kind is defaultdict:
        return defaultdict(_KINDS.get(option), pairs)
    return kind(dict(pairs))
