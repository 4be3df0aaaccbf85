"""Keeps a restore from silently overriding the options of a new launch.

A namespace, dataclass or dict may hold progress, such as the best loss, beside options, such as the number of steps. A
checkpoint therefore records a digest of each value from before training. A value that was still the same when it was
saved is an *option*: if a later job starts with another one, that stays. Names play no part. The exceptions are:

- An integer that the set-up has read from the clock is a seed, and is restored.
- A list beside attributes that training has changed is restored, as a shuffled order belongs to its cursor.
- Within one job, the script and its options are the same, so another value was drawn at random, and the saved one is
  restored. Command-line options stay, and so do numbers that may derive from a new world size.
- A value that describes this process, such as its device or its rank, always stays.
- An object that has outlived a round shows that round's progress instead of initial values, so it has no new options.
"""

import copy
import os
import re
import socket
import weakref
from argparse import Namespace
from collections.abc import Callable, Iterator, Mapping
from enum import Enum
from pathlib import PurePath
from typing import Any, NamedTuple

import torch
import xxhash

from .attribute_objects import needs_adapter
from .clocks import is_clock_seed
from .kinds import SCALARS, OptionalState, entries_of
from .objects.graph import Graph
from .objects.nodes import MISSING, Form, Node, is_a
from .objects.slots import put, slots_of

INITIAL = "__initial_v1__"
"""The top-level entry of a checkpoint that holds the digests."""
RULES = 2
"""The version of the rules above, which a checkpoint stores. Version 1 decided by the names of the attributes."""
APPLY = "to apply a new value, assign it after the restore: in the loop's body, or in a Trainer's callback"

_PROCESS_WORDS_OF_VERSION_1 = frozenset(
    {"addr", "device", "devices", "gpu", "gpus", "host", "node", "pid", "port", "rank", "tmp", "url"}
)
_DEVICE = re.compile(r"cpu|cuda(:\d+)?")
_DEPTH = 6
_WIDTH = 1000
"""Deeper and longer containers are data."""
_SHOWN = 8


class Attribute(NamedTuple):
    """An attribute of an object or an entry of a dict, with a copy of its value from before the restore."""

    owner: Any
    key: Any
    value: Any
    is_new: bool = True

    def present(self) -> Any:
        return slots_of(self.owner).get(self.key, MISSING)


def _shallow_nodes(state: Any) -> Iterator[Node]:
    """Leave out the models, which this walk would only sort. That is slow, and a save may ask in every step."""
    entries = {name: entry for name, entry in entries_of(state).items() if not is_a(entry, torch.nn.Module)}
    return iter(Graph(is_shallow=True).add(entries))


def possible_options(state: Any) -> Iterator[tuple[str, Attribute]]:
    """Yield the attributes of a state's attribute objects that could be options, by name."""
    for node in _shallow_nodes(state):
        if node.form is not Form.ATTRIBUTES:
            continue
        name = ".".join(str(key) for key in node.keys if isinstance(key, str | int))
        for key, value in slots_of(node.value).items():
            if _is_simple(value, _DEPTH):
                yield f"{name}.{key}", Attribute(node.value, key, copy.deepcopy(value))


def dict_options(entries: Mapping[str, Any]) -> Iterator[tuple[str, Attribute]]:
    """Yield the entries that could be options of the dicts among `entries`, and of the dicts inside those."""
    paths = {""}
    found: list[tuple[str, Attribute]] = []
    for node in _shallow_nodes(entries):
        if node.parent in paths and is_a(node.value, dict) and len(slots_of(node.value)) <= _WIDTH:
            paths.add(node.path)
            simple = [(key, value) for key, value in slots_of(node.value).items() if _is_simple(value, _DEPTH)]
            found[:0] = [(f"{node.path}[{key!r}]", Attribute(node.value, key, copy.deepcopy(v))) for key, v in simple]
    return iter(found)  # the inner ones first, so that a dict that is put back as a whole has its new values


def _is_simple(value: Any, depth: int) -> bool:
    """Whether the value's `repr` identifies it in every process."""
    if value.__class__ in (list, tuple, dict) and depth and len(value) <= _WIDTH:
        return all(_is_simple(item, depth - 1) for pair in entries_of(value).items() for item in pair)
    return type(value) in SCALARS or isinstance(value, float | Enum | PurePath | torch.dtype | torch.device)


def _digest(attribute: Attribute, value: Any) -> int | None:
    """All dicts inside a dict have the same digest, because their entries are compared one by one."""
    if value is MISSING:
        return None
    if is_a(value, dict) and is_a(attribute.owner, dict):
        return 1
    if not _is_simple(value, _DEPTH):
        return 0
    return xxhash.xxh3_64_intdigest(repr(value).encode())


class KnownObjects:
    """Recognizes the attribute objects that this process has restored before, without keeping models alive."""

    def __init__(self) -> None:
        self._owners: dict[str, Callable[[], object]] = {}

    def options_of(self, state: object) -> dict[str, Attribute]:
        found = dict(possible_options(state))
        owners = {id(attribute.owner): attribute.owner for attribute in found.values()}
        references = {key: _reference(owner) for key, owner in owners.items()}
        for name, attribute in found.items():
            is_known = name in self._owners and self._owners[name]() is attribute.owner
            found[name] = attribute._replace(is_new=not is_known)
            self._owners[name] = references[id(attribute.owner)]
        return found


