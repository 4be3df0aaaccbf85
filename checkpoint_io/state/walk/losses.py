"""Checks whether a resumed script has itself made a change that the checkpoint could not hold."""

import enum

from .nodes import MISSING, Form, Node, description, is_a, is_same
from .record import Aspect, Loss, Severity, is_tagged
from .tracker import Tracker, describe_hooks, hooks_of

_EMPTY = tuple(map(description, (None, MISSING, False)))
_CONTAINERS = (Form.ATTRIBUTES, Form.DICT, Form.SEQUENCE, Form.SET, Form.BULK)


class Presence(enum.Enum):
    """How much of a lost change the objects have."""

    MISSING = enum.auto()
    BEGUN = enum.auto()
    """The container is changing again, as a cache does, but is not known to have the same contents."""
    PRESENT = enum.auto()


def presence_of(tracker: Tracker, loss: Loss) -> Presence:
    if loss.aspect == Aspect.VARIABLE:
        return Presence.MISSING
    node = tracker.graph.nodes.get(loss.path)
    if node is None or _is_repeated(tracker, node, loss):  # without a node, this set-up has no use for the change
        return Presence.PRESENT
    may_be_cache = is_a(node.value, dict | set) or loss.was == loss.now
    if loss.aspect == Aspect.CONTENTS and may_be_cache and _has_changed(tracker, node):
        return Presence.BEGUN
    return Presence.MISSING


def _is_repeated(tracker: Tracker, node: Node, loss: Loss) -> bool:
    graph = tracker.graph
    if loss.aspect == Aspect.HOOKS:
        return node.form in (Form.HOOKS, Form.TENSOR) and describe_hooks(hooks_of(graph, node)) == loss.now
    if loss.aspect in (Aspect.CLASS, Aspect.CONTENTS):
        return loss.was != loss.now == description(node.value)
    if loss.aspect != Aspect.SLOT or is_tagged(loss.key):
        return False
    value = graph.entries(node).get(loss.key, MISSING)
    if loss.was in _EMPTY and loss.severity < Severity.STRUCTURE:
        return description(value) not in _EMPTY
    has_changed = not is_same(node.built.get(loss.key, MISSING), value)
    return description(value) == loss.now and (has_changed or loss.was != loss.now)


def _has_changed(tracker: Tracker, node: Node) -> bool:
    if node.form not in _CONTAINERS:
        return False
    if node in tracker.contents:
        tracker.contents[node].look(is_thorough=True)
        return tracker.contents[node].has_changed
    return tracker.difference(node) is not None
