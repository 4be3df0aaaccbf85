"""Selects the nodes that a step compares, so that its cost depends on what changes and not on the size of the state.

A step *follows* the nodes in which a record has ever had a change. It also follows a bounded number of the outermost
ones (`Tracker.outermost`), because that is where scripts keep their switches and what differs between ranks.

Changes come together: the code that sets a flag also freezes layers or adds hooks, and `train()` reaches every layer.
So a step compares everything if a followed slot differs for the first time, or a followed module has another mode.
"""

from collections.abc import Iterator, Mapping
from typing import Any

from torch import nn

from ....checkpoint_io.state.objects.nodes import MISSING, Form, Node, Part, Slot, is_a
from .record import Record
from .tracker import Difference, Tracker


class Following:
    """The followed nodes of one recorder.

    Attributes:
        nodes: Those nodes, in the order of the walk.
        modes: The `training` of the modules among them at the latest full scan.
    """

    def __init__(self, tracker: Tracker) -> None:
        self.nodes: dict[Node, None] = {}
        self.modes: dict[Node, Any] = {}
        self._tracker = tracker
        self._paths = set[str]()
        self._slots = set[Slot]()
        self._revision = -1

    def note_full_scan(self, differences: Mapping[Node, Difference], record: Record) -> None:
        """A layer is not followed for its mode, or for a difference that no record has, such as one of FSDP2."""
        tracker = self._tracker
        self._paths.update(item.path for item in (*record.changes, *record.unsaved_changes))
        self._paths.update(node.path for node in differences if node.place.part is not Part.MODEL)
        self._paths.update(node.path for node, contents in tracker.contents.items() if contents.has_changed)
        paths = self._paths | tracker.outermost
        nodes = tracker.graph.nodes
        self.nodes = {nodes[path]: None for path in filter(paths.__contains__, nodes)}
        self.modes = {node: _mode_of(node) for node in self.nodes if is_a(node.value, nn.Module)}
        self._slots.update(_slots_in(differences))
        self._revision = tracker.revision

    def scan(self) -> dict[Node, Difference] | None:
        """Return the differences of the followed nodes, or None if a full scan is due."""
        tracker = self._tracker
        differences = tracker.scan(self.nodes)
        # A GAN switches `requires_grad` within each step, so a fault's scan cannot date the change of a flag.
        tracker.changed_tensors(is_thorough=False)
        is_familiar = self._slots.issuperset(_slots_in(differences)) and not switched(self.modes)
        if is_familiar and tracker.revision == self._revision:
            return differences
        return None


def switched(modes: Mapping[Node, Any]) -> set[Node]:
    """Return the modules that no longer have these modes."""
    return {node for node, mode in modes.items() if _mode_of(node) is not mode}


def _mode_of(node: Node) -> Any:
    return getattr(node.value, "training", None)


def _slots_in(differences: Mapping[Node, Difference]) -> Iterator[Slot]:
    """A container counts as one slot, because it may gain a key in every step."""
    for node, difference in differences.items():
        if node.form is Form.ATTRIBUTES:
            yield from ((node, key) for key in difference.keys)
        else:
            yield node, MISSING
