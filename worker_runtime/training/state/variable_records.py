"""Saves the values of a script's variables, with the walk that saves the changes to a state (`../walk/`).

The variables of each frame are one dict, so a variable that has got another value is a changed entry of that dict.
Objects that belong to the state, or to code outside the loop, get a path but are not entered.
"""

import re
import sys
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from numbers import Number
from typing import Any, NamedTuple

from torch import Tensor

from ....checkpoint_io.format.names import named
from ....checkpoint_io.state.clocks import is_timer_start
from ....checkpoint_io.state.kinds import PER_RANK, SCALARS, LateState, OptionalState, nested_entries
from ....checkpoint_io.state.objects.graph import Graph
from ....checkpoint_io.state.objects.nodes import MISSING, Form, Keeper, Node, Part, is_a, is_leaf, is_same
from ....checkpoint_io.state.objects.process import Locality
from ....checkpoint_io.state.options import describes_process, listed, override, process_numbers, shown
from ....checkpoint_io.state.values import unpacked
from ....protocol.formats import require_format
from ...resume_check.lost_changes import LostChange
from ..data.resizing import is_later_job, is_resized, log_once, read_entry
from ..walk.earlier_states import restore_small_parts
from ..walk.failures import empty_record
from ..walk.record import Action, Change, UnsavedChange, read_record
from ..walk.recording import Recorder
from ..walk.restoring import Restoration, can_restore
from ..walk.tracker import Tracker
from .doubts import has_unsaved_state, note_failed_search, note_lost_change, refuse_lost_change, warn_of_lost_change
from .variables import LoopVariables

VARIABLES = "perdure_variables"
FORMAT = 1

_THOROUGH_RECORDS = 3
"""In this many records of a walk, all contents are read, to learn which ones change without a sign."""
_ROOT = "variables"
_FIX = "Keep only numbers, tensors and containers of those in the variables that you pass"


class Values(NamedTuple):
    """A record in its stored form, and the large tensors beside it."""

    record: tuple[Any, ...]
    tensors: dict[str, Tensor]


class _InPlace(Restoration):
    """Fills an object that the script has created again, because other variables may refer to it already."""

    def _is_repeated(self, change: Change) -> bool:
        node = self._graph.nodes.get(change.path)
        if node is None or change.action != Action.SET or not is_leaf(change.key):
            return super()._is_repeated(change)
        present = self._graph.entries(node).get(change.key)
        return not is_leaf(present) and self._graph.node_of(present) is None


