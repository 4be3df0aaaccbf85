"""Finds the state that a loader's samplers, datasets and transforms keep in their attributes.

That state is their own random generators, and their *counters*: integers such as an epoch, and sequences that are
shuffled in place, whose order depends on all earlier epochs. State that is not found here makes a resume fail its
check (`replay.py`).

A *part* is whatever the loader holds, except a model, a trainer, an object of the process and a long container.

A wrapper may also read a DataLoader that it does not hold, such as a global. That loader's generators are *adopted*
when its first pass begins (`histories.py`), which may be in the middle of a read or of a replay.

Without workers, a `multiprocessing.Value` is saved and rewound like a generator. Workers run ahead, and the rank must
not write it while they do. So it is then a counter, and each worker reports with a batch what it has last written.
"""

import copy
from collections import Counter
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from multiprocessing.sharedctypes import Synchronized
from types import GeneratorType, MethodType
from typing import Any, NamedTuple, cast

import numpy as np
import torch
from torch.utils.data import DataLoader, Dataset, IterableDataset, Sampler, Subset, SubsetRandomSampler, TensorDataset

from ....checkpoint_io.random_state import (
    Streams,
    basic_streams,
    generator_like,
    get_state,
    is_generator,
    set_state,
    set_streams,
)
from ....checkpoint_io.state.kinds import SCALARS
from ....checkpoint_io.state.objects.nodes import is_a, items_in, items_of
from ....checkpoint_io.state.objects.process import ADAPTER_FIELDS, Locality, is_trained
from .fingerprints import fingerprint

OPTIONAL_INTERNALS = ("_indices",)

_NUMBERED = ("sampler", "dataset", "loader", "transform", "augment", "collat")
"""Stored positions call the parts in attributes with these words `Class#n`. Other parts are named by their path."""
_HAS_PATHS = "/"
"""Marks counters that cover the parts with a path. Those of earlier releases do not."""
ADOPTED = "inner/"
"""Begins the names of adopted generators."""
_DATA = (Dataset, Sampler, DataLoader)
_SEARCHED = 4096
_WATCHED = 8
_PARTS, _SHUFFLED = 256, 100_000
"""The most numbered parts or entries of a searched container, and the longest sequence whose order is saved."""


class _Part(NamedTuple):
    name: str
    value: Any
    attributes: dict[Any, Any]


class _WorkerValue(Synchronized):  # pyright: ignore[reportMissingTypeArgument]
    """A shared value in a worker. One that only the rank writes, such as an epoch, is not the worker's to restore."""

    def __setattr__(self, name: str, value: Any) -> None:
        super().__setattr__(name, value)
        vars(self)["written"] = value


