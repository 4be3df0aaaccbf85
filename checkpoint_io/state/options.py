"""Keeps a restore in place from overriding the options of a new launch.

A namespace or dataclass in a state may hold progress, such as the best loss, beside options, such as the number of
steps. A checkpoint therefore records a digest of each attribute's value from before training. An attribute that still
had that value when it was saved is an *option*: if a later job starts with another value, that value stays.

Within one job, a different initial value was drawn at random or read from a clock, and the saved one is restored. The
exception is an option that names the process's device, because a rank may move to another GPU.
"""

import copy
from collections.abc import Iterator, Mapping
from enum import Enum
from pathlib import PurePath
from typing import Any, NamedTuple

import torch
import xxhash

from ..format.names import named
from .kinds import SCALARS, OptionalState, attributes_of, entries_of, is_plain_object, is_stateful, nested_entries

INITIAL = "__initial_v1__"
"""The top-level entry of a checkpoint that holds the digests."""
_DEVICE_OPTIONS = frozenset({"device", "gpu", "local_rank"})
_DEPTH, _WIDTH = 6, 1000
"""Deeper objects and longer containers are data."""


class Attribute(NamedTuple):
    """An attribute of a plain object, with a copy of its value from before the restore."""

    owner: object
    key: str
    value: Any


def possible_options(value: Any, name: str = "", depth: int = _DEPTH) -> Iterator[tuple[str, Attribute]]:
    """Yield the attributes of a state's plain objects that could be options, by name."""
    if not depth or is_stateful(value):
        return
    is_object = is_plain_object(value)
    entries = attributes_of(value) if is_object else nested_entries(value)
    for key, each in entries.items() if is_object or len(entries) <= _WIDTH else ():
        inner = f"{name}.{key}" if isinstance(key, str | int) else name
        if is_object and _is_simple(each, depth):
            yield inner.removeprefix("."), Attribute(value, key, copy.deepcopy(each))
        elif type(each) not in SCALARS and not isinstance(each, torch.Tensor):
            yield from possible_options(each, inner, depth - 1)


def _is_simple(value: Any, depth: int) -> bool:
    """Whether the value's `repr` identifies it in every process."""
    if value.__class__ in (list, tuple, dict) and depth and len(value) <= _WIDTH:
        return all(_is_simple(each, depth - 1) for pair in entries_of(value).items() for each in pair)
    return type(value) in SCALARS or isinstance(value, Enum | PurePath | torch.dtype | torch.device)


def _digest(value: object) -> int:
    return xxhash.xxh3_64_intdigest(repr(value).encode()) if _is_simple(value, _DEPTH) else 0


class InitialValues(OptionalState):
    """The digests of one training, as an entry of a state."""

    def __init__(self) -> None:
        self.digests: dict[str, int] = {}

    def state_dict(self) -> dict[str, Any]:
        return {"digests": (self.digests,)}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self.digests = state["digests"][0] | self.digests

    def keep_options(self, attributes: Mapping[str, Attribute], *, same_job: bool) -> list[str]:
        """Give the options their values from before the restore, record new attributes, and return log lines."""
        kept, overridden = list[str](), list[str]()
        for name, (owner, key, value) in attributes.items():
            own, restored, initial = _digest(value), _digest(getattr(owner, key, None)), self.digests.get(name)
            self.digests.setdefault(name, own)
            if own in (restored, initial) or (same_job and key not in _DEVICE_OPTIONS):
                continue
            if restored == initial:
                object.__setattr__(owner, key, value)
                self.digests[name] = own
            (kept if restored == initial else overridden).append(name)
        texts = (
            (kept, "not restored, because this job starts with other values, and training had not changed them"),
            (overridden, "restored, although this job starts with other values; change them after the restore"),
        )
        return [f"{named(names)}: {text}" for names, text in texts if names and not same_job]
