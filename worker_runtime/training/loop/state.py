"""The state that a loop saves: that of `exact_state`, and the loop's own record as the entry `perdure_loop`.

A checkpoint without that entry, from a loop that calls `save` itself, resumes too.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from ....checkpoint_io.format.names import LOOP_ENTRY
from ....checkpoint_io.state.garbage import collection_paused
from ....protocol.formats import require_format
from ...rank.round import Round
from ..boundary.updates import LongWork, StateParts
from ..data.readers import READERS
from ..data.resizing import GlobalBatch, is_later_job, log_once
from ..own_variables.entry import OWN, OwnVariables
from ..state.changes import Changes, InitialValues, dict_options
from ..state.random_state import RandomStates
from ..state.state import ADDED, state_with
from ..state.variable_records import VARIABLES, VariablesEntry
from ..state.variables import LoopVariables, PassedVariables
from .carryover import Carryover
from .long_work import Evaluations, LoopForecast
from .look_ahead import LookAhead
from .progress_bars import Counts
from .values import stateful_dicts

FORMAT = 1


@dataclass
class LoopProgress:
    """Where a loop stands, beyond its step.

    epoch: the epoch of the latest step.
    ended_last_epoch: that step has completed the number of epochs that the loop was given.
    was_left: the trainer has ended the training at that step, as by `break`.
    bars: the counts of the progress bars that the script updates.
    step_offset: the job's number of a step minus the script's own, on this rank (`ranks/alignment.py`).
    is_uneven: the ranks have read different numbers of batches.
    has_run_freely: the ranks have stopped voting in some round, because they update in different steps.
    doubt: why a resume from the latest step may not be exact.
    """

    epoch: int = 0
    ended_last_epoch: bool = False
    was_left: bool = False
    bars: Counts = ()
    step_offset: int = 0
    is_uneven: bool = False
    has_run_freely: bool = False
    doubt: str | None = None


@dataclass
class _Record:
    """The loop's entry. Until the loop starts, it returns what the restore has loaded."""

    progress: LoopProgress
    batch: GlobalBatch
    carryover: Carryover
    options: InitialValues
    evaluations: Evaluations
    look_ahead: LookAhead | None = None
    loaded: dict[str, Any] | None = field(default_factory=dict[str, Any])

    def state_dict(self) -> dict[str, Any]:
        if self.loaded is not None:
            return self.loaded
        return {
            "progress": (FORMAT, dict(vars(self.progress))),
            "batch": self.batch.state_dict(),
            "options": self.options.state_dict()["digests"],
            "evaluations": self.evaluations.record(),
            "look_ahead": self.look_ahead and self.look_ahead.record(),
            **self.carryover.record(),
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self.loaded = dict(state)
        if not state:
            return
        version, progress = state["progress"]
        require_format("the loop's progress", version, FORMAT)
        vars(self.progress).update(progress)
        self.batch.load_state_dict(state["batch"])
        if "options" in state:
            self.options.load_state_dict({"digests": state["options"]})
        if "evaluations" in state:
            self.evaluations.restore(state["evaluations"])
        if self.look_ahead is not None and state.get("look_ahead"):
            self.look_ahead.restored = state["look_ahead"]


class LoopState:
    """A loop's `StepSource` and `ForecastingSource`.

    Attributes:
        changes, variables: The entries that hold the changes to the state's objects, and the passed variables.
        own: The entry for the loop's other variables, or None if the job saves nothing.
    """

    def __init__(
        self,
        entries: Mapping[str, Any],
        variables: LoopVariables,
        progress: LoopProgress,
        batch: GlobalBatch,
        carryover: Carryover,
        forecast: LoopForecast,
    ) -> None:
        self._forecast = forecast
        self._record = _Record(progress, batch, carryover, InitialValues(), forecast.evaluations)
        self._options = dict(dict_options(entries))
        self.changes = Changes(entries, at_boundary=True)
        others = {key: entry for key, entry in entries.items() if key not in variables.keywords.values()}
        self.changes.variables = PassedVariables(others)
        counters = {name: value for name, value in variables.values.items() if type(value) is int}
        state = state_with(entries, self.changes, counters)
        self._state: dict[str, Any] = {**state, **stateful_dicts(entries), LOOP_ENTRY: self._record}
        self.own: OwnVariables | None = None
        self.variables: VariablesEntry | None = None
        if variables.values:
            self.variables = VariablesEntry(variables, entries, self.changes.graph)
            self.add(VARIABLES, self.variables)

    def add(self, name: str, entry: object) -> None:
        self._state[name] = entry

    def add_own(self, own: OwnVariables) -> None:
        self.own = own
        self.add(OWN, own)
        self._state[ADDED][READERS].add_variables(own.numbers.first_integers(), own.numbers.changed_labels)

    def expected(self) -> Mapping[str, Any]:
        """Return the state with the entries that the round's checkpoint has for the loop's own variables."""
        if self.own is not None:
            self.own.expect()
        return self._entries()

    def _entries(self) -> dict[str, Any]:
        if self.own is None:
            return self._state
        return self._state | self.own.object_entries()

    def ddp_models(self) -> list[Any]:
        """Return the DDP wrappers of the state's models."""
        return [layout.model for layout in self._state[ADDED]["buckets"].values()]

    def add_look_ahead(self, look_ahead: LookAhead) -> None:
        look_ahead.watch(self.changes.graph)
        self._record.look_ahead = look_ahead

    @collection_paused()
    def restore(self, round: Round) -> int:
        """Return the step to resume after. Raises TypeError for an entry that the restore could only replace."""
        record = self._record
        restored = dict(self.expected())
        step = round.checkpointer.restore(restored) or 0
        for name, entry in self._state.items():
            if restored[name] is not entry:
                raise TypeError(
                    f"the loop cannot restore {name} ({type(entry).__name__}) in place: give it the methods "
                    "state_dict and load_state_dict, or keep it in a dict and pass that"
                )
        if self.own is not None:
            self.own.write()
        if record.loaded:
            record.carryover.restore(record.loaded)
        for line in record.options.keep_options(self._options, same_job=not is_later_job()):
            log_once(f"restore: {line}", "warning")
        self._options = {}
        record.loaded = None
        return step

    def state(self) -> Mapping[str, Any]:
        self._record.carryover.forget_allocated()
        if self.own is not None:
            self.own.read_for_checkpoint()
        return self._entries()

    def save_natively(self) -> None:
        """Do nothing, because `round.steps` has no checkpoints of its own."""

    def parts(self) -> StateParts:
        return StateParts(self._entries(), {}, {}, is_complete=True)

    def assemble(self, parts: StateParts, random: RandomStates) -> Mapping[str, Any]:
        return parts.objects

    def work_after(self, step: int) -> LongWork:
        return self._forecast.work_after(step)
