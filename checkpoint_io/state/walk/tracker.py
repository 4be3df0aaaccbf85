"""Finds the attributes and entries that differ from a graph as it was built. Fast enough for every step.

Most containers never change. Their keys and values are kept in one flat table, which is compared by identity without a
Python loop. Only the containers that have differed before are compared entry by entry.
"""

import sys
from collections import OrderedDict
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from contextlib import contextmanager
from itertools import chain, compress
from operator import attrgetter, is_, itemgetter, ne
from typing import Any, NamedTuple

from torch import nn
from torch.nn.parameter import is_lazy

from ..clocks import is_clock_seed
from .contents import Contents, look_at_all, watch_all
from .graph import Graph
from .nodes import (
    MISSING,
    Form,
    HasWorkers,
    Keeper,
    Node,
    Part,
    class_of,
    description,
    has_slots,
    is_a,
    is_bulk,
    is_leaf,
    is_same,
    own_dict,
)
from .process import Locality

OPTIONAL_INTERNALS = ("_backward_hooks",)

_SCANNED = (Form.ATTRIBUTES, Form.DICT, Form.SEQUENCE, Form.SET, Form.HOOKS)
_SETTLED = 64
"""The table is built again once this many containers are back to what they were, as after an evaluation."""
_VALUE = attrgetter("value")
_TENSOR_FACTS = attrgetter("value.requires_grad", "value.shape", "value.dtype")
_REQUIRES_GRAD = attrgetter("value.requires_grad")
_TENSOR_HOOKS = attrgetter("value._backward_hooks")
_DICT_VALUES: Any = vars(dict)["values"]
_DICT_KEYS: Any = vars(dict)["keys"]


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


class _Table:
    """The values of unchanged objects and containers, side by side."""

    def __init__(self, nodes: list[Node]) -> None:
        is_spare = {node: _is_spare(node) for node in nodes}
        self._empty = [node.value for node in nodes if is_spare[node]]
        self._objects = [node for node in nodes if node.form is Form.ATTRIBUTES]
        self._attributes = [own_dict(node.value) for node in self._objects]
        self._dicts = [node for node in nodes if node.form in (Form.DICT, Form.HOOKS) and not is_spare[node]]
        self._others = [node for node in nodes if node.form in (Form.SEQUENCE, Form.SET) and not is_spare[node]]
        self._ordered = [node.value for node in self._dicts if _has_own_order(node)]
        self._lengths, items = self._read()
        self._items = list(items)

    def _read(self) -> tuple[list[int], Iterable[Any]]:
        """Return the length of each container, and all their values, followed by the keys of the dicts.

        The keys of an `OrderedDict` appear twice, because the methods of `dict` do not follow `move_to_end`.
        """
        dicts = list(map(_VALUE, self._dicts))
        others = list(map(_VALUE, self._others))
        lengths = [*map(len, self._attributes), *map(len, dicts), *map(len, others)]
        parts = chain(map(_DICT_VALUES, self._attributes), map(_DICT_VALUES, dicts), others, map(_DICT_KEYS, dicts))
        return lengths, chain.from_iterable(chain(parts, self._ordered))

    def is_intact(self) -> bool:
        if any(self._empty) or not all(map(is_, map(vars, map(_VALUE, self._objects)), self._attributes)):
            return False
        lengths, items = self._read()
        return lengths == self._lengths and all(map(is_, items, self._items))

    def upset(self) -> Iterator[Node]:
        """Yield the nodes that have other values than the table."""
        begin = 0
        for node, length in zip((*self._objects, *self._dicts, *self._others), self._lengths, strict=True):
            values: Any = node.value
            if node.form is Form.ATTRIBUTES:
                values = own_dict(values)
            if is_a(values, dict):
                values = _DICT_VALUES(values)
            if len(values) != length or not all(map(is_, values, self._items[begin : begin + length])):
                yield node
            begin += length


def _has_own_order(node: Node) -> bool:
    return class_of(node.value) is OrderedDict and node.form is Form.DICT and not node.is_structure


def _is_spare(node: Node) -> bool:
    """Return whether a node is one of the empty containers that every module has."""
    return (node.is_structure or node.form is Form.HOOKS) and not len(node.value)