def _reference(owner: object) -> Callable[[], object]:
    try:
        return weakref.ref(owner)
    except TypeError:
        if needs_adapter(owner):
            return lambda: None
        return lambda: owner


class InitialValues(OptionalState):
    """The digests of one training, as an entry of a state."""

    def __init__(self) -> None:
        self.digests: dict[str, Any] = {}
        self.is_loaded = False
        self._rules = RULES

    def state_dict(self) -> dict[str, Any]:
        return {"digests": (self.digests, RULES)}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        digests, *rules = state["digests"]
        self.digests = digests | self.digests
        self.is_loaded = True
        self._rules = min(rules, default=1)

    def entry_for(self, state: object, *, is_new_training: bool) -> dict[str, Any]:
        """Return what to save beside `state`. Without that entry, a restore replaces pickled objects.

        A trainer may call `restore` only if it resumes. Its objects then have no initial values, and count as progress.
        """
        is_needed = bool(self.digests)
        if is_new_training and not is_needed:
            is_needed = {isinstance(option.owner, Namespace) for _, option in possible_options(state)} == {False}
        if is_needed:
            return {INITIAL: self.state_dict()}
        return {}

    def keep_options(self, attributes: Mapping[str, Attribute], *, same_job: bool, resized: bool = False) -> list[str]:
        """Give the options their values from before the restore, record new attributes, and return log lines."""
        kept: list[str] = []
        overridden: list[str] = []
        saved = {name: _digest(attribute, attribute.present()) for name, attribute in attributes.items()}
        changed = {id(attributes[name].owner) for name, now in saved.items() if self.digests.get(name, now) != now}
        for name, attribute in attributes.items():
            own = _digest(attribute, attribute.value)
            initial = self.digests.get(name)
            self.digests.setdefault(name, own)
            if own in (saved[name], initial):
                continue
            restored = attribute.present()
            has_progress = id(attribute.owner) in changed
            stays = self._stays(attribute, restored, same_job=same_job, resized=resized, has_progress=has_progress)
            if saved[name] == initial and stays:
                put(attribute.owner, attribute.key, attribute.value)
                self.digests[name] = own
                kept.append(f"{name} keeps this job's value {attribute.value!r:.80} instead of {shown(restored)}")
            else:
                overridden.append(override(name, attribute.value, restored))
        if same_job and not resized:
            return []
        return [*listed(kept, "training had not changed what is kept"), *listed(overridden, APPLY)]

    def _stays(self, option: Attribute, restored: Any, *, same_job: bool, resized: bool, has_progress: bool) -> bool:
        """Return whether this job's value replaces a saved one that training had not changed."""
        owner, key, value, is_new = option
        if restored is MISSING:
            return True
        if self._rules == 1 and not isinstance(owner, dict):
            if not _PROCESS_WORDS_OF_VERSION_1.isdisjoint(key.lower().split("_")):
                return True
            if "seed" in key and (same_job or has_progress):
                return False
        if self._rules > 1 and describes_process(value, restored):
            return True
        if not is_new or (self._rules > 1 and is_clock_seed(value)):
            return False
        if isinstance(owner, Namespace):
            return True
        if same_job:
            return resized and type(value) in (int, float) and not isinstance(owner, dict)
        return isinstance(owner, dict) or not (type(value) is list and has_progress)


def process_numbers() -> tuple[str | None, ...]:
    """Return the integers that may differ in the next process, as texts. Checkpoints store them in this order."""
    device = None
    if torch.cuda.is_initialized():
        device = str(torch.cuda.current_device())
    return device, str(os.getpid()), *map(os.environ.get, ("MASTER_PORT", "RANK", "LOCAL_RANK", "GROUP_RANK"))


def describes_process(value: Any, restored: Any) -> bool:
    """Return whether `value` is a fact about this process, or a path that exists here while the saved one does not."""
    if value.__class__ in (list, tuple):
        return bool(value) and all(describes_process(item, None) for item in value)
    port = os.environ.get("MASTER_PORT", "")
    if type(value) is int:
        return str(value) in process_numbers()
    if not isinstance(value, str | PurePath):
        return isinstance(value, torch.device)
    text = str(value)
    words = set(re.split(r"[/:@_]", text))
    if _DEVICE.fullmatch(text) or words & {socket.gethostname(), os.environ.get("MASTER_ADDR"), port} - {""}:
        return True
    return isinstance(restored, str | PurePath) and os.path.exists(text) and not os.path.exists(restored)


def shown(value: Any) -> str:
    if value is MISSING:
        return "nothing"
    return f"{value!r:.80}"


def override(name: str, own: Any, restored: Any) -> str:
    return f"{name} is restored to {shown(restored)}, although this job starts with {shown(own)}"


def listed(phrases: list[str], ending: str) -> list[str]:
    """Return one log line with the first few phrases, or none if there is no phrase."""
    if not phrases:
        return []
    if len(phrases) > _SHOWN:
        phrases = [*phrases[:_SHOWN], f"likewise for {len(phrases) - _SHOWN} more"]
    return ["; ".join([*phrases, ending])]
