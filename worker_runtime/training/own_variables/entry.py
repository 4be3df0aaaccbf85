"""The loop's own variables as entries of its state: one record, and one further entry for each saved object."""

from collections import deque
from collections.abc import Collection, Mapping
from functools import partial
from typing import Any, NamedTuple

from ....checkpoint_io.format.names import named
from ....checkpoint_io.state.clocks import is_timer_start
from ....checkpoint_io.state.kinds import LateState
from ....checkpoint_io.state.objects.graph import Graph
from ....checkpoint_io.state.objects.nodes import MISSING, class_of
from ....checkpoint_io.state.options import listed
from ....protocol.formats import require_format
from ....protocol.optional.switches import STATE_SEARCH
from ...cpython.control_flow import ForStatement
from ...rank.round import Round, scope_of
from ...resume_check.lost_changes import LostChange
from ..data.resizing import is_later_job, log_once, read_entry
from ..data.unheld_generators import restored
from ..job_requests import report_inexact_resumes, report_warning
from ..state.doubts import refuse_lost_change
from ..state.variable_records import Received
from .generators import OwnGenerators, States
from .histories import Histories, OwnHistories
from .holdings import PassedState, bytes_in, is_data, is_inert, members_of
from .numbers import OwnNumbers, Stored
from .objects import Listing, Look, OwnObjects, entry_name
from .scope import LoopScope, Path, label_of

OWN = "perdure_own"
FORMAT = 3
"""Format 2 lacks the histories, and format 1 also the generators."""
EARLY_SURVEYS = 3
SURVEY_EVERY = 100
"""The boundaries of a round at which `Look.SURVEY` is due."""
CACHE_BYTES = 64 << 20
"""A larger cache is built again. A smaller one is saved, because it may be random, like a permutation."""
_FIX = "Create it before the loop"


class _Moment(NamedTuple):
    """The numbers, generators and histories at one moment, and the variables that have a whole object by then."""

    numbers: Stored
    objects: list[Path]
    generators: States = {}
    histories: Histories = {}


class _Record(NamedTuple):
    numbers: Stored
    generators: States
    listing: Listing
    histories: Histories = {}
    sizes: dict[Path, int] = {}