class Tracker:
    """Compares the objects of a state with their graph.

    Attributes:
        contents: The watched contents of tensors, arrays, generators and bulk containers.
        pinned: The keys of each node that count as changed whatever their value, such as a seed from the clock.
        restored: The slots that a record has set.
        dropped: The paths of the objects to which the trainer has no reference any more.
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
        self._is_watched = is_watched or _has_unsaved_contents
        self.graph = Graph(locality, is_foreign=is_foreign)
        self.contents: dict[Node, Contents] = {}
        self.pinned: dict[Node, set[Any]] = {}
        self.pinned_flags = set[Node]()
        """The tensors whose `requires_grad` counts as changed whatever its value."""
        self.restored = set[tuple[Node, Any]]()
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
        self._table = _Table([])
        self._apart: dict[Node, None] = {}
        """The nodes that are compared entry by entry."""
        self._restless = set[Node]()
        """The nodes that never go into the table, such as those that get equal values again and again."""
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
        self._table = _Table([])
        self._release_detached({})
        self._note_all_built(graph.add(new, keeper, part))
        self.arrange()

    def _note_all_built(self, nodes: list[Node]) -> None:
        self.dropped.difference_update(node.path for node in nodes)
        for node in nodes:
            self._note_built(node)
        self.watch_contents(filter(self._is_watched, nodes))

    def watch_contents(self, nodes: Iterable[Node]) -> None:
        """Take the present contents of these nodes as built."""
        self.contents.update((contents.node, contents) for contents in watch_all(nodes))

    @contextmanager
    def accepting(self) -> Generator[None]:
        """Take what a block changes as built, unless it differed before. Each process must run that block."""
        earlier = self.scan()
        altered = set(self.changed_tensors(is_thorough=True))
        look_at_all(self.contents.values(), is_thorough=True)
        yield
        self._table = _Table([])
        added: list[Node] = []
        for node in list(self.graph.nodes.values()):
            if node.form in (Form.ATTRIBUTES, Form.DICT):
                added += self._accept(node, earlier.get(node))
        for node in self.tensors.keys() - altered:
            self.tensors[node] = TensorFacts(*_TENSOR_FACTS(node))
        self.watch_contents([node for node, contents in self.contents.items() if not contents.has_changed])
        self._note_all_built(added)
        self.arrange()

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
            if _TENSOR_HOOKS(node):
                self.tensor_hooks[node] = hooks_of(self.graph, node)
        elif node.form is Form.OPTIMIZER_STATE and not node.place.has_saved_weights:
            self.optimizer_states[node] = None
        elif node.form in _SCANNED:
            if is_a(value, nn.Module) and node.only is None:
                self.classes[node] = class_of(value)
            if not _fits_table(node):
                self._restless.add(node)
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
        for known in (self.contents, self.pinned, self.tensors, self.tensor_hooks, self.classes, self._apart):
            known.pop(node, None)
        self.optimizer_states.pop(node, None)
        self.altered.pop(node, None)
        self.loaders.pop(node, None)
        self.pinned_flags.discard(node)
        self._restless.discard(node)
        self._detached.discard(node)
        self.graph.forget(node)

    def arrange(self) -> None:
        """Build the table from the nodes that do not differ. Call this after `forget` or `pin`."""
        scanned = [node for node in self.graph.nodes.values() if node.form in _SCANNED]
        self._apart = {node: None for node in scanned if self._must_stay_apart(node)}
        self._table = _Table([node for node in scanned if node not in self._apart])

    def _must_stay_apart(self, node: Node) -> bool:
        if node in self._restless or node in self.pinned:
            return True
        is_empty = not node.built and node.form is not Form.ATTRIBUTES and not len(node.value)
        return not is_empty and self.difference(node) is not None

    # ---- comparing ------------------------------------------------------------------------------------------------

    def scan(self) -> dict[Node, Difference]:
        """Return the containers and objects that differ from their nodes."""
        if not self._table.is_intact():
            self._note_restless()
            self.arrange()
        found = self._differences()
        if self._release_detached(found):
            self.arrange()
            found = self._differences()
        elif len(self._apart) - len(found) - len(self._restless) > _SETTLED:
            self.arrange()
        return found

    def _note_restless(self) -> None:
        """Find the nodes that have upset the table without a difference, so that they do not do so in every step."""
        upset = (node for node in self._table.upset() if node.form is not Form.HOOKS)
        self._restless.update(node for node in upset if self.difference(node) is None)

    def _differences(self) -> dict[Node, Difference]:
        compared = ((node, self.difference(node)) for node in self._apart)
        return {node: difference for node, difference in compared if difference is not None}

    def difference(self, node: Node) -> Difference | None:
        is_container = node.form in (Form.DICT, Form.SEQUENCE, Form.SET)
        if is_container and not node.is_structure and is_bulk(node.value, node.place.part):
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
        """Return the tensors whose facts may have changed. Only a thorough look finds a first change of a shape."""
        if is_thorough:
            differs = map(ne, map(_TENSOR_FACTS, self.tensors), self.tensors.values())
        else:
            differs = map(ne, map(_REQUIRES_GRAD, self.tensors), map(itemgetter(0), self.tensors.values()))
        self.altered.update(dict.fromkeys(compress(self.tensors, differs)))
        return list(self.altered)

    def hooked_tensors(self) -> Iterator[Node]:
        """Yield the tensors that have hooks, or were built with any."""
        hooked = compress(self.tensors, map(_TENSOR_HOOKS, self.tensors))
        return iter(dict.fromkeys(chain(hooked, self.tensor_hooks)))

    def changed_classes(self) -> Iterator[Node]:
        return compress(self.classes, map(ne, map(type, map(_VALUE, self.classes)), self.classes.values()))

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
                self._table = _Table([])  # it refers to the children
                children = list(_nodes_among(node.built.values()))
                self.dropped.add(node.path)
                self.forget(node)
                self._detached.update(children)
                pending += children
                has_released = True
        return has_released


def _nodes_among(built: Iterable[Any]) -> Iterator[Node]:
    return (item for item in built if type(item) is Node and item.value is not MISSING)


def _fits_table(node: Node) -> bool:
    """The table must not keep a wrapper's resources alive, and cannot see slots or what a subclass adds."""
    if node.form is Form.ATTRIBUTES:
        is_filtered = node.only is not None or (bool(node.ignored) and not is_a(node.value, nn.Module))
        return not is_filtered and not has_slots(class_of(node.value))
    if node.form is Form.HOOKS:
        return True
    if is_a(node.value, OrderedDict):
        return node.is_structure or _has_own_order(node)
    return class_of(node.value).__module__ in ("builtins", "collections")


def _has_unsaved_contents(node: Node) -> bool:
    if node.place.keeper in (Keeper.CHECKPOINT, Keeper.ITERATION):
        return False
    if node.form is Form.TENSOR:
        return not node.place.has_saved_weights and not is_lazy(node.value)
    return not is_a(node.value, tuple)
