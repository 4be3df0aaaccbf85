"""Advice for a script that does not expect a restore to bring back an attribute outside the state dicts.

Release 0.3.0 left such attributes as the set-up had built them. So a script may catch up after the restore, as in
`model.temperature *= decay ** done`, or count the steps of one job in a callback. Other scripts rely on the restore of
the same attributes, so perdure restores them, and only warns. Nothing here decides what is restored.
"""

import inspect
import math
from collections import deque
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from numbers import Real
from typing import Any, NamedTuple

from torch import Tensor

from ....checkpoint_io.state.objects.graph import Graph
from ....checkpoint_io.state.objects.nodes import MISSING, Node, class_of, is_a
from ....checkpoint_io.state.objects.slots import slots_of
from ...rank.failure import is_user_code
from ..walk.record import Action, Record, is_tagged

_MOST_CHANGES = 1000
_TOLERANCE = 1e-3
_STOP_FLAGS = frozenset({"should_training_stop", "should_stop"})


class _Restored(NamedTuple):
    """A number before and after the restore. key: its slot in `node`, or MISSING for the node's own contents."""

    name: str
    node: Node
    key: Any
    built: float
    saved: float


class RestoredNumbers:
    """The numbers, flags and lengths of lists that one restore has changed."""

    def __init__(self, graph: Graph, record: Record) -> None:
        self._graph = graph
        changes = (change for change in record.changes[:_MOST_CHANGES] if not is_tagged(change.key))
        self._changes = [change for change in changes if change.action in (Action.SET, Action.FILL)]
        self._restored: list[_Restored] = []

    @contextmanager
    def restoring(self) -> Generator[None]:
        """Wrap the application of the record, after the state dicts have been loaded."""
        before = [(name, node, key, _number_in(node, key)) for name, node, key in self._slots()]
        yield
        for name, node, key, built in before:
            saved = _number_in(node, key)
            if math.isfinite(saved) and saved != built:
                self._restored.append(_Restored(name, node, key, built, saved))

    def _slots(self) -> Iterator[tuple[str, Node, Any]]:
        for change in self._changes:
            node = self._graph.nodes.get(change.path)
            if node is None:
                continue
            if change.action == Action.SET:
                yield node.name_of(change.key), node, change.key
            else:
                yield node.path, node, MISSING

    def caught_up(self, resumed_step: int, step: int, *, is_own_loop: bool) -> list[str]:
        """Return the names of the numbers that have repeated their whole change by the end of `step`."""
        # A number that changes in every step has also made its usual change since the restore.
        suspicious = [step / max(resumed_step, 1)]
        if is_own_loop and step != 2 * resumed_step:
            suspicious.append(1.0)
        return [
            number.name
            for number in self._restored
            if any(abs(share - mark) < _TOLERANCE for share in _shares_of(number) for mark in suspicious)
        ]

    def of_stoppers(self) -> list[str]:
        """Return the names of the numbers inside the objects whose own code can stop a framework's training."""
        return [number.name for number in self._restored if any(map(_can_stop, self._graph.ancestors(number.node)))]


def _number_in(node: Node, key: Any) -> float:
    """Return NaN if the slot holds no number."""
    value: Any = node.value
    if key is not MISSING and value is not MISSING:
        value = slots_of(value).get(key, MISSING)
    if class_of(value) is Tensor and value.numel() == 1 and not value.is_meta:
        value = value.item()
    elif is_a(value, list | deque):
        value = len(value)
    if is_a(value, Real) and abs(value) < 1e30:  # an integer may be too large for a float
        return float(value)
    return math.nan


def _shares_of(number: _Restored) -> Iterator[float]:
    """Yield the change since the restore as a share of the restored one, for a sum and for a product."""
    _, node, key, built, saved = number
    present = _number_in(node, key)
    yield (present - saved) / (saved - built)
    if built > 0 and saved > 0 and present > 0 and not math.isclose(saved, built):
        yield (math.log(present) - math.log(saved)) / (math.log(saved) - math.log(built))


def _can_stop(node: Node) -> bool:
    members: list[Any] = []
    for kind in inspect.getmro(class_of(node.value)):
        members += kind.__dict__.values()
    methods = (inspect.unwrap(member) for member in members if inspect.isfunction(member))
    codes = (method.__code__ for method in methods if inspect.isfunction(method))
    return any(_STOP_FLAGS.intersection(code.co_names) and is_user_code(code) for code in codes)
