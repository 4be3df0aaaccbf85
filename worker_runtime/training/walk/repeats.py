"""Follows the hooks that a framework runs again in a resume, such as `on_train_start`.

A pause would not repeat them, so the saved state wins over what they do. Whatever such a hook has changed once is
recorded from then on, even if training has put the first value back, because the next resume will change it again.

A hook's new value stays only where it describes the new process or launch:
- It is a reading of a clock. A time limit would otherwise count the time between two jobs.
- A *start hook*, which runs once per training, has assigned it, and training has not changed it since. Then a text, a
  path or a deadline stays, and so does any other number if the job has another world size or length.
"""

import datetime
import enum
import time
from collections.abc import Collection, Generator, Iterable, Mapping
from contextlib import contextmanager
from numbers import Number
from typing import Any, NamedTuple

from ....checkpoint_io.format.sidecar import SMALL_BYTES
from ....checkpoint_io.state.clocks import is_clock_seed
from ....checkpoint_io.state.dtensors import local_of
from ....checkpoint_io.state.objects.graph import Graph
from ....checkpoint_io.state.objects.nodes import MISSING, NOT_PERSISTENT, Form, Node, Slot, is_leaf, is_same
from ....checkpoint_io.state.objects.slots import refill
from ....protocol.optional.switches import STATE_SEARCH
from .contents import has_data, look_at_all, read_samples
from .decoding import copy_into
from .record import Action, Record
from .tracker import Difference, Tracker

_DEADLINE_S = 30 * 24 * 3600

Held = tuple[str, Any, bool]
"""A slot that has the value which a hook has assigned: its path, its key, and whether that was a start hook."""


class Timing(enum.Enum):
    """How a value relates to the clocks at the time of its hook."""

    UNRELATED = enum.auto()
    READING = enum.auto()
    DEADLINE = enum.auto()


class Assignment(NamedTuple):
    value: Any
    is_of_start: bool
    timing: Timing = Timing.UNRELATED


class RepeatedHooks:
    """What the hooks have done to the objects of one tracker.

    Attributes:
        assigned: The value that a hook has put into each slot, until the slot gets another.
        changed: The slots that they have changed, and with the key MISSING the nodes of those slots.
        hooked: The paths of the hooks of modules and optimizers that a start hook has changed.
    """

    def __init__(self, tracker: Tracker) -> None:
        self._tracker = tracker
        self.assigned: dict[Slot, Assignment] = {}
        self.changed = set[Slot]()
        self.hooked = set[str]()

    @contextmanager
    def running(self, *, is_start: bool) -> Generator[None]:
        """Wrap a call of the hooks, in any round."""
        tracker = self._tracker
        before: dict[Node, Difference] = {}
        flags: dict[Node, bool] = {}
        began: tuple[float, ...] = ()
        with tracker.guard:
            before = tracker.scan()
            flags = {node: node.value.requires_grad for node in tracker.changed_tensors(is_thorough=False)}
            began = _clocks()
        yield
        if not tracker.guard.has_failed:
            with tracker.guard:
                self._note_changes(before, flags, began, is_start=is_start)

    def _note_changes(
        self, before: dict[Node, Difference], flags: dict[Node, bool], began: tuple[float, ...], *, is_start: bool
    ) -> None:
        tracker = self._tracker
        spans = list(zip(began, _clocks(), strict=True))
        for node in (*before, *tracker.scan()):
            for key, value in self._changes_of(node, before.get(node)).items():
                tracker.pin(node, key)
                self.changed.update(((node, key), (node, MISSING)))
                if is_start and node.form is Form.HOOKS:
                    self.hooked.add(node.path)
                if node.form in (Form.ATTRIBUTES, Form.DICT) and not node.is_structure and key != "training":
                    self.assigned[node, key] = Assignment(value, is_start, _timing(value, spans))
        for node in tracker.changed_tensors(is_thorough=False):
            if node.value.requires_grad != flags.get(node, tracker.tensors[node].requires_grad):
                tracker.pin_requires_grad(node)
        look_at_all(tracker.contents.values(), is_thorough=False)

    def _changes_of(self, node: Node, before: Difference | None) -> dict[Any, Any]:
        if node.value is MISSING:
            return {}
        old = node.built
        if before is not None:
            if before.entries is None:  # too long to be compared
                self.changed.add((node, MISSING))
                return {}
            old = before.entries
        new = self._tracker.graph.entries(node)
        values = ((key, new.get(key, MISSING)) for key in (*old, *new) if is_leaf(key))
        return {key: value for key, value in values if not is_same(old.get(key, MISSING), value)}

    @STATE_SEARCH.local(default=())
    def held(self) -> list[Held]:
        """Return the slots that still have the value of a hook."""
        present = self._present(self.assigned)
        self.assigned = {slot: made for slot, made in self.assigned.items() if is_same(made.value, present[slot])}
        return [(node.path, key, made.is_of_start) for (node, key), made in self.assigned.items()]

    def _present(self, slots: Collection[Slot]) -> dict[Slot, Any]:
        nodes = {node for node, _ in slots if node.value is not MISSING}
        entries = {node: self._tracker.graph.entries(node) for node in nodes}
        return {(node, key): entries.get(node, {}).get(key, MISSING) for node, key in slots}

    def slots_of(self, saved: Iterable[Held]) -> dict[Slot, bool]:
        """Return whether a start hook has assigned it, for each slot of a saved result of `held` that exists."""
        nodes = self._tracker.graph.nodes
        return {(nodes[path], key): is_of_start for path, key, is_of_start in saved if path in nodes}

    def staying(self, held: Mapping[Slot, bool], *, is_same_launch: bool) -> set[Slot]:
        """Return the slots in which the new value stays. held: a result of `slots_of`."""
        found = set[Slot]()
        for slot, made in self.assigned.items():
            is_of_set_up = made.is_of_start and held.get(slot, False) and is_leaf(made.value)
            is_of_state = isinstance(made.value, Number | tuple) and made.timing is Timing.UNRELATED
            if made.timing is Timing.READING or (is_of_set_up and not (is_of_state and is_same_launch)):
                found.add(slot)
        return found

    def continue_with(self, held: Mapping[Slot, bool]) -> None:
        """Take the restored values of these slots for those of the hooks, as they were in the saving process."""
        self.assigned = {slot: Assignment(value, held[slot]) for slot, value in self._present(held).items()}


