"""Estimates whether a resumed script has itself made a change that the checkpoint could not hold.

The estimate goes by names and lengths, so it may spare a resume its refusal, but only the repeated step verifies one.
"""

import enum
from typing import Any

from ....checkpoint_io.state.objects.nodes import (
    MISSING,
    SIZED_FORMS,
    Form,
    Node,
    Part,
    description,
    is_a,
    is_leaf,
    is_same,
)
from .record import Aspect, Severity, UnsavedChange, is_tagged
from .tracker import Tracker, describe_hooks, hooks_of

_EMPTY = tuple(map(description, (None, MISSING, False)))
_CONTAINERS = (Form.ATTRIBUTES, *SIZED_FORMS, Form.BULK)


class Presence(enum.Enum):
    """How much of a lost change the objects have."""

    MISSING = enum.auto()
    BEGUN = enum.auto()
    """The container is changing again, as a cache does, but is not known to have the same contents."""
    PRESENT = enum.auto()


def presence_of(tracker: Tracker, unsaved: UnsavedChange) -> Presence:
    if unsaved.aspect in (Aspect.VARIABLE, Aspect.WORKERS, Aspect.POSITION):
        return Presence.MISSING
    node = tracker.graph.nodes.get(unsaved.path)
    if node is None or _is_repeated(tracker, node, unsaved):  # without a node, this set-up has no use for the change
        return Presence.PRESENT
    if unsaved.severity == Severity.STRUCTURE:
        return Presence.MISSING
    if unsaved.leaders and not any(_is_renewed(tracker, node, name) for name in unsaved.leaders):
        return Presence.BEGUN
    may_be_cache = is_a(node.value, dict | set) or unsaved.was == unsaved.now
    if unsaved.aspect == Aspect.CONTENTS and may_be_cache and _has_changed(tracker, node):
        return Presence.BEGUN
    if node.place.part is Part.DATA and _is_filled_elsewhere(tracker, node, unsaved):
        return Presence.BEGUN
    return Presence.MISSING


def _is_filled_elsewhere(tracker: Tracker, node: Node, unsaved: UnsavedChange) -> bool:
    """Return whether another object of the same class has filled the same empty attribute since the restore.

    The shards of a dataset each open their file or fill their cache on first use, and one step reads few of them.
    """
    owner = node
    name = unsaved.key
    if unsaved.aspect == Aspect.CONTENTS and node.form is Form.DICT and not node.built:
        owner = tracker.graph.nodes.get(node.parent, node)
        name = node.keys[-1]
    elif unsaved.aspect != Aspect.SLOT or unsaved.was not in _EMPTY:
        return False
    if owner.form is not Form.ATTRIBUTES:
        return False
    others = (other for other in tracker.graph.nodes.values() if type(other.value) is type(owner.value))
    return any(_is_renewed(tracker, other, name) for other in others if (other, name) not in tracker.restored)


def _is_renewed(tracker: Tracker, owner: Node, name: Any) -> bool:
    """Return whether an attribute, or the container in it, differs from the set-up."""
    built = owner.built.get(name, MISSING)
    if type(built) is Node and _has_changed(tracker, built):
        return True
    return not is_same(built, tracker.graph.entries(owner).get(name, MISSING))


def _is_repeated(tracker: Tracker, node: Node, unsaved: UnsavedChange) -> bool:
    graph = tracker.graph
    if unsaved.aspect == Aspect.HOOKS:
        return node.form in (Form.HOOKS, Form.TENSOR) and describe_hooks(hooks_of(graph, node)) == unsaved.now
    if unsaved.aspect in (Aspect.CLASS, Aspect.CONTENTS):
        return unsaved.was != unsaved.now == description(node.value)
    if unsaved.aspect != Aspect.SLOT or is_tagged(unsaved.key):
        return False
    value = graph.entries(node).get(unsaved.key, MISSING)
    has_changed = not is_same(node.built.get(unsaved.key, MISSING), value)
    if unsaved.was in _EMPTY and unsaved.severity < Severity.STRUCTURE:
        is_built_leaf = is_leaf(value) and not has_changed and description(value) != unsaved.now
        return description(value) not in _EMPTY and not is_built_leaf
    return description(value) == unsaved.now and (has_changed or unsaved.was != unsaved.now)


def _has_changed(tracker: Tracker, node: Node) -> bool:
    if node.value is MISSING:  # it has been replaced
        return True
    if node.form not in _CONTAINERS:
        return False
    if node in tracker.contents:
        tracker.contents[node].look(is_thorough=True)
        return tracker.contents[node].has_changed
    return tracker.difference(node) is not None
