"""Applies the rules for streams to a hand-written reader in a state, if the world size has changed.

In another world, rank r gets the values of rank r modulo the old size. That is harmless for a statistic, such as a
running loss or a count of tokens, but a reader would skip or repeat data. Both differ between the ranks when they are
saved. The difference is in the set-up: a statistic starts alike on all ranks, whereas a reader is given its share. So
each checkpoint records the integers in the state as they were before the restore, and which of them have changed.

An integer that training has changed is a *position* if

1. it starts at different values on different ranks, or
2. it is in an object that is *divided*: one that holds both an integer that differs between the ranks and one that
   scales with the world size, or a sequence whose length shrinks as the world grows.

A dict or a namespace is never divided, because it has no code that could apply the rank. Nor is an object that holds a
model, an optimizer or a loader, which needs the rank for those. These objects, the parts of a loader, and random
generators do not count, because they adapt to another world themselves.

Rank 0 decides, by comparing its own record with those of the second and the last old rank. If it was the only rank, it
sends its start values to the new rank 1, which decides instead. So no old rank waits for another.
"""

import json
from argparse import Namespace
from collections.abc import Callable, Collection, Iterator, Mapping
from itertools import islice
from types import SimpleNamespace
from typing import Any, NamedTuple

import numpy as np
from torch import Tensor, nn, uint8
from torch.optim import Optimizer
from torch.utils.data import DataLoader

from ....checkpoint_io.random_state import digest_of
from ....checkpoint_io.random_streams import receive_text, send_text
from ....checkpoint_io.state.kinds import OptionalState
from ....checkpoint_io.state.objects.graph import Graph
from ....checkpoint_io.state.objects.nodes import Form, Node, is_a, is_leaf
from ....protocol.formats import require_format
from ...rank.process_hooks import current_round
from ...rank.round import Round
from ..checkpointer import context_of
from .loader import ResumableLoader
from .loader_parts import parts_of
from .resizing import read_entry, refuse_unless_allowed

FORMAT = 1
READERS = "readers"
"""The name of the entry, among those that `exact_state` adds."""

_LOADERS = (DataLoader, ResumableLoader)
_SELF_ADAPTING = (nn.Module, Optimizer, *_LOADERS)
_HOLDERS = 500
_INTEGERS = 2000
"""The most objects and integers that are examined, because each step looks at those integers."""
_SEQUENCE_ENTRIES = 16
"""A longer sequence is data."""
_SMALLEST_TIMESTAMP = 10**9

Path = tuple[str | int, ...]


class Record(NamedTuple):
    """One rank's integers and the lengths of its sequences after the set-up, and the integers that have changed."""

    integers: dict[str, int]
    lengths: dict[str, int]
    changed: Collection[str] = ()


# ---- the rule -----------------------------------------------------------------------------------------------------


class Resize(NamedTuple):
    """The evidence about a resume in another world.

    saved, fresh: the records of rank 0 in the checkpoint and in this round.
    others: those of other ranks.
    """

    saved_size: int
    size: int
    saved: Record
    fresh: Record
    others: list[Record]

    def find_position(self, objects: Mapping[str, Collection[str]]) -> str:
        """Return the name of a position, or an empty string. objects: the attributes of those that may be divided."""
        changed = sorted({name for record in (self.saved, *self.others) for name in record.changed})
        changed = [name for name in changed if name in self.fresh.integers and not self._is_incidental(name)]
        for name in changed:
            if self._depends_on_rank(name):
                return name
        for owner, attributes in objects.items():
            if self._is_divided(attributes):
                for name in changed:
                    if name.startswith(f"{owner}."):
                        return name
        return ""

    def _is_incidental(self, name: str) -> bool:
        """Whether a recorded start value does not follow from the set-up, so that rank 0 now has another.

        It was read from a clock, or it is a top-level entry of a state that the trainer rebuilds for each save.
        """
        start = self.saved.integers.get(name, 0)
        is_top_level = "." not in name
        return start != self.fresh.integers.get(name) and (start >= _SMALLEST_TIMESTAMP or is_top_level)

    def _depends_on_rank(self, name: str) -> bool:
        start = self.saved.integers.get(name)
        if self.saved_size == 1:  # the other rank is one of this round, whose options may differ from the saved ones
            start = self.fresh.integers.get(name)
        if start is None or self._is_incidental(name):
            return False
        return any(other.integers.get(name, start) != start for other in self.others)

    def _is_divided(self, attributes: Collection[str]) -> bool:
        has_size = False
        for name in attributes:
            if self._is_share(self.saved.lengths.get(name), self.fresh.lengths.get(name)):
                return True
            old = self.saved.integers.get(name)
            new = self.fresh.integers.get(name)
            if self._is_multiple_of_size(old, new) or self._is_share(old, new):
                has_size = True
        return has_size and any(map(self._depends_on_rank, attributes))

    def _is_multiple_of_size(self, old: int | None, new: int | None) -> bool:
        if not old or not new:
            return False
        return old * self.size == new * self.saved_size

    def _is_share(self, old: int | None, new: int | None) -> bool:
        """Whether both numbers are the same total divided by the world size, rounded either way."""
        if not old or not new or old == new:
            return False
        return abs(old * self.saved_size - new * self.size) < self.saved_size + self.size


