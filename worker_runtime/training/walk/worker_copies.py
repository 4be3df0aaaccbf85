"""Gives the workers of a resumed loader the dataset as the saved run's workers had it.

A worker process copies the dataset and the collator when it starts. It sees a later change only in the next epoch, and
a persistent one never does. A resume starts new workers from the restored dataset, so each of them first takes back the
changes that its predecessor had not seen.
"""

import copy
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

import numpy as np
from torch import Tensor

from ....checkpoint_io.state.kinds import Bookkeeping
from ....checkpoint_io.state.objects.nodes import MISSING, Form, Keeper, Node, Part, is_a
from ....checkpoint_io.state.objects.process import ADAPTER_FIELDS, Locality, is_trained
from ....checkpoint_io.state.objects.slots import put, refill
from ....protocol.optional.switches import STATE_SEARCH
from .contents import has_data
from .decoding import copy_into
from .tracker import Difference, Tracker

KEPT_BYTES = 16 << 20
"""The contents of arrays, tensors and bulk containers are kept up to this total size."""
_REFERENCE_BYTES = 8

Outdated = list[Any]
"""An object, its contents or its changed attributes as the workers have them, and the attributes that they lack."""


class WorkerCopy(Bookkeeping):
    """What the workers of one loader have copied.

    Attributes:
        inherited: The differences with which they start, because they continue the work of others.
        is_in_use: They have batches left that a resume would load in their place.
    """

    def __init__(self) -> None:
        self.inherited: list[Outdated] = []
        self.is_in_use = False
        self._tracker = Tracker(Locality())
        self._objects: list[Any] = []
        """Keeps the tracker from releasing an object that the trainer replaces."""
        self._kept: dict[Node, Any] = {}

    @STATE_SEARCH.local()
    def take(self, parts: Mapping[str, Any]) -> None:
        """Note that workers start now, and copy these objects."""
        tracker = Tracker(Locality(ADAPTER_FIELDS), is_watched=_is_private, is_foreign=is_trained)
        tracker.watch(parts, Keeper.STATE_DICT, Part.DATA)
        self._objects = [node.value for node in tracker.graph.nodes.values()]
        self._kept = dict(_kept_contents(tracker.contents))
        self._tracker = tracker

    def outdated_slots(self, may_differ: Callable[[object], bool]) -> Iterator[Outdated]:
        """Yield the attributes and short containers that have changed since the workers started."""
        nodes = [node for node in self._tracker.graph.nodes.values() if may_differ(node.value)]
        for node, difference in self._tracker.scan(nodes).items():
            if node.form is not Form.HOOKS:
                yield _as_built(node, difference)

    def outdated_contents(self, may_differ: Callable[[object], bool], *, is_thorough: bool) -> Iterator[Outdated]:
        """Yield the objects whose contents have changed since then. Contents that were not kept are None."""
        for node, contents in self._tracker.contents.items():
            if not may_differ(node.value) or not _is_private(node):
                continue
            contents.look(is_thorough=is_thorough or node in self._kept)
            if contents.has_changed:
                yield [node.value, self._kept.get(node), []]


def worker_copy_of(loader: Any) -> WorkerCopy:
    """loader: a `HasWorkers`."""
    return loader._worker_copy()


def take_back(differences: Iterable[Outdated]) -> None:
    """Call this in a worker that has just started."""
    for owner, contents, lacking in differences:
        if is_a(owner, Tensor):
            copy_into(owner, contents)
        elif is_a(owner, np.ndarray):
            owner[...] = contents
        elif is_a(owner, dict | list | deque | set):
            refill(owner, contents)
        else:
            for name, value in (dict.fromkeys(lacking, MISSING) | contents).items():
                put(owner, name, value)


def _as_built(node: Node, difference: Difference) -> Outdated:
    built = {key: _value_of(item) for key, item in node.built.items()}
    if node.form is Form.SET:
        return [node.value, list(built), []]
    if node.form is Form.SEQUENCE:
        return [node.value, list(built.values()), []]
    if node.form is Form.DICT:
        return [node.value, built, []]
    changed = {name: built[name] for name in difference.keys if name in built}
    return [node.value, changed, [name for name in difference.keys if name not in built]]


def _value_of(built: Any) -> Any:
    if type(built) is Node:
        return built.value
    return built


def _is_private(node: Node) -> bool:
    """Return whether each worker has its own contents of a node. The loader restores their generators itself."""
    if node.form is Form.BULK:
        return not is_a(node.value, tuple)
    memory = node.value
    while is_a(memory, np.ndarray) and memory.base is not None:
        memory = memory.base
    if type(memory) is Tensor:  # torch moves the tensors of a spawned worker into shared memory
        return memory.is_cpu and has_data(memory) and not memory.is_shared()
    return node.form is Form.ARRAY and is_a(memory, np.ndarray | bytes)


def _kept_contents(nodes: Iterable[Node]) -> Iterator[tuple[Node, Any]]:
    left = KEPT_BYTES
    for node in sorted(nodes, key=_size):
        left -= _size(node)
        if left < 0:
            return
        if node.form is Form.TENSOR:
            yield node, node.value.detach().clone()
        elif type(node.value) in (np.ndarray, list, dict, set):
            yield node, copy.copy(node.value)


def _size(node: Node) -> int:
    if node.form is Form.BULK:
        return len(node.value) * _REFERENCE_BYTES
    return node.value.nbytes