class LoaderParts:
    """The objects that a loader consists of."""

    def __init__(self, *roots: object, orders: bool = True) -> None:
        """orders: also track the sequences that may be shuffled in place."""
        self._roots = roots
        self._slots: dict[str, tuple[dict[str, Any], str]] = {}
        self._counters: dict[str, tuple[dict[str, Any], str, Any]] = {}
        """Each counter's place and first value."""
        self._beside_stream: list[tuple[dict[str, Any], str]] = []
        """The counters that the trainer may set too, such as those of a stream's collator."""
        self._shared_streams: dict[str, Any] = {}
        self._shared_counters: dict[str, tuple[Any, float]] = {}
        self._first_states: Streams = {}
        """The states in which generators were adopted, until `take_first_states`."""
        self._awaited: Streams | None = None
        """During a replay, the states for the generators that are yet to be adopted."""
        self._is_worker = torch.utils.data.get_worker_info() is not None
        parts = _walk(roots)
        self._has_stream = any(is_a(part.value, IterableDataset) for part in parts if not _is_path(part.name))
        has_workers = any(is_a(part.value, DataLoader) and part.attributes.get("num_workers") for part in parts)
        for part in parts:
            if not is_a(part.value, Synchronized):
                self._find_counters(part, orders=orders)
            elif self._is_worker:
                object.__setattr__(part.value, "__class__", _WorkerValue)
                self._shared_counters[part.name] = part.value, 0
            elif has_workers:
                number = part.value.get_obj()  # without its lock, which a killed worker may hold
                self._shared_counters[part.name] = number, number.value
            else:
                self._shared_streams[part.name] = part.value.get_obj()
        self._has_paths = any(map(_is_path, self._counters | self._shared_counters))
        self.find_generators()

    def _find_counters(self, part: _Part, *, orders: bool) -> None:
        is_ordering = _decides_order(part.value)
        is_beside_stream = self._has_stream and not is_ordering and not is_a(part.value, DataLoader | Sampler)
        for key, value in part.attributes.items():
            name = f"{part.name}.{key}"
            is_count = type(value) is int and (is_ordering or "epoch" in str(key))
            if is_count or (type(value) in (int, float) and is_beside_stream and type(key) is str):
                self._counters[name] = part.attributes, key, value
                if not is_count or _is_path(name):
                    self._beside_stream.append((part.attributes, key))
            elif orders and is_ordering and _may_be_shuffled(value):
                self._counters[name] = part.attributes, key, _copy(value)

    @property
    def shared_values(self) -> list[str]:
        """The names of the counters that are in memory which the workers share."""
        return list(self._shared_counters)

    def find_generators(self) -> None:
        # A part keeps its first path, even if the list that holds it is shuffled.
        known = {(id(where), key) for name, (where, key) in self._slots.items() if _is_path(name)}
        for name, part, attributes in _walk(self._roots):
            if _is_suspended(part):
                continue
            for key, value in attributes.items():
                may_be_generator = value is None or is_generator(value)  # it may be created at its first use
                if may_be_generator and (id(attributes), key) not in known:
                    self._slots[f"{name}.{key}"] = attributes, key

    def adopt(self, loader_name: str, inner: "LoaderParts") -> None:
        """Treat the generators of a DataLoader that the loader reads like those of its parts."""
        known = self._existing()
        held = {generator for name, generator in known.items() if not name.startswith(ADOPTED)}
        watched = set(known.values())
        for key, generator in inner._existing().items():
            if generator in held:
                continue
            name = f"{ADOPTED}{loader_name}/{key}"
            self._slots[name] = inner._slots[key]
            if generator in watched:  # its state is recorded or set already, and this read may have advanced it
                continue
            if self._awaited is None:
                self._first_states[name] = get_state(generator)
            elif name in self._awaited:
                set_state(generator, self._awaited[name])

    def take_first_states(self) -> Streams:
        """Return the states in which generators have been adopted since the previous call."""
        states = self._first_states
        self._first_states = {}
        return states

    @contextmanager
    def replaying(self) -> Generator[None]:
        """Within this block, `set_streams` also applies to the generators that are adopted after its call."""
        try:
            self._awaited = {}
            yield
        finally:
            self._awaited = None

    def for_sampling(self, samplers: Iterable[object]) -> "LoaderParts":
        """Return a view that is cheap to read for each batch: the first generators, and those of `samplers`."""
        view = copy.copy(self)
        own = {id(getattr(each, "__dict__", None)) for each in samplers}
        view._slots = dict(self._slots)
        for name in list(self._existing())[_WATCHED:]:
            where, _ = self._slots[name]
            if id(where) not in own and "Sampler" not in name:
                del view._slots[name]
        return view

    def _existing(self) -> dict[str, Any]:
        found = ((name, where.get(key)) for name, (where, key) in self._slots.items())
        return {name: each for name, each in found if each is not None and is_generator(each)}

    def name_of(self, generator: object) -> str:
        return next((name for name, (where, key) in self._slots.items() if where.get(key) is generator), "")

    def generators(self) -> Streams:
        """Return the states of the parts' own generators."""
        existing = self._existing()
        # All transforms of a pipeline may share one generator.
        state_of = {generator: get_state(generator) for generator in set(existing.values())}
        states = {name: state_of[generator] for name, generator in existing.items()}
        return states | {name: number.value for name, number in self._shared_streams.items()}

    def streams(self) -> Streams:
        """Return the states of all generators from which the loader may draw."""
        return basic_streams() | self.generators()

    def set_streams(self, streams: Mapping[str, Any]) -> None:
        if not streams:  # as for most batches
            return
        if self._awaited is not None:
            self._awaited.update(streams)
        for name, (where, key) in self._slots.items():
            if name in streams:
                where[key] = where.get(key) or generator_like(streams[name])
                set_state(where[key], streams[name])
        for name in self._shared_streams.keys() & streams.keys():
            self._shared_streams[name].value = streams[name]
        set_streams(streams)

    @contextmanager
    def using(self, streams: Mapping[str, Any]) -> Generator[None]:
        """Run a block with `streams`, and then undo all changes to any generator."""
        before = self.streams()
        if streams:  # a position of an earlier release lacks these generators, so only its replay can advance them
            before = {name: state for name, state in before.items() if name in streams or not _is_path(name)}
        try:
            self.set_streams(streams)
            yield
        finally:
            self.set_streams(before)

    def counters(self) -> dict[str, float | bytes]:
        """Return the epochs, and the other counters that have changed since this object was created."""
        found: dict[str, float | bytes] = {}
        for name, (where, key, first) in self._counters.items():
            value: Any = where.get(key)
            if type(value) in (int, float) and type(first) in (int, float):
                # A part with a path may be the script's options, whose `epoch` is the length of the training.
                if value != first or (key == "epoch" and not _is_path(name)):
                    found[name] = value
            elif type(value) is type(first) and (order := _order(first, value)):
                found[name] = order
        for name, (number, first) in self._shared_counters.items():
            if self._is_worker and hasattr(number, "written"):
                found[name] = type(number.get_obj().value)(number.written)
            elif not self._is_worker and number.value != first:
                found[name] = number.value
        if self._has_paths:
            found[_HAS_PATHS] = 1
        return found

    def set_counters(self, counters: Mapping[str, float | bytes]) -> None:
        changed = self.counters()
        for name, (number, first) in self._shared_counters.items():
            if name in counters and (self._is_worker or name not in changed):
                number.value = counters[name]
            elif self._has_stream and _HAS_PATHS in counters and not self._is_worker:
                number.value = counters.get(name, first)  # a restored count would count the stream's batches twice
        for name, (where, key, first) in self._counters.items():
            if _is_path(name) and _HAS_PATHS not in counters:
                continue
            value = counters.get(name)
            if isinstance(first, int | float):
                if isinstance(value, int | float):
                    where[key] = value
                elif name in changed:
                    where[key] = first
            elif isinstance(value, bytes) and len(order := np.frombuffer(value, np.int32).tolist()) == len(first):
                where[key][:] = [first[index] for index in order] if first.__class__ is list else first[order]
            elif name in changed:
                where[key][:] = first

    @contextmanager
    def rewound(self, rewind: Callable[[], None]) -> Generator[None]:
        """Wrap the reading of an epoch's earlier batches, for which `rewind` sets the counters.

        A number beside the stream that the reading does not change is a switch, and gets its present value back.
        """
        present = [where.get(key) for where, key in self._beside_stream]
        rewind()
        earlier = [where.get(key) for where, key in self._beside_stream]
        yield
        for (where, key), at_start, value in zip(self._beside_stream, earlier, present, strict=True):
            if where.get(key) is at_start:
                where[key] = value

    def selection(self) -> tuple[int, int]:
        """Return hashes of the indices of all subsets, and of the integer tensors that datasets consist of."""
        split = labels = 0
        for _, part, attributes in _numbered(self._roots):
            if isinstance(part, Subset | SubsetRandomSampler):
                split = fingerprint(attributes.get("indices"), split)
            elif isinstance(part, TensorDataset):  # preprocessed floats may differ between processors
                labels = fingerprint([each for each in part.tensors if not each.is_floating_point()], labels)
            elif part.__class__.__module__ == "datasets.arrow_dataset" and attributes.get("_indices") is not None:
                split = fingerprint(attributes["_indices"].column(0)[:256].to_numpy(), split)
        return split, labels


