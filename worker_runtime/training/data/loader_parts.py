"""Finds the state that a loader's samplers, datasets and transforms keep in their attributes.

That state is their own random generators, and their *counters*: integers such as an epoch, and sequences that are
shuffled in place, whose order depends on all earlier epochs. A part is named by its class, because the nesting differs
between world sizes. State that is not found here makes a resume fail its check (`replay.py`).
"""

import copy
from collections import Counter
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from types import GeneratorType
from typing import Any, cast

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
from .fingerprints import fingerprint

OPTIONAL_INTERNALS = ("_indices",)

_INNER = ("sampler", "dataset", "loader", "transform", "augment", "collat")
"""An attribute with one of these words in its name holds a part."""
_LAZY = ("generator", "rng")
"""The endings of attributes that may be None until their generator is first used."""
_WATCHED = 8
_PARTS, _SHUFFLED = 256, 100_000
"""The most parts, and the longest sequence whose order is saved."""


class LoaderParts:
    """The objects that a loader consists of."""

    def __init__(self, *roots: object, orders: bool = True) -> None:
        """orders: also track the sequences that may be shuffled in place."""
        self._roots = roots
        self._slots: dict[str, tuple[dict[str, Any], str]] = {}
        self._counters: dict[str, tuple[dict[str, Any], str, Any]] = {}
        """Each counter's place and first value."""
        self._beside_stream: list[tuple[dict[str, Any], str]] = []
        """The counters of the other parts that run again when a stream is read again, such as the collator."""
        parts = list(_walk(roots))
        has_stream = any(issubclass(part.__class__, IterableDataset) for _, part, _ in parts)
        for name, part, attributes in parts:
            is_ordering = _decides_order(part)
            is_beside_stream = has_stream and not is_ordering and not issubclass(part.__class__, DataLoader | Sampler)
            for key, value in attributes.items():
                if type(value) is int and (is_ordering or "epoch" in key):
                    self._counters[f"{name}.{key}"] = attributes, key, value
                elif type(value) in (int, float) and is_beside_stream:
                    self._counters[f"{name}.{key}"] = attributes, key, value
                    self._beside_stream.append((attributes, key))
                elif orders and is_ordering and _may_be_shuffled(value):
                    self._counters[f"{name}.{key}"] = attributes, key, _copy(value)
        self.find_generators()

    def find_generators(self) -> None:
        for name, part, attributes in _walk(self._roots):
            if isinstance(part, GeneratorType) and part.gi_suspended:
                continue  # only its arguments exist when a resume begins to read it
            for key, value in attributes.items():
                if is_generator(value) or (value is None and key.endswith(_LAZY)):
                    self._slots[f"{name}.{key}"] = attributes, key

    def for_sampling(self, samplers: Iterable[object]) -> "LoaderParts":
        """Return a view that is cheap to read for each batch: among many generators, only those of `samplers`."""
        if len(self._slots) <= _WATCHED:
            return self
        view = copy.copy(self)
        own = {id(getattr(each, "__dict__", None)) for each in samplers}
        view._slots = {name: slot for name, slot in self._slots.items() if id(slot[0]) in own or "Sampler" in name}
        return view

    def name_of(self, generator: object) -> str:
        return next((name for name, (where, key) in self._slots.items() if where.get(key) is generator), "")

    def generators(self) -> Streams:
        """Return the states of the parts' own generators."""
        found = ((name, where.get(key)) for name, (where, key) in self._slots.items())
        return {name: get_state(each) for name, each in found if each is not None and is_generator(each)}

    def streams(self) -> Streams:
        """Return the states of all generators from which the loader may draw."""
        return basic_streams() | self.generators()

    def set_streams(self, streams: Mapping[str, Any]) -> None:
        for name, (where, key) in self._slots.items():
            if name in streams:
                where[key] = where.get(key) or generator_like(streams[name])
                set_state(where[key], streams[name])
        set_streams(streams)

    @contextmanager
    def using(self, streams: Mapping[str, Any]) -> Generator[None]:
        """Run a block with `streams`, and then undo all changes to any generator."""
        before = self.streams()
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
                found |= {name: value} if value != first or key == "epoch" else {}
            elif type(value) is type(first) and (order := _order(first, value)):
                found[name] = order
        return found

    def set_counters(self, counters: Mapping[str, float | bytes]) -> None:
        changed = self.counters()
        for name, (where, key, first) in self._counters.items():
            value = counters.get(name)
            if isinstance(first, int | float):
                where[key] = value if isinstance(value, int | float) else first if name in changed else where.get(key)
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
        for _, part, attributes in _walk(self._roots):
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


def _walk(roots: Iterable[object]) -> Iterator[tuple[str, Any, dict[str, Any]]]:
    """Yield the name, the object and the attributes of each part."""
    parts: list[Any] = list(roots)
    seen = set(map(id, parts))
    counts = Counter[str]()
    for part in parts:
        attributes = _attributes(part)
        kind = type(part).__name__
        counts[kind] += 1
        yield kind if counts[kind] == 1 else f"{kind}#{counts[kind]}", part, attributes
        for key, value in () if getattr(part.__class__, "gi_frame", None) and part.gi_suspended else attributes.items():
            is_list = value.__class__ in (list, tuple) and key.endswith("s")
            is_part = issubclass(value.__class__, Dataset | Sampler | DataLoader) or any(w in key for w in _INNER)
            for each in (value[:_PARTS] if is_list else [value]) if is_part else ():
                if id(each) not in seen and len(parts) < _PARTS and _attributes(each):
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
