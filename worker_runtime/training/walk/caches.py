"""Finds the attributes of a dataset that describe its cache, such as the number of the shard that is open.

If the cache cannot be saved, they must not be restored either, because the dataset would then trust a cache that it
does not have. An attribute *follows* another of the same object if both have changed for the first time together, and
it has never changed without the other. A switch may seem to do so, if nothing was recorded between the two changes. A
resume then renews the cache without it, and counts as lacking the switch.
"""

import weakref
from collections import deque
from collections.abc import Collection, Iterator, Mapping
from pathlib import PurePath
from typing import Any

from ....checkpoint_io.state.objects.graph import Graph
from ....checkpoint_io.state.objects.nodes import MISSING, SIZED_FORMS, Form, Node, Part, Slot, is_a, is_leaf, mark_of
from .contents import sample_items
from .tracker import Difference


class Followers:
    """Observes which attributes of the data change together."""

    def __init__(self, graph: Graph) -> None:
        self._graph = graph
        self._marks: dict[Slot, Any] = {}
        """For each changed attribute, a value that differs if it changes again."""
        self._leaders: dict[Slot, set[Any]] = {}
        """For each attribute that this process has changed, the names of those that it follows."""

    def begin(self, differences: Mapping[Node, Difference]) -> None:
        """Take the restored values for those from which the changes are counted."""
        self._marks = {slot: _mark(value) for slot, value in self._attributes(differences)}

    def observe(self, differences: Mapping[Node, Difference]) -> None:
        earlier = self._marks
        self.begin(differences)
        changed: dict[Node, set[Any]] = {}
        for node, name in earlier.keys() | self._marks.keys():
            if earlier.get((node, name), MISSING) != self._marks.get((node, name), MISSING):
                changed.setdefault(node, set()).add(name)
        for node, names in changed.items():
            first = {name for name in names if (node, name) not in self._leaders}
            for name in names:
                self._leaders[node, name] = self._leaders.get((node, name), first - {name}) & names

    def of(self, unsaved: Collection[Slot]) -> dict[Slot, tuple[Any, ...]]:
        """Return the other attributes that follow any of these, each with the names of the ones that it follows."""
        found: dict[Slot, tuple[Any, ...]] = {}
        for (node, name), leaders in self._leaders.items():
            lost = tuple(leader for leader in leaders if (node, leader) in unsaved)
            if lost and (node, name) not in unsaved and _may_describe_cache(node.built.get(name)):
                found[node, name] = lost
        return found

    def slot_of(self, node: Node, key: Any) -> Slot:
        """Return the attribute that a change belongs to. That of a container is the one that holds it."""
        if node.form is Form.ATTRIBUTES or node.parent not in self._graph.nodes:
            return node, key
        return self._graph.nodes[node.parent], node.keys[-1]

    def _attributes(self, differences: Mapping[Node, Difference]) -> Iterator[tuple[Slot, Any]]:
        for node, difference in differences.items():
            if node.place.part is not Part.DATA:
                continue
            if node.form is not Form.ATTRIBUTES:
                yield self.slot_of(node, MISSING), node.value
            elif difference.entries is not None:
                yield from (((node, name), difference.entries.get(name)) for name in difference.keys)


def _may_describe_cache(built: Any) -> bool:
    """A factor or a flag that starts as True is a switch, and so is a container that starts with any items."""
    if type(built) is Node:
        return built.form in SIZED_FORMS and not built.built
    return built is None or built is False or type(built) in (int, str) or is_a(built, PurePath)


def _mark(value: Any) -> Any:
    """Keep no object alive. A weak reference distinguishes two objects that have had the same `id`."""
    if is_leaf(value):
        return value
    if is_a(value, list | dict | set | deque):
        return [id(value), *map(mark_of, sample_items(value))]
    if type(value).__weakrefoffset__:
        return _Identity(value)
    return id(value)


class _Identity:
    """Unlike `weakref.ref`, this does not compare the objects with `==`."""

    def __init__(self, value: object) -> None:
        self._reference = weakref.ref(value)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Identity) and self._reference() is other._reference()

    def __hash__(self) -> int:
        return 0