class WalkedVariables:
    """Dicts of variables as they are now, and what changes in them afterwards.

    Attributes:
        unsaved_changes: What the latest record or restore lacks.
        misfits: The changes of the latest restore that do not fit the present objects.
    """

    def __init__(self, frames: Mapping[str, dict[str, Any]], is_foreign: Callable[[object], bool]) -> None:
        self._tracker = Tracker(Locality(), is_foreign=is_foreign)
        with self._tracker.guard:
            self._tracker.watch(frames, Keeper.STATE_DICT)
        self.recorder = Recorder(self._tracker)
        self.recorder.at_boundary = True
        self.recorder.most_items = sys.maxsize  # a list of predictions has an item for each sample
        self._records = 0
        self.unsaved_changes: list[UnsavedChange] = []
        self.misfits: list[UnsavedChange] = []

    @property
    def graph(self) -> Graph:
        return self._tracker.graph

    def changes(self, *, is_quick: bool = False) -> Values:
        """Return what has changed. is_quick: the result is for a rescue, and is pickled at once."""
        guard = self._tracker.guard
        if not guard.has_failed:
            with guard:
                return self._search(is_quick=is_quick)
        return Values(empty_record().stored(), {})

    def _search(self, *, is_quick: bool) -> Values:
        self._records += 1
        is_thorough = not is_quick or self._records <= _THOROUGH_RECORDS
        record, tensors = self.recorder.record(None, is_quick=is_quick, is_thorough=is_thorough)
        self.unsaved_changes = [unsaved for unsaved in record.unsaved_changes if not unsaved.is_quiet]
        return Values(record.stored(), {_per_rank(name): tensor for name, tensor in tensors.items()})

    def find_obstacle(self) -> str | None:
        """See `LateState`."""
        if path := self.recorder.missed_change():
            return f"has changed {_as_written(path)} for the first time since the last checkpoint"
        return None

    def numbers_and_tensors(self, omitted: Collection[tuple[str, str]]) -> Values:
        """Return all numbers, tensors and arrays as changes. This object is of no further use afterwards.

        omitted: the numbers to leave out, by the name of their dict and their key.
        """
        with self._tracker.guard:
            self._mark_as_changed(omitted)
        return self.changes()

    def _mark_as_changed(self, omitted: Collection[tuple[str, str]]) -> None:
        tracker = self._tracker
        for node, contents in tracker.contents.items():
            contents.has_changed = node.form is not Form.ITERATOR and not self._is_foreign_view(node)
        for node, facts in tracker.tensors.items():
            tracker.tensors[node] = facts._replace(shape=None)  # a restore then gives it its present shape
            tracker.altered[node] = None
        for node in tracker.graph.nodes.values():
            if node.place.part is Part.OTHER and node.form in (Form.DICT, Form.SEQUENCE, Form.ATTRIBUTES):
                for key in _keys_of_numbers(node, omitted):
                    tracker.pin(node, key)

    def _is_foreign_view(self, node: Node) -> bool:
        """Return whether a tensor or array is a view of a larger one that no variable holds, such as the dataset."""
        base = getattr(node.value, "_base", None)
        if node.form is Form.ARRAY:
            base = node.value.base
        owner = self.graph.node_of(base)
        return owner is not None and owner.form is Form.OPAQUE

    def restore(self, values: Values, *, skips: Callable[[Change, Any], bool]) -> None:
        """Apply a result of the methods above. skips: selects changes to omit, given the entry's first value."""
        record = read_record(values.record)
        if not can_restore(self._tracker, record):
            note_failed_search()
            return
        changes = [change for change in record.changes if not self._is_skipped(change, skips)]
        restoration = _InPlace(self._tracker, record._replace(changes=changes))
        restoration.prepare()
        unmarked = {name.removesuffix(PER_RANK): tensor for name, tensor in values.tensors.items()}
        restoration.finish(values.tensors | unmarked, is_same_world=True)
        self.unsaved_changes = [unsaved for unsaved in restoration.unsaved_changes if not unsaved.is_quiet]
        self.misfits = [unsaved for unsaved in self.unsaved_changes if unsaved not in record.unsaved_changes]

    def _is_skipped(self, change: Change, skips: Callable[[Change, Any], bool]) -> bool:
        node = self.graph.nodes.get(change.path)
        if node is None or change.action != Action.SET or not is_leaf(change.key):
            return False
        return skips(change, node.built.get(change.key, MISSING))


def _keys_of_numbers(node: Node, omitted: Collection[tuple[str, str]]) -> Iterator[Any]:
    numbers = (key for key, built in node.built.items() if is_leaf(key) and is_a(built, Number))
    return (key for key in numbers if (node.path, key) not in omitted)


def _per_rank(name: str) -> str:
    """A variable's tensor is no shard of the weights, so a rank of another world may get that of any saving rank."""
    return name.removesuffix(PER_RANK) + PER_RANK


def belongs_to_process(saved_numbers: Sequence[str | None] | None, change: Change, own: object) -> bool:
    """Return whether a variable holds a reading of a clock, or a fact like the device's index.

    Any flag may equal a rank. So the saved value must have been the same fact about the process that has saved it.

    saved_numbers: the `process_numbers` of that process. Checkpoints of 0.4.0 lack them.
    """
    if type(own) is not int:
        return is_timer_start(own)
    if saved_numbers is None:
        return str(own) in process_numbers()
    return (str(change.value), str(own)) in zip(saved_numbers, process_numbers(), strict=True)


def describe_unsaved_changes(unsaved_changes: list[UnsavedChange]) -> str:
    return named([_as_written(str(unsaved)) for unsaved in unsaved_changes])


def _as_written(path: str) -> str:
    """Return a path as the script writes it: `best.loss` for `variables['best'].loss`."""
    return re.sub(rf"^{_ROOT}\['([\w.]+)'\]", r"\1", path)


def _keeps_new_value(own: Any, saved: Any) -> bool:
    """Return whether a variable that training has not changed keeps the value that this round's set-up has given it."""
    if is_later_job() or is_timer_start(own) or describes_process(own, saved):
        return True
    return type(own) in (int, float) and is_resized()  # it may derive from that size


def lost_variables(unsaved_changes: list[UnsavedChange], fix: str) -> LostChange:
    return LostChange(describe_unsaved_changes(unsaved_changes), fix, is_lasting=has_unsaved_state(unsaved_changes))