# ---- the entry of a state -----------------------------------------------------------------------------------------


class _SavedRecord(OptionalState):
    """Receives the record that a rank has saved."""

    def __init__(self) -> None:
        self.saved = Record({}, {})

    def state_dict(self) -> dict[str, Any]:
        return {"position": None}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if state.get("position") is None:
            return
        version, start, changed = state["position"]
        require_format("the record of the readers", version, FORMAT)
        integers, lengths = json.loads(start)
        self.saved = Record(integers, lengths, changed)


class Readers(_SavedRecord):
    """The record of `entries`, as the entry `READERS` inside the top-level entry `parent` of their state."""

    def __init__(self, entries: Mapping[str, Any], parent: str, graph: Graph) -> None:
        """graph: the entries as the set-up has built them, even if the trainer rebuilds its state for each save."""
        super().__init__()
        self._entries = entries
        self._parent = parent
        self._paths: dict[str, Path] = {}
        self._fresh = Record({}, {})
        self._objects: dict[str, list[str]] = {}
        for name, entry in entries.items():
            self._note((name,), entry)
        for path, node in islice(_holders(entries, graph), _HOLDERS):
            for key, built in node.built.items():
                self._note((*path, key), built)
            if _may_be_divided(node):
                self._objects[_name_of(path)] = [_name_of((*path, key)) for key in node.built]
        self._start = json.dumps((self._fresh.integers, self._fresh.lengths))
        self._changed_variables: Callable[[], Collection[str]] = tuple

    def add_variables(self, integers: Mapping[str, int], changed: Callable[[], Collection[str]]) -> None:
        """Add the loop's own variables. changed: returns the names of those that training has changed."""
        self._fresh = self._fresh._replace(integers={**integers, **self._fresh.integers})
        self._start = json.dumps((self._fresh.integers, self._fresh.lengths))
        self._changed_variables = changed

    def _note(self, path: Path, value: Any) -> None:
        """Record an integer, or a sequence and its integers. value: an entry, or an item of `Node.built`."""
        if type(value) is Node:
            value = value.value
        if type(path[-1]) not in (str, int) or len(self._paths) >= _INTEGERS or _is_numpy_generator_state(value):
            return
        if (integer := _as_integer(value)) is not None:
            self._fresh.integers[_name_of(path)] = integer
            self._paths[_name_of(path)] = path
        elif _is_sequence(value):
            self._fresh.lengths[_name_of(path)] = len(value)
            has_no_node = value.__class__ is tuple and is_leaf(value)
            if len(value) <= _SEQUENCE_ENTRIES and (has_no_node or _is_integer_array(value)):
                for index, item in enumerate(value):
                    self._note((*path, index), item)

    def state_dict(self) -> dict[str, Any]:
        changed = tuple(name for name in self._paths if self._has_changed(name))
        changed += tuple(name for name in self._changed_variables() if name in self._fresh.integers)
        return {"position": (FORMAT, self._start, changed)}

    def _has_changed(self, name: str) -> bool:
        key, *inner = self._paths[name]
        value = self._entries[str(key)]
        if isinstance(value, int | np.integer | tuple):
            return True  # the trainer replaces such an entry in its state, which this object does not see
        for key in inner:
            value = _member(value, key)
        return _as_integer(value) != self._fresh.integers[name]

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Raise WorldSizeMismatch if the state has a position, and `inexact_data` does not allow another world."""
        super().load_state_dict(state)
        round = current_round()
        if round is None or round.resume is None or not self.saved.changed:
            return
        saved_size = round.resume.world_size
        if saved_size == round.world_size:
            return
        resize = self._collect_evidence(round, saved_size)
        if resize is not None and (name := resize.find_position(self._objects)):
            problem = f"perdure cannot divide the rest of the data, because {name} is a position in one rank's share"
            refuse_unless_allowed(problem, "", f"Rank r continues at the position of rank r % {saved_size}", saved_size)

    def _collect_evidence(self, round: Round, saved_size: int) -> Resize | None:
        """Return the evidence on the rank that decides, and None on all others."""
        if saved_size > 1 and round.rank == 0:
            others = [self._read_record(rank) for rank in {1, saved_size - 1}]
            return Resize(saved_size, round.world_size, self.saved, self._fresh, others)
        scope = f"{READERS}/{digest_of(repr(self.saved).encode())}"  # a trainer may restore several states
        if saved_size == 1 and round.rank == 0:
            send_text(context_of(round), scope, self._start)
        if saved_size == 1 and round.rank == 1:
            first = Record(*json.loads(receive_text(context_of(round), scope, rank=0)))
            return Resize(saved_size, round.world_size, self.saved, first, [self._fresh])
        return None

    def _read_record(self, rank: int) -> Record:
        receiver = _SavedRecord()
        read_entry(self._parent, {READERS: receiver}, rank)
        return receiver.saved


# ---- the values of a state ----------------------------------------------------------------------------------------


def _holders(entries: Mapping[str, Any], graph: Graph) -> Iterator[tuple[Path, Node]]:
    """Yield the objects and containers that may hold a position, each with its path in `entries`."""
    names = {graph.node_of(entry): name for name, entry in entries.items()}
    loaders = [node.value for node in graph.nodes.values() if is_a(node.value, _LOADERS)]
    parts = set(map(id, parts_of(*loaders)))
    paths: dict[str, Path] = {}
    for node in graph.nodes.values():
        if node in names:
            path = (names[node],)
        elif node.parent in paths:
            path = (*paths[node.parent], node.keys[-1])
        else:
            continue
        if id(node.value) not in parts and _may_hold_position(node):
            paths[node.path] = path
            yield path, node


def _may_hold_position(node: Node) -> bool:
    value = node.value
    if node.form is Form.ATTRIBUTES:
        return not is_a(value, _SELF_ADAPTING) and not value.__class__.__module__.startswith("torch.")
    if _is_numpy_generator_state(value):
        return False
    return node.form is Form.DICT or (_is_sequence(value) and len(value) <= _SEQUENCE_ENTRIES)


def _may_be_divided(node: Node) -> bool:
    if node.form is not Form.ATTRIBUTES or node.value.__class__ in (Namespace, SimpleNamespace):
        return False
    return not any(type(built) is Node and is_a(built.value, _SELF_ADAPTING) for built in node.built.values())


def _name_of(path: Path) -> str:
    return ".".join(map(str, path))


def _member(value: Any, key: Any) -> Any:
    """Return an entry or an attribute, or None if training has removed it."""
    if issubclass(value.__class__, dict):
        return value.get(key)
    if isinstance(key, str):
        return getattr(value, key, None)
    if _is_sequence(value) and key < len(value):
        return value[key]
    return None


def _is_numpy_generator_state(value: Any) -> bool:
    if value.__class__ is dict:
        return "bit_generator" in value
    return value.__class__ is tuple and len(value) > 0 and value[0].__class__ is str and value[0] == "MT19937"


def _is_sequence(value: Any) -> bool:
    if issubclass(value.__class__, np.ndarray) or value.__class__ is Tensor:
        return value.ndim > 0 and not getattr(value, "is_nested", False)
    return value.__class__ in (list, tuple, range)


def _is_integer_array(value: Any) -> bool:
    """Tensors of bytes are states of generators, and reading a GPU's tensor would make each step wait for it."""
    if value.__class__ is Tensor:
        return value.is_cpu and value.ndim < 2 and "int" in str(value.dtype) and value.dtype is not uint8
    return value.__class__ is np.ndarray and value.ndim < 2 and value.dtype.kind in "iu"


def _as_integer(value: Any) -> int | None:
    if value.__class__ is int or issubclass(value.__class__, np.integer):
        return int(value)
    if _is_integer_array(value) and value.ndim == 0:
        return int(value)
    return None
