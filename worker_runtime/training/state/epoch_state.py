"""What a checkpoint from within an epoch needs, if the script has an epoch loop around its batch loop.

Such a script cannot jump to its batch loop. A resume has to run the code before that loop again, which is called the
epoch's *preamble* here. The preamble must do what it did the first time, and must not take effect twice. So a resume

1. puts the state's small parts back to the epoch's start: attributes, learning rates, variables and random generators;
2. loads the models and the objects in the loop's own variables, and runs the preamble;
3. restores the checkpoint, which replaces all that the preamble has done to the state;
4. gives the variables of the batch loop their saved values.

The weights of the epoch's start are gone, so the preamble sees those of the checkpoint. Whatever it has computed from
the weights, such as a threshold or a copy of the model, would differ. Therefore step 4 also restores the numbers and
tensors that the preamble has left in variables. In a world of another size it does not, because they may derive from
the rank or the world size, and the result cannot be that of an undisturbed run anyway.

Step 2 leaves out the optimizers' state, which is twice as large as the weights and which a preamble rarely reads.
"""

from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress
from functools import partial
from io import IOBase
from typing import Any, NamedTuple, Protocol

from torch import nn

from ....checkpoint_io.restore.plan import StateMismatch
from ....checkpoint_io.state.clocks import is_timer_start
from ....checkpoint_io.state.kinds import LateState
from ....checkpoint_io.state.objects.nodes import Form, is_a, is_leaf, is_same
from ....checkpoint_io.state.options import listed, process_numbers, shown
from ....protocol.formats import require_format
from ...rank.round import Round
from ...resume_check.lost_changes import LostChange
from ..checkpointer import checkpointer_of
from ..data.resizing import is_later_job, is_resized, log_once, read_entry
from ..walk.earlier_states import pin_differences, record_small_parts, restore_small_parts
from ..walk.record import UnsavedChange
from .changes import Changes
from .doubts import note_lost_change, warn_of_lost_change
from .engines import deepspeed_members
from .epoch_variables import EpochVariables
from .random_state import for_this_rank, get_random, set_random
from .torch_options import Options
from .variable_records import (
    Values,
    VariablesEntry,
    WalkedVariables,
    belongs_to_process,
    describe_unsaved_changes,
    lost_variables,
)

EPOCH = "perdure_epoch"
FORMAT = 1
_FIX = "Keep only numbers, tensors and containers of those in what the batch loop changes"


class OwnVariables(Protocol):
    """The loop's own variables; see `own_variables/entry.py`."""

    def moment(self) -> Any: ...
    def return_to(self, moment: Any) -> None: ...
    def object_entries(self) -> dict[str, object]: ...


class Start(NamedTuple):
    """The small parts of the state before an epoch's preamble.

    epoch: the epoch's number.
    random: the global generators.
    changes: a stored record of the state's objects.
    variables: the same for the variables that were passed to the loop, or None if there are none.
    own: a `moment` of the loop's own variables.
    options: likewise for torch's options. Checkpoints of 0.10.0 and earlier lack both.
    """

    epoch: int
    random: Any
    changes: tuple[Any, ...]
    variables: tuple[Any, ...] | None
    own: Any = None
    options: Options | None = None


class Place(NamedTuple):
    """Where in its epoch a checkpoint was saved.

    earlier_passes: how often the preamble has iterated over the loader.
    offsets: for each `enumerate` around the loader, its count minus the loader's position.
    lead: the number of batches that the batch loop had taken at its first backward pass or update.
    """

    earlier_passes: int
    offsets: tuple[int, ...]
    lead: int = 1