def _may_be_batch(value: object) -> bool:
    """Return whether `value` is a tensor that is not trained, or a flat container of such tensors and plain values."""
    items = nested_entries(value).values() or (value,)
    return all(is_leaf(item) or (isinstance(item, Tensor) and not item.requires_grad) for item in items)


class Received(OptionalState):
    """Receives a saved entry as it is."""

    def __init__(self) -> None:
        self.state: Mapping[str, Any] = {}

    def state_dict(self) -> dict[str, Any]:
        return {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self.state = state


class VariablesEntry(LateState):
    """The variables that a script has passed to a loop, as an entry of its state.

    A number or string that training has not changed follows the rules for options (`state/options.py`). A later job
    may give it another value. Within a job, another value comes from chance or a file, so the saved one is restored.
    """

    at_boundary = True

    def __init__(self, variables: LoopVariables, entries: Mapping[str, Any], state: Graph) -> None:
        """entries, state: the loop's other entries and their graph. A variable may come to hold one of them."""
        self._variables = variables
        self._first = {name: value for name, value in variables.values.items() if type(value) in SCALARS}
        self._batches = {label for label, value in variables.values.items() if _may_be_batch(value)}
        roots = {_ROOT: variables.values, "entries": dict(entries)}
        self._walked = WalkedVariables(roots, lambda value: state.node_of(value) is not None)
        self._has_reported = False

    @property
    def recorder(self) -> Recorder:
        return self._walked.recorder

    def return_to(self, stored: tuple[Any, ...]) -> None:
        """Apply a result of `record_small_parts`. A variable that was too large for it gets the checkpoint's value."""
        large = {unsaved.key for unsaved in restore_small_parts(self.recorder.tracker, stored)}
        if large and (state := read_entry(VARIABLES, Received()).state):
            *_, record = state[self.RECORD]
            self._walked.restore(Values(record, state["tensors"]), skips=lambda change, _: change.key not in large)

    def state_dict_beside(self, saved: object, *, is_quick: bool = False) -> dict[str, Any]:
        record, tensors = self._walked.changes(is_quick=is_quick)
        if self._walked.unsaved_changes and not self._has_reported:
            self._has_reported = True
            warn_of_lost_change(lost_variables(self._walked.unsaved_changes, _FIX), "A resume")
        return {self.RECORD: (FORMAT, dict(self._first), record), "tensors": tensors}

    def prepare(self, record: Any) -> None:
        """Find the entries that only hold a variable's first batch, which must not prevent another world size."""
        *_, stored = unpacked(record)
        assigned = {change.key for change in read_record(stored).changes if change.path == _ROOT}
        self.per_rank_entries = tuple(self._variables.keywords[label] for label in assigned & self._batches)

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if not state:
            return
        version, first, record = state[self.RECORD]
        require_format("the record of the variables", version, FORMAT)
        values = self._variables.values
        new = {name: own for name, own in self._first.items() if repr(first.get(name, own)) != repr(own)}
        for name, own in new.items():
            if is_same(own, values[name]) and not _keeps_new_value(own, first[name]):
                values[name] = first[name]
        self._walked.restore(Values(record, state["tensors"]), skips=lambda _change, _first: False)
        if self._walked.unsaved_changes:
            note_lost_change(lost_variables(self._walked.unsaved_changes, _FIX))
        if absent := sorted(values.keys() - self._variables.keywords.keys()):
            problem = f"training has changed {named(absent)}, but the script no longer passes that to its loop"
            refuse_lost_change(LostChange(problem, "To continue, pass it under the same name"))
        if is_later_job():
            self._log_new_values(new, first)

    def _log_new_values(self, new: Mapping[str, Any], first: Mapping[str, Any]) -> None:
        kept: list[str] = []
        overridden: list[str] = []
        for name, own in new.items():
            restored = self._variables.values[name]
            if is_same(own, restored):
                kept.append(f"{name} keeps this job's value {shown(own)} instead of {shown(first[name])}")
            else:
                overridden.append(override(name, own, restored))
        lines = listed(kept, "training had not changed what is kept")
        lines += listed(overridden, "to apply a new value, assign it at the top of the loop's body")
        for line in lines:
            log_once(f"restore: {line}", "warning")

    def find_obstacle(self) -> str | None:
        return self._walked.find_obstacle()