def samplers_of(loader: object) -> list[Any]:
    """Return the loader's samplers, which may wrap each other."""
    parts: list[Any] = [loader]
    for part in parts:
        for name in ("sampler", "batch_sampler"):
            inner = getattr(part, name, None)
            if inner is not None and not any(inner is each for each in parts):
                parts.append(inner)
    return parts[1:]


def parts_of(*loaders: object) -> list[object]:
    """Return the loaders, and the samplers, datasets and transforms that they consist of."""
    return [part for _, part, _ in _walk(loaders)]


def has_exact_length(loader: object) -> bool:
    """Whether only well-known code decides the number of batches. A packing sampler's length may be an estimate."""
    methods = (getattr(each.__class__, "__iter__", None) for each in (loader, *samplers_of(loader)))
    packages = {getattr(each, "__module__", "builtins").partition(".")[0] for each in methods}
    return packages <= {"builtins", "torch", "torchdata", "accelerate"}


def _walk(roots: Iterable[object]) -> list[_Part]:
    """Return the parts, breadth first. A path begins at a numbered part."""
    parts = list(_numbered(roots))
    seen = {id(part.value) for part in parts}
    locality = Locality(ADAPTER_FIELDS)
    for part in parts:
        for key, value in _held_by(part).items():
            if len(seen) >= _SEARCHED:
                return parts
            if type(value) in SCALARS or type(key) not in (str, int) or id(value) in seen:
                continue
            seen.add(id(value))
            with suppress(Exception):  # a proxy may raise any error when it is examined
                if _is_part(value, locality):
                    parts.append(_Part(f"{part.name}/{key}", value, _entries(value)))
    return parts


