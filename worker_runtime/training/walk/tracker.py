"""Finds the attributes and entries that differ from a graph as it was built.

A *full scan* compares every node, which takes too long for each step of a large model. See `following.py`.
"""

import sys
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from contextlib import contextmanager
from itertools import accumulate
from operator import attrgetter, is_
from typing import Any, NamedTuple

from torch import nn
from torch.nn.parameter import is_lazy

from ....checkpoint_io.state.clocks import is_clock_seed
from ....checkpoint_io.state.garbage import collection_paused
from ....checkpoint_io.state.objects.graph import Graph
from ....checkpoint_io.state.objects.nodes import (
    CONTAINER_FORMS,
    MISSING,
    SIZED_FORMS,
    WIDTH,
    Form,
    HasWorkers,
    Keeper,
    Node,
    Part,
    Slot,
    class_of,
    description,
    has_slots,
    is_a,
    is_bulk,
    is_leaf,
    is_same,
    without_empty,
)
from ....checkpoint_io.state.objects.process import Locality
from .contents import Contents, look_at_all, watch_all
from .failures import SearchGuard

OPTIONAL_INTERNALS = ("_backward_hooks",)

_SCANNED = (Form.ATTRIBUTES, *CONTAINER_FORMS)
_PLAIN_DICTS = (dict, OrderedDict)
_OUTERMOST_SLOTS = 1000
"""The outermost nodes of each `Part` of a walk have at most this many slots, which a model of 50 modules reaches."""
_LARGE_MODEL_SLOTS = 250
"""The limit for a model that exceeds the first one. It is meant to leave out the stack of layers."""
_CONTENTS_SLOTS = 8
"""A quick look at a node's contents counts as this many slots."""
_TENSOR_FACTS = attrgetter("value.requires_grad", "value.shape", "value.dtype")


class Difference(NamedTuple):
    """How a container or an object differs from its node.

    entries: its present attributes or entries. None if it has grown too long to be compared.
    keys: those that were set, added or removed.
    is_reordered: it is a dict whose keys are not in their first order.
    """

    entries: dict[Any, Any] | None
    keys: list[Any]
    is_reordered: bool = False


class TensorFacts(NamedTuple):
    """What may change about a tensor apart from its contents."""

    requires_grad: bool
    shape: Any
    dtype: Any


def describe_hooks(hooks: Iterable[Any]) -> str:
    return ", ".join(map(description, hooks)) or "none"


def hooks_of(graph: Graph, node: Node) -> list[Any]:
    """Return the trainer's hooks in a node of that form, or on a tensor."""
    if node.form is Form.HOOKS:
        return list(graph.entries(node).values())
    return [hook for hook in dict(node.value._backward_hooks or {}).values() if not graph.locality.is_local(hook)]