class EpochEntry(LateState):
    """The running epoch as an entry of a loop's state. It is empty between two epochs."""

    at_boundary = True

    def __init__(self, changes: Changes, passed: VariablesEntry | None, own: OwnVariables | None) -> None:
        self._own = own
        self._changes = changes
        self._passed = passed
        self._start: Start | None = None
        self.place: Place | None = None
        """Set by the loop before each step boundary within an epoch."""
        self._computed = Values((), {})
        """The numbers and tensors that the preamble has left in variables."""
        self._process = process_numbers()
        self._walked: WalkedVariables | None = None
        self._dispensable: Collection[str] = ()
        self._has_reported = False
        self._loaded: Mapping[str, Any] = {}

    # ---- saving ---------------------------------------------------------------------------------------------------

    def begin_epoch(self, epoch: int) -> None:
        variables = None
        if self._passed is not None:
            variables = record_small_parts(self._passed.recorder)
        own = None
        if self._own is not None:
            own = self._own.moment()
        changes = record_small_parts(self._changes.recorder)
        self._start = Start(epoch, get_random(), changes, variables, own, self._changes.options.changes())

    def begin_batches(self, variables: EpochVariables) -> None:
        """Note that the preamble has ended."""
        self._pin_differences()
        self._walk_twice(variables)

    def _walk_twice(self, variables: EpochVariables) -> WalkedVariables:
        self._computed = self._walk(variables).numbers_and_tensors(variables.unassigned)
        self._walked = self._walk(variables)
        self._dispensable = variables.dispensable
        return self._walked

    def _walk(self, variables: EpochVariables) -> WalkedVariables:
        """The state's entries get paths too, because a variable may come to hold one of them."""
        graph = self._changes.graph

        def is_foreign(value: object) -> bool:
            return graph.node_of(value) is not None or variables.is_foreign(value) or value in variables.wrappers

        entries = {name: root.value for name, root in graph.roots.items()}
        return WalkedVariables({**variables.values, "<entries>": entries}, is_foreign)

    def _pin_differences(self) -> None:
        pin_differences(self._changes.recorder.tracker)
        self._changes.options.changes()
        if self._passed is not None:
            pin_differences(self._passed.recorder.tracker)

    def iterators(self) -> Iterator[str]:
        """Yield the paths of the iterators in the epoch's variables, whose positions no checkpoint can hold."""
        assert self._walked is not None
        for node in self._walked.graph.nodes.values():
            is_iterator = is_a(node.value, Iterator) and not is_a(node.value, IOBase)
            if is_iterator and node.form is not Form.OPAQUE:
                yield node.path

    def end_epoch(self) -> None:
        self._start = None
        self.place = None
        self._computed = Values((), {})
        self._walked = None

    def state_dict_beside(self, saved: object, *, is_quick: bool = False) -> dict[str, Any]:
        if self._start is None or self.place is None or self._walked is None:
            return {self.RECORD: (FORMAT,), "computed": {}, "changed": {}, "process": ()}
        changed = self._walked.changes(is_quick=is_quick)
        if not self._has_reported and (unsaved_changes := self._needed(self._walked.unsaved_changes)):
            self._has_reported = True
            warn_of_lost_change(lost_variables(unsaved_changes, _FIX), "A resume within such an epoch")
        record = FORMAT, tuple(self._start), tuple(self.place), self._computed.record, changed.record
        return {
            self.RECORD: record,
            "computed": self._computed.tensors,
            "changed": changed.tensors,
            "process": self._process,
        }

    def _needed(self, unsaved_changes: list[UnsavedChange]) -> list[UnsavedChange]:
        return [unsaved for unsaved in unsaved_changes if unsaved.name not in self._dispensable]

    def find_obstacle(self) -> str | None:
        if self._walked is None:
            return None
        return self._walked.find_obstacle()

    # ---- restoring ------------------------------------------------------------------------------------------------

    def read_position(self) -> tuple[Start, Place] | None:
        """Return where the round's checkpoint was saved, or None if that was between two epochs."""
        record = read_entry(EPOCH, {self.RECORD: None})[self.RECORD] or (FORMAT,)
        require_format("the record of the epoch", record[0], FORMAT)
        if len(record) == 1:
            return None
        return Start(*record[1]), Place(*record[2])

    def return_to(self, start: Start, round: Round, state: Mapping[str, Any]) -> None:
        """Prepare the state for the preamble, with steps 1 and 2 above."""
        checkpointer = checkpointer_of(round)
        checkpointer.restorer.note_options(state)
        restore_small_parts(self._changes.recorder.tracker, start.changes)
        models = {name: entry for name, entry in state.items() if _is_model(entry)}
        if self._own is not None:
            models |= self._own.object_entries()
        with suppress(StateMismatch):  # the preamble changes their structure
            checkpointer.restorer.read(models, partial=True)
        if self._own is not None and start.own is not None:
            self._own.return_to(start.own)
        self._changes.options.apply(start.options or {})
        if self._passed is not None and start.variables is not None:
            self._passed.return_to(start.variables)
        set_random(for_this_rank(start.random))
        self._start = start

    def prepare(self, record: Any) -> None:
        """Do nothing, because no state dict depends on the epoch's variables."""

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._loaded = state

    def continue_batches(self, variables: EpochVariables, restore: Callable[[], None]) -> None:
        """Like `begin_batches`, with steps 3 and 4 above. Raises StateMismatch. restore: restores the checkpoint."""
        self._pin_differences()
        restore()
        loaded = self._loaded
        self._loaded = {}
        *_, computed, changed = loaded[self.RECORD]
        if not is_resized():
            self._restore_computed(variables, Values(computed, loaded["computed"]), loaded.get("process"))
        walked = self._walk_twice(variables)
        walked.restore(Values(changed, loaded["changed"]), skips=lambda _, own: is_timer_start(own))
        if unsaved_changes := self._needed(walked.unsaved_changes):
            note_lost_change(lost_variables(unsaved_changes, _FIX))

    def _restore_computed(self, variables: EpochVariables, computed: Values, process: Any) -> None:
        before = {frame: dict(values) for frame, values in variables.values.items()}
        walked = self._walk(variables)
        walked.restore(computed, skips=partial(belongs_to_process, process))
        if walked.misfits:
            fix = "Create it before the epoch loop and pass it to the loop"
            note_lost_change(LostChange(describe_unsaved_changes(walked.misfits), fix))
        if not is_later_job():
            return
        phrases = [
            f"{name} is {shown(values[name])} instead of {shown(own)}"
            for frame, values in variables.values.items()
            for name, own in before[frame].items()
            if is_leaf(own) and not is_same(own, values[name])
        ]
        for line in listed(phrases, "the interrupted epoch continues with the values that it began with"):
            log_once(f"restore: {line}")


def _is_model(entry: object) -> bool:
    return isinstance(entry, nn.Module) and deepspeed_members(entry) is None