def _clocks() -> tuple[float, ...]:
    return time.time(), time.monotonic(), time.perf_counter()


def _timing(value: object, spans: list[tuple[float, float]]) -> Timing:
    if isinstance(value, datetime.datetime) or is_clock_seed(value):
        return Timing.READING
    if type(value) is not float or value.is_integer():
        return Timing.UNRELATED
    if any(began <= value <= ended for began, ended in spans):
        return Timing.READING
    if any(began <= value <= began + _DEADLINE_S for began, _ in spans):
        return Timing.DEADLINE
    return Timing.UNRELATED


def _is_in_state_dict(graph: Graph, tensor: Node) -> bool:
    registry = graph.nodes.get(tensor.parent)
    if registry is None or not registry.is_registry:
        return False
    return tensor.keys[-1] not in getattr(graph.nodes[registry.parent].value, NOT_PERSISTENT)


class LoadedWeights:
    """The layers and tensors that the state dicts have restored, before a hook that may change them once more."""

    def __init__(self, tracker: Tracker, record: Record, entries: Collection[str]) -> None:
        """entries: the names of the entries whose state dicts were loaded."""
        graph = tracker.graph
        nodes = (graph.nodes[change.path] for change in record.changes if change.path in graph.nodes)
        self._entries = {node: graph.entries(node) for node in nodes if node.is_structure}
        filled = {change.path for change in record.changes if change.action == Action.FILL}
        tensors = (node for node in tracker.tensors if node.keys[0] in entries and node.path not in filled)
        weights = [node for node in tensors if _is_in_state_dict(graph, node) and has_data(node.value)]
        small = (node for node in weights if local_of(node.value).nbytes <= SMALL_BYTES)
        self._copies = {node: node.value.detach().clone() for node in small}
        self._samples = dict(zip(weights, read_samples([node.value for node in weights]), strict=True))

    def put_back(self) -> list[Node]:
        """Undo the hook's changes. Return the changed tensors that were too large to be copied."""
        for node, entries in self._entries.items():
            if node.value is MISSING:  # the hook has replaced it
                continue
            if node.form is Form.SEQUENCE:
                refill(node.value, entries.values())
            else:
                refill(node.value, entries)
        weights = [node for node in self._samples if node.value is not MISSING]
        samples = read_samples([node.value for node in weights])
        changed = [node for node, sample in zip(weights, samples, strict=True) if sample != self._samples[node]]
        lost: list[Node] = []
        for node in changed:
            copy = self._copies.get(node)
            if copy is not None and (copy.shape, copy.dtype) == (node.value.shape, node.value.dtype):
                copy_into(node.value, copy)
            else:
                lost.append(node)
        return lost
