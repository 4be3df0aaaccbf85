"""Saves the simple attributes that were in effect when data was loaded, so that a resume can load it again alike.

A framework creates a loader, or loads a batch ahead, some time before a checkpoint. A resume repeats that work, and
training may have changed a size or a switch in between.
"""

from collections.abc import Generator, Iterable, Mapping
from contextlib import contextmanager
from typing import Any

from ....checkpoint_io.state.kinds import SCALARS
from ....checkpoint_io.state.objects.graph import Graph
from ....checkpoint_io.state.objects.nodes import MISSING, Form, Node, Slot, is_same
from ....checkpoint_io.state.objects.slots import put, slots_of

Values = dict[tuple[str, str], Any]
"""The values of changed attributes, by the path of their object and their name."""


def changed_values(graph: Graph, nodes: Iterable[Node]) -> Values:
    """Return the scalar attributes of these objects that differ from the set-up."""
    found: Values = {}
    for node in nodes:
        if node.form is not Form.ATTRIBUTES or node.value is MISSING:
            continue
        for name, value in graph.entries(node).items():
            if type(value) in SCALARS and not is_same(node.built.get(name, MISSING), value):
                found[node.path, name] = value
    return found


@contextmanager
def assigned(values: Mapping[Slot, Any]) -> Generator[None]:
    """Give the slots these values for the time of a block."""
    before = {(node, key): slots_of(node.value).get(key, MISSING) for node, key in values}
    for (node, key), value in values.items():
        put(node.value, key, value)
    try:
        yield
    finally:
        for (node, key), value in before.items():
            put(node.value, key, value)