class OwnVariables(LateState):
    """Follows the variables of the frame with the loop's `for` statement. Create it before the restore."""

    at_boundary = True

    def __init__(self, round: Round, statement: ForStatement, passed: Collection[str], graph: Graph) -> None:
        """passed: the labels of the variables that were passed to the loop.
        graph: that of the loop's other entries.
        """
        self._round = round
        state = PassedState(graph)
        self._scope = LoopScope(statement, passed, state)
        values = self._scope.read()
        changed = scope_of(round).kept.setdefault("changed variables", set[Path]())
        self.numbers = OwnNumbers(self._scope, values, state, changed)
        self._objects = OwnObjects(self._scope, values, state, self.numbers)
        self._generators = OwnGenerators(values, state)
        self._histories = OwnHistories(self._scope, values, state)
        self._untouched = {path: value for path, value in values.items() if is_inert(value) and path not in changed}
        """Most variables are options or imports. One comparison is enough for those."""
        self._boundaries = 0
        self._is_ahead_of_snapshot = False
        self._reported = set[Path]()
        self._timers = set[Path]()
        """The holders that have had a clock's value."""
        self._sizes: dict[Path, tuple[object, int | None]] = {}
        self._saved: _Record | None = None

    @property
    def names_of_one_job(self) -> set[str]:
        """The variables of the set-up that no resume restores."""
        return {path[0] for path in self.numbers.first if len(path) == 1 and self.numbers.is_of_one_job(path)}

    @property
    def saved_labels(self) -> set[str]:
        paths = [*self._generators.present, *self._objects.entries]
        return {*self.counter_labels, *map(label_of, paths)}

    @property
    def counter_labels(self) -> list[str]:
        """The saved numbers and histories, by which a script may decide to leave its loop."""
        return [*self.numbers.changed_labels(), *map(label_of, self._histories.present)]

    def is_saved_whole(self, value: object) -> bool:
        return self._objects.is_saved_whole(value)

    def object_entries(self) -> dict[str, object]:
        return {entry_name(path): entry for path, entry in self._objects.entries.items()}

    # ---- saving ---------------------------------------------------------------------------------------------------

    def read(self) -> None:
        """Note the present values."""
        self._look(Look.STEP)

    def moment(self) -> tuple[Any, ...]:
        self._look(Look.STEP, is_kept=True)
        objects = list(self._objects.listing().whole)
        numbers = self.numbers.stored(is_quick=False)
        return tuple(_Moment(numbers, objects, self._generators.present, self._histories.present))

    def read_at_boundary(self) -> None:
        self._boundaries += 1
        self._is_ahead_of_snapshot = False
        if self._boundaries <= EARLY_SURVEYS or self._boundaries % SURVEY_EVERY == 0:
            self._look(Look.SURVEY)
        else:
            self._look(Look.STEP)

    def read_for_checkpoint(self) -> None:
        if self._look(Look.CHECKPOINT, is_kept=True):
            self._is_ahead_of_snapshot = True

    @STATE_SEARCH.local(default=False)
    def _look(self, look: Look, *, is_kept: bool = False) -> bool:
        """is_kept: the histories are for more than a snapshot."""
        values = self._scope.read()
        if not values:  # the function has returned, and has left its loop to a caller
            return False
        untouched = self._untouched
        values = {path: value for path, value in values.items() if untouched.get(path, MISSING) is not value}
        for path in untouched.keys() & values.keys():
            del untouched[path]
        has_missed_change = self._histories.read(values, is_thorough=is_kept)
        self.numbers.read(values, partial(self._is_saved_number, values))
        self._generators.read(values)
        has_changed = self._objects.look(values, look, self._histories.present)
        if has_changed:  # the numbers of its holder count from now on
            self.numbers.read(values, partial(self._is_saved_number, values))
        for path in self._objects.lost.keys() - self._reported:
            self._report_lost(path)
        return has_changed or has_missed_change

    def _is_saved_number(self, values: Mapping[Path, Any], path: Path) -> bool:
        """The numbers of another holder may describe contents that no resume restores, as those of a buffer do."""
        if self._is_key_of_unsaved_cache(path, values):
            return False
        holder = path[:-1]
        if self._scope.is_loops_own(path) or self._objects.has_saved_member(holder):
            return True
        return self._has_only_numbers(holder, values.get(holder))

    def _has_only_numbers(self, holder: Path, value: object) -> bool:
        """Return whether a holder has nothing else that could change, like the counters of early stopping."""
        members = members_of(value)
        if any(map(is_timer_start, members)):  # its other numbers may be durations
            self._timers.add(holder)
        if holder in self._timers:
            return False
        if holder in self._histories.recorders:
            members = [member for member in members if class_of(member) not in (list, deque)]
        return all(is_inert(member) or self.numbers.is_number(member) for member in members)

    def _is_key_of_unsaved_cache(self, key: Path, values: Mapping[Path, Any]) -> bool:
        """Return whether `key` must start over, so that the script opens a file or loads a large shard again."""
        cached = {path: values[path] for path in self._scope.cached_with(key, values)}
        sizes = [self._size_of(path, value) for path, value in cached.items()]
        if None in sizes:
            return True
        if any(map(self.numbers.is_number, cached.values())):  # the branch would also reset a position in the cache
            return False
        return sum(filter(None, sizes)) > CACHE_BYTES

    def _size_of(self, path: Path, value: object) -> int | None:
        """Return None for a value that cannot be saved. A cache is examined only once."""
        sign = id(value), type(value)
        if path not in self._sizes or self._sizes[path][0] != sign:
            self._sizes[path] = sign, bytes_in(value) if is_data(value) else None
        return self._sizes[path][1]

    def _report_lost(self, path: Path) -> None:
        self._reported.add(path)
        problem = _describe_loss(path, self._objects.lost[path])
        report_inexact_resumes(f"no checkpoint holds the variable {label_of(path)}")
        report_warning(f"{problem}, so a resume from this step on will be refused. {_FIX}")

    def state_dict_beside(self, saved: object, *, is_quick: bool = False) -> dict[str, Any]:
        numbers: Stored = {}
        generators: States = {}
        histories: Histories = {}
        if not STATE_SEARCH.has_failed:  # they would be those of an earlier step
            numbers = self.numbers.stored(is_quick=is_quick)
            generators = self._generators.present
            histories = self._histories.present
        sizes = self._histories.unchanged_sizes()
        return {self.RECORD: (FORMAT, numbers, generators, histories, sizes, *self._objects.listing())}

    def find_obstacle(self) -> str | None:
        if self._is_ahead_of_snapshot:
            return "has changed an object in a variable that only the checkpoint of this step has noticed"
        if (path := self._objects.find_missed_change()) is not None:
            return f"has changed {label_of(path)} for the first time since the last checkpoint"
        if (path := self._histories.find_missed_change()) is not None:
            return f"has changed an earlier item of {label_of(path)} since the last checkpoint"
        return None

    # ---- restoring ------------------------------------------------------------------------------------------------

    def prepare(self, record: Any) -> None:
        """Do nothing, because `expect` has read the record before the state was complete."""

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Do nothing, because the frame is written only after the restore."""

    @property
    def _is_new_rank(self) -> bool:
        """Whether this rank has the record of another one, which may have other duties."""
        resume = self._round.resume
        return resume is not None and self._round.rank >= resume.world_size

    def expect(self) -> None:
        """Make `object_entries` those of the round's checkpoint. Raises StateMismatch."""
        if self._round.resume is None:
            return
        if self._saved is None:
            self._saved = _read_record()
        self._generators.begin_restore()
        listing = self._saved.listing
        absent = self._objects.expect(listing, self._scope.read())
        if absent and not self._is_new_rank:
            problem = f"training has changed {named(list(map(label_of, absent)))}, which the script no longer creates"
            refuse_lost_change(LostChange(problem, "To continue, create it under the same name before the loop"))
        self._refuse(listing.lost)

    def return_to(self, moment: tuple[Any, ...]) -> None:
        """Return to the values of a `moment`, and assign the restored objects that existed by then.

        An object that fails here may refer to a later one. `write` tries again.
        """
        numbers, objects, generators, histories = _Moment(*moment)
        if self._saved is not None:
            listing = self._saved.listing
            built = [path for path, is_built in listing.whole.items() if is_built]
            self._objects.assign_whole(listing, [*objects, *built])
            self._generators.write(generators, is_new_rank=self._is_new_rank)
            self._histories.write(histories, self._saved.sizes)
        self._write_numbers(numbers)

    def write(self) -> None:
        """Assign all that the restore has read. Raises StateMismatch."""
        if self._saved is None:
            return
        numbers, generators, listing, histories, sizes = self._saved
        self._saved = None
        self._refuse(self._objects.assign_whole(listing, listing.whole))
        self._histories.write(histories, sizes)
        self._write_numbers(numbers)
        earlier_states = self._generators.write(generators, is_new_rank=self._is_new_rank)
        scope_of(self._round).enter_context(restored(earlier_states))
        if is_later_job():
            fix = "to apply a new value, assign it at the top of the loop's body"
            for line in listed(self.numbers.describe_overridden(numbers), fix):
                log_once(f"restore: {line}", "warning")
        self.read()

    def _write_numbers(self, numbers: Stored) -> None:
        self.numbers.write(numbers)
        for path in numbers:
            self._untouched.pop(path, None)

    def _refuse(self, failures: Mapping[Path, str]) -> None:
        for path, why in failures.items():
            refuse_lost_change(LostChange(_describe_loss(path, why), "Resume from an earlier step", is_lasting=True))


def _read_record() -> _Record:
    """Checkpoints of 0.10.0 and earlier have none."""
    state = read_entry(OWN, Received()).state
    if not state:
        return _Record({}, {}, Listing([], {}, {}))
    version, numbers, *rest = state[LateState.RECORD]
    require_format("the record of the loop's own variables", version, FORMAT, 2, 1)
    if version == 1:
        return _Record(numbers, {}, Listing(*rest))
    if version == 2:
        generators, *listing = rest
        return _Record(numbers, generators, Listing(*listing))
    generators, histories, sizes, *listing = rest
    return _Record(numbers, generators, Listing(*listing), histories, sizes)


def _describe_loss(path: Path, why: str) -> str:
    return f"the object that training has left in the variable {label_of(path)} cannot be stored and restored ({why})"
