"""Keeps what a first step has computed once out of a world of another size.

In `if self.labels is None: self.labels = arange(n) + n * rank`, the first step completes the set-up, and the result may
depend on the rank or the world size. So a slot of a model or of the data counts as *lazy set-up* if the first record
with any change has it, it has not changed since, and such a slot of the same object has begun empty. In another world
it is not restored, and the first step must set it again.
"""

from collections.abc import Mapping
from typing import Any

from torch import Tensor

from ....checkpoint_io.state.objects.graph import Graph
from ....checkpoint_io.state.objects.nodes import MISSING, Form, Node, Part, description, is_leaf, is_same
from .record import Action, Aspect, Change, Record, Severity, UnsavedChange
from .severities import REPEAT
from .tracker import Difference

_SlotName = tuple[str, Any]
"""The path of a slot's node, and its key."""


class LazySetup:
    """Follows the slots that may be lazy set-up."""

    def __init__(self, graph: Graph) -> None:
        self._graph = graph
        self._marks: dict[_SlotName, Any] | None = None
        """The slots that have not changed since that record, each with a value that would show a change."""
        self._excluded = set[_SlotName]()

    def inherit(self, record: Record) -> None:
        """Note the slots that a restored record has excluded."""
        self._excluded = {_name(change) for change in record.changes if _is_slot(change) and not change.is_lazy_setup}
        self._marks = None

    def marked(self, changes: list[Change], differences: Mapping[Node, Difference]) -> list[Change]:
        """Return the changes of a record with their `is_lazy_setup`."""
        if self._marks is None and changes:
            self._marks = {_name(change): MISSING for change in changes if self._is_candidate(change)}
        if not self._marks:
            return changes
        steady: dict[_SlotName, Any] = {}
        for (path, key), earlier in self._marks.items():
            node = self._graph.nodes.get(path)
            if node is None or node not in differences:
                continue
            mark = _mark((differences[node].entries or {}).get(key, MISSING))
            if mark is not MISSING and (earlier is MISSING or is_same(earlier, mark)):
                steady[path, key] = mark
        self._marks = steady
        owners = {self._owner(path) for path, key in steady if self._is_filled(path, key, steady[path, key])}
        lazy = {name for name in steady if self._owner(name[0]) in owners}
        return [_with_mark(change, lazy) for change in changes]

    def _is_candidate(self, change: Change) -> bool:
        if not _is_slot(change) or change.is_structure or _name(change) in self._excluded:
            return False
        return self._graph.nodes[change.path].place.part in (Part.MODEL, Part.DATA)

    def _is_filled(self, path: str, key: Any, mark: Any) -> bool:
        """A flag alone may guard an initialization of the weights, which must not be repeated."""
        return self._graph.nodes[path].built.get(key) is None and type(mark) is not bool

    def _owner(self, path: str) -> str:
        node = self._graph.nodes[path]
        if node.form is Form.DICT:
            return node.parent
        return path


def _is_slot(change: Change) -> bool:
    return change.action == Action.SET and is_leaf(change.key)


def _name(change: Change) -> _SlotName:
    return change.path, change.key


def _with_mark(change: Change, lazy: set[_SlotName]) -> Change:
    if _is_slot(change) and _name(change) in lazy:
        return change._replace(is_lazy_setup=True)
    return change


def _mark(value: Any) -> Any:
    """Return MISSING for a value that may change inside."""
    if is_leaf(value):
        return value
    if type(value) is Tensor and not value.is_inference():
        return id(value), value._version
    return MISSING


def without_lazy_setup(graph: Graph, record: Record, *, is_own: bool) -> Record:
    """Return a record for another world, in which the lazy set-up is an unsaved change that the first step must repeat.

    is_own: this rank has saved the record. A new rank has that of another, which may have set more.
    """
    changes = [change for change in record.changes if not change.is_lazy_setup]
    unsaved_changes = list(record.unsaved_changes)
    why = "was set once by the first step, and may depend on the rank or the world size"
    for change in record.changes:
        node = graph.nodes.get(change.path)
        if is_own and change.is_lazy_setup and node is not None and node.form is Form.ATTRIBUTES:
            name = node.name_of(change.key)
            unsaved = UnsavedChange(change.path, Aspect.SLOT, change.key, name, why, REPEAT, Severity.COMPUTATION.value)
            unsaved_changes.append(unsaved._replace(was=description(None), is_quiet=True))
    return record._replace(changes=changes, unsaved_changes=unsaved_changes)