def _is_path(name: str) -> bool:
    return "/" in name


def _is_suspended(part: Any) -> bool:
    """Only a generator's arguments exist when a resume begins to read it."""
    return type(part) is GeneratorType and part.gi_suspended


def _held_by(part: _Part) -> dict[Any, Any]:
    value = part.value
    if is_a(value, MethodType):
        return {"self": value.__self__}
    if is_a(value, partial):
        return {"func": value.func, "args": value.args, **value.keywords}
    if _is_suspended(value) or is_a(value, Synchronized) or is_trained(value):
        return {}
    return dict(part.attributes)


def _is_part(value: Any, locality: Locality) -> bool:
    if is_a(value, _DATA):
        return True
    if is_a(value, Synchronized):
        return type(value.get_obj().value) in (int, float)
    if is_a(value, dict | list | tuple):
        return 0 < len(value) <= _PARTS
    if is_a(value, GeneratorType) or is_generator(value) or is_trained(value) or locality.is_local(value):
        return False
    is_trainer = any(map(is_trained, _attributes(value).values()))
    return not is_trainer


def _entries(part: Any) -> dict[Any, Any]:
    if type(part) is dict:
        return cast("dict[Any, Any]", part)
    if is_a(part, dict):
        return items_of(part)
    if is_a(part, list | tuple) and not is_a(part, _DATA):
        return dict(enumerate(items_in(part)))
    return _attributes(part)


def _numbered(roots: Iterable[object]) -> Iterator[_Part]:
    """Yield the parts that are named by their class, because their nesting differs between world sizes."""
    parts: list[Any] = list(roots)
    seen = set(map(id, parts))
    counts = Counter[str]()
    for part in parts:
        attributes = _attributes(part)
        kind = type(part).__name__
        counts[kind] += 1
        yield _Part(kind if counts[kind] == 1 else f"{kind}#{counts[kind]}", part, attributes)
        for key, value in () if _is_suspended(part) else attributes.items():
            is_list = value.__class__ in (list, tuple) and key.endswith("s")
            is_part = issubclass(value.__class__, _DATA) or any(word in key for word in _NUMBERED)
            for each in (value[:_PARTS] if is_list else [value]) if is_part else ():
                if id(each) not in seen and len(parts) < _PARTS and _attributes(each) and not is_a(each, Synchronized):
                    seen.add(id(each))
                    parts.append(each)


def _attributes(part: Any) -> dict[str, Any]:
    if isinstance(part, GeneratorType):
        return dict(part.gi_frame.f_locals) if part.gi_frame else {}
    found: Any = part.keywords if isinstance(part, partial) else getattr(part, "__dict__", None)
    return found if found.__class__ is dict else {}


def _decides_order(part: Any) -> bool:
    """Whether `part` is a sampler or a stream that may count its epochs or shuffle in place. torch's own do not."""
    kind = cast("type[object]", type(part))
    module = getattr(getattr(kind, "__iter__", None), "__module__", "torch")
    is_indexed = hasattr(kind, "__getitem__") and not issubclass(kind, IterableDataset)
    return not is_indexed and module.partition(".")[0] not in ("torch", "torchdata")


def _may_be_shuffled(value: Any) -> bool:
    is_array = value.__class__ is np.ndarray or (value.__class__ is torch.Tensor and value.is_cpu)
    is_indices = is_array and value.ndim == 1 and "int" in str(value.dtype)
    return (is_indices or value.__class__ is list) and 1 < len(value) <= _SHUFFLED


def _copy(sequence: Any) -> Any:
    return sequence.clone() if isinstance(sequence, torch.Tensor) else sequence.copy()


def _order(first: Any, now: Any) -> bytes:
    """Return the index in `first` of each entry of `now`. Empty if they are equal, or if `now` has other entries."""
    old, new = (list(map(id, each)) if each.__class__ is list else each.reshape(-1).tolist() for each in (first, now))
    if old == new or len(old) != len(new):
        return b""
    places = {each: index for index, each in enumerate(old)}
    return np.array([places[each] for each in new], np.int32).tobytes() if places.keys() >= set(new) else b""
