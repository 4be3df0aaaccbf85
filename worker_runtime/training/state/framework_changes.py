"""`FrameworkChanges`: the `Changes` of an adapter, whose framework builds, loads and starts its objects in phases.

In every round, the adapter creates it at the same point of the set-up, adds the objects that are built later, and wraps
the hooks that a resume repeats. In a resume it also passes the entry to `restore`, wraps each load of state dicts in
`loading`, and calls `complete` before the first batch. A checkpoint without the entry resumes without it.
"""

import signal
from collections import Counter
from collections.abc import Generator, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from itertools import islice
from typing import Any

from torch import Tensor

from ....checkpoint_io.format.names import named
from ....checkpoint_io.state.objects.nodes import MISSING, Form, Keeper, Node, Part, Slot, is_leaf, is_same
from ....checkpoint_io.state.options import listed, override, shown
from ....protocol.formats import require_format
from ....protocol.optional.switches import STATE_SEARCH
from ...rank.round import Round
from ..data.resizing import is_later_job, is_resized, log_once, read_entry
from ..walk.earlier_values import Values, assigned, changed_values
from ..walk.phased_restoring import PhasedRestoration
from ..walk.record import Aspect, Record, Severity, UnsavedChange
from ..walk.repeats import RepeatedHooks, Timing
from .changes import Changes, LocalFields, lost_change
from .doubts import refuse_lost_change

__all__ = ["ENTRY", "FrameworkChanges", "LocalFields", "Values", "by_class"]

ENTRY = "perdure_changes"
FORMAT = 1
_DATA_OBJECTS = 64
"""The attributes of this many objects of the data are read before each batch."""
_NUMBERS = (int, float)
_NO_VALUES: Values = {}


def by_class(group: str, objects: Iterable[object]) -> dict[str, object]:
    """Name objects by their classes, so that a later job may add, remove or reorder others."""
    counts = Counter[str]()
    found: dict[str, object] = {}
    for member in objects:
        name = type(member).__name__
        counts[name] += 1
        if counts[name] > 1:
            name += f" {counts[name]}"
        found[f"{group}[{name}]"] = member
    return found