class Tracker:
    """Compares the objects of a state with their graph.

    Attributes:
        guard: Encloses each use outside a restore. Once it has failed, the other attributes may be incomplete.
        contents: The watched contents of tensors, arrays, generators and bulk containers.
        pinned: The keys of each node that count as changed whatever their value, such as a seed from the clock.
        restored: The slots that a record has set.
        dropped: The paths of the objects to which the trainer has no reference any more.
        outermost: The paths of the nodes that are nearest to the entries.
        revision: Rises with each full scan, and whenever nodes are added, forgotten or first found `altered`.
    """

    def __init__(
        self,
        locality: Locality,
        *,
        is_watched: Callable[[Node], bool] | None = None,
        is_foreign: Callable[[object], bool] | None = None,
    ) -> None:
        """is_watched: selects the nodes for `contents`. By default, these are the ones that no state dict holds.
        is_foreign: see `Graph`.
        """
        self.guard = SearchGuard()
        self._is_watched = is_watched or _has_unsaved_contents
        self.graph = Graph(locality, is_foreign=is_foreign)
        self.contents: dict[Node, Contents] = {}
        self.pinned: dict[Node, set[Any]] = {}
        self.pinned_flags = set[Node]()
        """The tensors whose `requires_grad` counts as changed whatever its value."""
        self.restored = set[Slot]()
        self.dropped = set[str]()
        self.tensors: dict[Node, TensorFacts] = {}
        self.altered: dict[Node, None] = {}
        """The tensors whose facts have differed at any time."""
        self.tensor_hooks: dict[Node, list[Any]] = {}
        """The hooks of each tensor that was built with any."""
        self.optimizer_states: dict[Node, None] = {}
        """The `state` of each optimizer that is not known to be saved."""
        self.classes: dict[Node, type] = {}
        """The class of each module."""
        self.loaders: dict[Node, None] = {}
        self.outermost = set[str]()
        self.revision = 0
        self._unchanged: dict[Node, list[Any]] = {}
        """The keys and values with which each node was last found without a difference."""
        self._detached = set[Node]()
        """The nodes that have lost a place in the graph."""

    def watch(self, entries: Mapping[str, Any], keeper: Keeper = Keeper.CHECKPOINT, part: Part = Part.OTHER) -> None:
        """Take those entries as built that are new, or are other objects than before."""
        graph = self.graph
        objects = {name: value for name, value in entries.items() if not is_leaf(value)}
        new = {name: value for name, value in objects.items() if not is_same(graph.roots.get(name, MISSING), value)}
        if not new:
            return
        for name, root in graph.roots.items():
            if name in new and root.keys == (name,):  # what it contains may be in the new entry too, and stays built
                self._detached.update(_nodes_among(root.built.values()))
                self.forget(root)
        self._release_detached({})
        with collection_paused():
            self._note_all_built(graph.add(new, keeper, part))

    def _note_all_built(self, nodes: list[Node]) -> None:
        if self.dropped:
            self.dropped.difference_update(node.path for node in nodes)
        others = without_empty(nodes)
        for node in others:
            self._note_built(node)
        self.watch_contents(node for node in others if node.form not in _SCANNED and self._is_watched(node))
        self._note_outermost([node for node in nodes if len(node.built) <= WIDTH])

    def _note_outermost(self, nodes: list[Node]) -> None:
        """Take only whole levels, because a few of a model's many layers are not representative."""
        for part in Part:
            inside = [node for node in nodes if node.place.part is part]
            slots = defaultdict[int, int](int)
            for node in inside:
                slots[len(node.keys)] += 1 + len(node.built) + _CONTENTS_SLOTS * (node in self.contents)
            limit = _OUTERMOST_SLOTS
            if part is Part.MODEL and sum(slots.values()) > limit:
                limit = _LARGE_MODEL_SLOTS
            totals = accumulate(slots[depth] for depth in range(max(slots, default=0) + 1))
            levels = sum(total <= limit for total in totals)
            self.outermost.update(node.path for node in inside if len(node.keys) < levels)

    def watch_contents(self, nodes: Iterable[Node]) -> None:
        """Take the present contents of these nodes as built."""
        self.contents.update((contents.node, contents) for contents in watch_all(nodes))
        self.revision += 1

    @contextmanager
    def accepting(self) -> Generator[None]:
        """Take what a block changes as built, unless it differed before. Each process must run that block."""
        earlier: dict[Node, Difference] = {}
        altered: list[Node] = []
        with self.guard:
            earlier = self.scan()
            altered = self.changed_tensors(is_thorough=True)
            look_at_all(self.contents.values(), is_thorough=True)
        yield
        with self.guard:
            self._accept_all(earlier, altered)

    def _accept_all(self, earlier: dict[Node, Difference], altered: list[Node]) -> None:
        self._unchanged.clear()
        added: list[Node] = []
        for node in list(self.graph.nodes.values()):
            if node.form in (Form.ATTRIBUTES, Form.DICT):
                added += self._accept(node, earlier.get(node))
        for node in self.tensors.keys() - altered:
            self.tensors[node] = TensorFacts(*_TENSOR_FACTS(node))
        self.watch_contents([node for node, contents in self.contents.items() if not contents.has_changed])
        self._note_all_built(added)

    def _accept(self, node: Node, earlier: Difference | None) -> list[Node]:
        difference = self.difference(node)
        if difference is None or difference.entries is None:
            return []
        added: list[Node] = []
        for key in filter(is_leaf, difference.keys):
            if key not in difference.entries or (earlier is not None and key in earlier.keys):
                continue
            built = node.built.get(key)
            if type(built) is Node and built.form is Form.TENSOR and built.path == node.name_of(key):
                self.forget(built)  # its path stays the same, whatever the device
            self._detached.update(_nodes_among([built]))
            added += self.graph.add_inside(node, key, difference.entries[key])
        return added

    def _note_built(self, node: Node) -> None:
        value = node.value
        if is_a(value, HasWorkers):
            self.loaders[node] = None
        if node.form is Form.TENSOR and not is_lazy(value) and not value.is_nested:
            self.tensors[node] = TensorFacts(*_TENSOR_FACTS(node))
            if value._backward_hooks:
                self.tensor_hooks[node] = hooks_of(self.graph, node)
        elif node.form is Form.OPTIMIZER_STATE and not node.place.has_saved_weights:
            self.optimizer_states[node] = None
        elif node.built and node.form in _SCANNED:
            if is_a(value, nn.Module) and node.only is None:
                self.classes[node] = class_of(value)
            clocks = {key for key, built in node.built.items() if is_clock_seed(built)}
            if clocks and node.place.keeper is not Keeper.CHECKPOINT:
                self.pinned[node] = clocks

    def pin(self, node: Node, key: Any) -> None:
        self.pinned.setdefault(node, set()).add(key)

    def pin_requires_grad(self, node: Node) -> None:
        if node in self.tensors:
            self.altered[node] = None
            self.pinned_flags.add(node)

    def forget(self, node: Node) -> None:
        """Stop watching a node. If its object is still in use, it counts as one that training has created."""
        of_tensors = (self.tensors, self.tensor_hooks, self.altered)
        for known in (*of_tensors, self.contents, self.pinned, self.classes, self.optimizer_states, self.loaders):
            known.pop(node, None)
        self.pinned_flags.discard(node)
        self._detached.discard(node)
        self._unchanged.clear()
        self.graph.forget(node)
        self.revision += 1

    # ---- comparing ------------------------------------------------------------------------------------------------

    def scan(self, nodes: Iterable[Node] | None = None) -> dict[Node, Difference]:
        """Return the containers and objects that differ from their nodes. Without `nodes`, this is a full scan."""
        if nodes is None:
            nodes = self.graph.nodes.values()
            self.revision += 1
        found = self._differences(nodes)
        if self._release_detached(found):
            return self._differences(found)
        return found

    def _differences(self, nodes: Iterable[Node]) -> dict[Node, Difference]:
        found: dict[Node, Difference] = {}
        for node in without_empty(nodes, self.pinned):
            if node.value is MISSING or node.form not in _SCANNED:
                continue
            if node not in self.pinned and self._is_untouched(node):
                continue
            self._unchanged.pop(node, None)  # it would keep a replaced object alive
            difference = self.difference(node)
            if difference is not None:
                found[node] = difference
            elif _is_plain(node):
                self._unchanged[node] = _raw_items(node)
        return found

    def _is_untouched(self, node: Node) -> bool:
        """A shortcut of `difference`."""
        earlier = self._unchanged.get(node)
        if earlier is None:
            return False
        items = _raw_items(node)
        return len(items) == len(earlier) and all(map(is_, items, earlier))

    def difference(self, node: Node) -> Difference | None:
        if node.form in SIZED_FORMS and not node.is_structure and is_bulk(node.value, node.place.part):
            return Difference(None, [])
        entries = self.graph.entries(node)
        built = node.built
        keys = [key for key, value in entries.items() if not is_same(built.get(key, MISSING), value)]
        if keys or len(entries) != len(built):
            keys += [key for key in built if key not in entries]
        if node in self.pinned:
            listed = set(keys)
            keys += [key for key in self.pinned[node] if key not in listed]
        is_reordered = node.form is Form.DICT and all(map(is_leaf, entries)) and list(entries) != list(built)
        if not keys and not is_reordered:
            return None
        return Difference(entries, keys, is_reordered)

    def changed_tensors(self, *, is_thorough: bool) -> list[Node]:
        """Look at all tensors, and return `altered`. Only a thorough look finds a first new shape."""
        for node, built in self.tensors.items():
            differs = node.value.requires_grad != built.requires_grad or (is_thorough and _TENSOR_FACTS(node) != built)
            if differs and node not in self.altered:
                self.altered[node] = None
                self.revision += 1
        return list(self.altered)

    # ---- letting go -----------------------------------------------------------------------------------------------

    def _release_detached(self, differences: Mapping[Node, Difference]) -> bool:
        """Forget the objects that only the graph keeps alive, such as a replaced parameter. Return whether any were."""
        for node, difference in differences.items():
            self._detached.update(_nodes_among(node.built.get(key) for key in difference.keys))
        pending = list(self._detached)
        has_released = False
        while pending:
            node = pending.pop()
            if node.value is MISSING:
                self._detached.discard(node)
            elif sys.getrefcount(node.value) <= 2:  # the node, and the argument of the call
                children = list(_nodes_among(node.built.values()))
                self.dropped.add(node.path)
                self.forget(node)
                self._detached.update(children)
                pending += children
                has_released = True
        return has_released


def _nodes_among(built: Iterable[Any]) -> Iterator[Node]:
    return (item for item in built if type(item) is Node and item.value is not MISSING)


def _is_plain(node: Node) -> bool:
    """Return whether `_raw_items` has all slots of a node, and no resource of the process that it would keep alive."""
    if node.form is not Form.ATTRIBUTES:
        return type(node.value) in (*_PLAIN_DICTS, list)
    return (
        node.only is None and not has_slots(class_of(node.value)) and (not node.ignored or is_a(node.value, nn.Module))
    )


def _raw_items(node: Node) -> list[Any]:
    slots = node.value
    kind: Any = type(slots)  # pyright: ignore[reportUnknownVariableType]
    if kind is list:
        return slots.copy()
    if kind not in _PLAIN_DICTS:
        slots = slots.__dict__
    return [*slots, *slots.values()]


def _has_unsaved_contents(node: Node) -> bool:
    if node.place.keeper in (Keeper.CHECKPOINT, Keeper.ITERATION):
        return False
    if node.form is Form.TENSOR:
        return not node.place.has_saved_weights and not is_lazy(node.value)
    return not is_a(node.value, tuple)
