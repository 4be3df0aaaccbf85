"""Undoes training's changes to the objects that outlive a round, such as a dataset that is built outside of it.

The next round may resume from a step before a change, and must take the object's first state for the built one. Only
weak references to the objects are kept between the rounds, so that everything else is freed.

A model keeps the layers and parameters that it has gained, because the new set-up builds its optimizer from them. Data
keeps the objects that its dicts have gained, because that is how a cache is meant to survive. Hooks stay too, and so
does the rest of a lazy set-up that has added a hook or opened a file.
"""

import weakref
from collections import deque
from collections.abc import Collection, Iterator
from typing import Any, NamedTuple

from ....checkpoint_io.state.objects.graph import Graph
from ....checkpoint_io.state.objects.nodes import (
    MISSING,
    Form,
    Keeper,
    Node,
    Part,
    Slot,
    is_a,
    is_leaf,
    is_same,
    items_in,
    mark_of,
)
from ....checkpoint_io.state.objects.slots import put, refill, slots_of
from ....checkpoint_io.state.subclasses import is_autograd_leaf
from .contents import are_same
from .tracker import Difference, Tracker

_WHOLE: Any = object()
_FLAG: Any = object()


class Undo(NamedTuple):
    """How to undo one change.

    anchor, keys: lead to the changed object.
    key: the changed slot, or a mark for all items or for `requires_grad`.
    built: the first value.
    left: the leaf that training has left in the slot, or the `id` of the object, or a list of these for all items.
        The next set-up may assign another value, which then stays.
    """

    anchor: "weakref.ref[Any]"
    keys: tuple[Any, ...]
    key: Any
    built: Any
    left: Any = None


def undos_of(tracker: Tracker, lazy: Collection[Slot]) -> list[Undo]:
    """Return what undoes the present changes. This reads no tensor, so it works on a broken device.

    lazy: the slots that a lazy set-up has filled.
    """
    found: list[Undo] = []
    for node, difference in tracker.scan().items():
        start = _start(tracker.graph, node)
        if start is not None and node.place.keeper is Keeper.STATE_DICT and not node.is_structure:
            found += (Undo(*start, *change) for change in _changes(node, difference) if (node, change[0]) not in lazy)
    for node in tracker.changed_tensors(is_thorough=False):
        start = _start(tracker.graph, node)
        if start is not None and is_autograd_leaf(node.value):
            found.append(Undo(*start, _FLAG, tracker.tensors[node].requires_grad))
    return found


def _start(graph: Graph, node: Node) -> "tuple[weakref.ref[Any], tuple[Any, ...]] | None":
    for outer in graph.ancestors(node):
        if outer.form is Form.ATTRIBUTES and type(outer.value).__weakrefoffset__:
            keys = node.keys[len(outer.keys) :]
            if all(map(is_leaf, keys)):
                return weakref.ref(outer.value), keys
    return None


def _changes(node: Node, difference: Difference) -> Iterator[tuple[Any, Any, Any]]:
    if node.form in (Form.SEQUENCE, Form.SET):
        items = list(node.built)
        if node.form is Form.SEQUENCE:
            items = [_kept(node, built) for built in node.built.values()]
        if not any(item is _WHOLE for item in items):
            yield _WHOLE, items, _marks(node.value)
        return
    if node.form is Form.HOOKS or difference.entries is None or node.only is not None:
        return
    for key in filter(is_leaf, difference.keys):
        built = _kept(node, node.built.get(key, MISSING))
        value = difference.entries.get(key, MISSING)
        is_cache = node.form is Form.DICT and node.place.part is Part.DATA and built is MISSING and not is_leaf(value)
        if built is not _WHOLE and not is_cache:
            yield key, built, mark_of(value)


def _kept(node: Node, built: Any) -> Any:
    """Return a built value if it may be kept alive, which only a part of the data may. Otherwise return `_WHOLE`."""
    if type(built) is not Node:
        return built
    if node.place.part is Part.DATA and built.value is not MISSING:
        return built.value
    return _WHOLE


def _marks(container: Any) -> list[Any]:
    return list(map(mark_of, items_in(container)))


def undo(undos: list[Undo]) -> None:
    for anchor, keys, key, built, left in undos:
        owner = anchor()
        if owner is None:
            continue
        for inner in keys:
            owner = slots_of(owner).get(inner, MISSING)
        if owner is MISSING:
            continue
        if key is _FLAG:
            owner.requires_grad_(built)
        elif key is _WHOLE:
            if is_a(owner, list | set | deque) and are_same(_marks(owner), left):
                refill(owner, built)
        elif is_same(mark_of(slots_of(owner).get(key, MISSING)), left):
            put(owner, key, built)