class FrameworkChanges(Changes):
    """What training changes in a framework's objects beyond their state dicts."""

    def __init__(self, round: Round, entries: Mapping[str, Any], local: LocalFields, *, length: object = None) -> None:
        """entries: the objects whose state dicts the checkpoint holds.
        local: the classes and attributes of the framework that belong to the process.
        length: the options that limit the training, from which a start hook may derive values.
        """
        super().__init__(entries, local=local, at_boundary=True)
        self._entries = set(entries)
        self._launch = round.world_size, length
        self._hooks = RepeatedHooks(self._tracker)
        self._phased: PhasedRestoration | None = None
        self._saved: Mapping[str, Any] = {}
        self._data: list[Node] | None = None
        self.follows_pause = False
        """Whether this round continues a training that the script has stopped in an earlier job."""

    # ---- the set-up -----------------------------------------------------------------------------------------------

    def watch_others(self, objects: Mapping[str, Any], *, is_data: bool = False) -> None:
        """Take objects as built of which the checkpoint holds at most a share."""
        part = Part.OTHER
        if is_data:
            part = Part.DATA
            self._data = None
        self.watch(objects, Keeper.STATE_DICT, part)

    def watch_weights(self, tensors: Iterable[Tensor]) -> None:
        """Record any change of these tensors of the entries, because the checkpoint may leave them out."""
        nodes = map(self.graph.node_of, tensors)
        with self._tracker.guard:
            self._tracker.watch_contents(node for node in nodes if node is not None)

    def converting(self) -> AbstractContextManager[None]:
        """Wrap the framework's conversion of the built objects, as to their device, which is a part of the set-up."""
        return self._tracker.accepting()

    @contextmanager
    def repeatable(self, *, is_start: bool) -> Generator[None]:
        """Wrap hooks that a resume repeats. is_start: they run once per training. Raises StateMismatch."""
        weights = None
        if self._phased is not None:
            weights = self._phased.loaded_weights(self._entries)
        with self._hooks.running(is_start=is_start):
            yield
        if weights is not None and (overwritten := weights.put_back()):
            refuse_lost_change(lost_change([_overwritten(node) for node in overwritten]))

    # ---- saving ---------------------------------------------------------------------------------------------------

    def state_dict_beside(self, saved: object, *, is_quick: bool = False) -> dict[str, Any]:
        hooks = FORMAT, self._launch, self._hooks.held()
        return super().state_dict_beside(saved, is_quick=is_quick) | {"hooks": hooks}

    def _named(self, unsaved_changes: list[UnsavedChange]) -> list[UnsavedChange]:
        """A resume is known to repeat the hooks that a start hook adds."""
        return super()._named([unsaved for unsaved in unsaved_changes if unsaved.path not in self._hooks.hooked])

    # ---- restoring ------------------------------------------------------------------------------------------------

    @property
    def is_restoring(self) -> bool:
        """Whether the checkpoint has this entry, and `complete` has yet to be called."""
        return self._phased is not None

    def read_record(self) -> None:
        """Read the record before the restore, so that `loading` can prepare that too. Raises StateMismatch."""
        record = read_entry(ENTRY, {self.RECORD: None})[self.RECORD]
        if record is not None:
            self.prepare(record)

    def _new_restoration(self, record: Record) -> PhasedRestoration:
        self._phased = PhasedRestoration(self._tracker, record)
        return self._phased

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if not state:
            return
        require_format("the record of the hooks", state["hooks"][0], FORMAT)
        self.prepare(state[self.RECORD])
        if self._phased is None:  # the search has failed
            return
        self._phased.receive(state["tensors"])
        self._saved = state

    def loading(self) -> AbstractContextManager[None]:
        """Wrap a load of state dicts. It must follow `read_record`."""
        if self._phased is None:
            return nullcontext()
        return self._phased.loading(is_same_world=not is_resized())

    def postpone_layers(self, *, is_postponed: bool) -> None:
        """Decide whether `loading` leaves the model's layers and parameters as they were built."""
        if self._phased is not None:
            self._phased.postpones_layers = is_postponed

    def lacks_layers(self) -> bool:
        """Return whether the model's state dict needs the postponed layers or parameters."""
        return self._phased is not None and self._phased.lacks_layers()

    def unfrozen(self) -> list[Tensor]:
        """Return the tensors that are frozen now, and that the saved run has trained."""
        if self._phased is None:
            return []
        return self._phased.unfrozen()

    def complete(self) -> None:
        """End the restore, if there is one. The repeated hooks must have run."""
        phased = self._phased
        if phased is None:
            return
        saved = self._saved
        self._phased = None
        self._restoration = None
        self._saved = {}
        hooks = self._hooks
        _, launch, saved_held = saved["hooks"]
        held = hooks.slots_of(saved_held)
        kept = hooks.staying(held, is_same_launch=launch == self._launch)
        kept.update(_signal_flags(phased.values()))
        self._log_start_values(phased.values(), held, kept)
        # A closure of the hook may refer to an object that the hook has created.
        with self._numbers.restoring():
            phased.complete(overwritten=hooks.changed, kept=kept, filled=held.keys() & hooks.assigned.keys())
        self.options.restore(saved.get("options"))
        self._warn_of_stoppers()
        hooks.continue_with(held)
        self._end_restore(phased, saved["built"])

    def _warn_of_stoppers(self) -> None:
        if self.follows_pause and (names := self._numbers.of_stoppers()):
            log_once(
                f"restore: {named(names)}: continues from the job that the script has stopped, and may stop this one "
                "at once. Keep a counter or flag that applies to one job in a global variable",
                "warning",
            )

    def _log_start_values(self, saved: Mapping[Slot, Any], held: Mapping[Slot, bool], kept: set[Slot]) -> None:
        """In a later job, log the numbers that a start hook derives differently, as from an option."""
        if not is_later_job():
            return
        phrases: list[str] = []
        for slot, made in self._hooks.assigned.items():
            is_number = type(made.value) in _NUMBERS and made.timing is Timing.UNRELATED
            earlier = saved.get(slot, made.value)
            if not is_number or not held.get(slot) or not is_leaf(earlier) or is_same(earlier, made.value):
                continue
            node, key = slot
            if slot in kept:
                phrases.append(f"{node.name_of(key)} is {shown(made.value)} in this job, and was {shown(earlier)}")
            else:
                phrases.append(override(node.name_of(key), made.value, earlier))
        for line in listed(
            phrases, "a hook sets that when training starts; to use another value, assign it in a later hook"
        ):
            log_once(f"restore: {line}", "warning")

    # ---- loading data again ---------------------------------------------------------------------------------------

    @STATE_SEARCH.local(default=_NO_VALUES)
    def numbers(self) -> Values:
        """Return the numbers that training has changed. Flags are left out, because they may guard a lazy set-up."""
        graph = self.graph
        owners = (node for node in self._tracker.scan() if node.place.part is not Part.OPTIMIZER)
        changed = changed_values(graph, (node for node in owners if node.place.keeper is Keeper.STATE_DICT))
        numbers = {name: value for name, value in changed.items() if type(value) in _NUMBERS}
        return {name: value for name, value in numbers.items() if type(self._built_value(*name)) in _NUMBERS}

    def _built_value(self, path: str, name: str) -> Any:
        return self.graph.nodes[path].built.get(name, MISSING)

    def with_numbers(self, numbers: Values) -> AbstractContextManager[None]:
        """Run a block before `complete` with a saved result of `numbers`."""
        nodes = self.graph.nodes
        return assigned({(nodes[path], name): value for (path, name), value in numbers.items() if path in nodes})

    @STATE_SEARCH.local(default=_NO_VALUES)
    def data_values(self) -> Values:
        """Return the scalar attributes of the datasets and collators that training has changed."""
        return changed_values(self.graph, self._data_nodes())

    def with_data_values(self, values: Values) -> AbstractContextManager[None]:
        """Run a block after `complete` with a saved result of `data_values`, and then undo its changes to those."""
        data = set(self._data_nodes())
        restored = (slot for slot in self._tracker.restored if slot[0] in data and slot[0].value is not MISSING)
        earlier = {(node, key): values.get((node.path, key), node.built.get(key, MISSING)) for node, key in restored}
        is_scalar = self.data_values().keys() | values.keys()
        slots = [slot for slot in earlier if (slot[0].path, slot[1]) in is_scalar and is_leaf(earlier[slot])]
        return assigned({slot: earlier[slot] for slot in slots})

    def _data_nodes(self) -> list[Node]:
        if self._data is None:
            data = (node for node in self.graph.nodes.values() if node.place.part is Part.DATA)
            self._data = list(islice((node for node in data if node.form is Form.ATTRIBUTES), _DATA_OBJECTS))
        return self._data


def _signal_flags(saved: Mapping[Slot, Any]) -> Iterator[Slot]:
    """Yield the flags of the objects that handle a signal. The next job would otherwise stop at once too."""
    owners = {id(getattr(signal.getsignal(number), "__self__", None)) for number in signal.valid_signals()}
    return ((node, key) for (node, key), value in saved.items() if value is True and id(node.value) in owners)


def _overwritten(node: Node) -> UnsavedChange:
    why = "is overwritten by a hook that a resume runs again"
    fix = "let that hook change it only if the trainer's global_step has the value of the hook's first call"
    return UnsavedChange(node.path, Aspect.CONTENTS, None, node.path, why, fix, Severity.COMPUTATION.value)
