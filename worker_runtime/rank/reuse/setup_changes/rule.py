"""Decides which of the variables that a training function's set-up has changed get their first values back.

`args.lr *= world_size` must not be applied twice, but `attempts += 1` and a cached dataset are meant to last. The rule:

    A round trains only if its set-up has not built on the result of an earlier one, unless to count the rounds.

That is checked at the end of each set-up, for each variable that a set-up has ever changed:

1. A variable that was put back must have been changed again. Otherwise something else guards the change.
2. A variable that was left must be unchanged, be assigned without its old value, or have counted by one.
3. With another rank or world size, nothing that an earlier set-up has computed is valid. All but the counters are put
   back. If the set-up then fails, or skips a change that an import or a library has made, a new process takes over.

If the check fails, the round ends before it trains, and the next one has the other value or a new process. So the
choice of what to put back first is only a guess that saves this restart: see `_first_treatment`.

What the training changes is its progress, and stays, unless it is an option that set-up changes too.
"""

import enum
from collections.abc import Container, Mapping
from types import FunctionType
from typing import Any, NamedTuple

from ....cpython.assignments import Assignment, UserCode
from .parts import ENTRIES, ENVIRONMENT
from .snapshot import Difference, Key, Snapshot, Variable
from .values import Items, Missing, Remembered, is_a, is_blank

Place = tuple[int, int]
"""A rank and a world size. Set-up may compute other values in another place."""


class Ending(enum.Enum):
    """How a set-up has ended."""

    TRAINING = enum.auto()
    RETURN = enum.auto()
    """The function has returned without any sign of training, so all of it counts as set-up."""
    FAILURE = enum.auto()
    """The set-up has raised an exception of its own."""
    INTERRUPT = enum.auto()
    """Another rank has failed, so the set-up may have stopped anywhere."""

    @property
    def is_complete(self) -> bool:
        return self in (Ending.TRAINING, Ending.RETURN)


class Treatment(enum.Enum):
    """What happens to a variable before each round."""

    PROGRESS = enum.auto()
    """It stays, because it belongs to the training."""
    COUNT = enum.auto()
    """It stays, because it counts the set-ups."""
    LEAVE = enum.auto()
    """It stays as long as the place is the same."""
    TRY = enum.auto()
    """It is put back, and the next set-up is expected to change it again."""
    START_OVER = enum.auto()
    """It is put back, because it comes from another place."""
    PUT_BACK = enum.auto()

    @property
    def goes_back(self) -> bool:
        return self in (Treatment.TRY, Treatment.START_OVER, Treatment.PUT_BACK)


class Change(NamedTuple):
    """A variable that has been changed.

    Attributes:
        key: That of its first `Difference`.
        first: Its value before the first change.
        place: Where a set-up has last changed it.
        began_blank: It has begun as a placeholder, a zero or a flag.
        may_be_progress: It belongs to the training if the training changes it too.
    """

    variable: Variable
    key: Any
    first: Remembered
    treatment: Treatment
    place: Place
    began_blank: bool
    may_be_progress: bool


class Setup(NamedTuple):
    """What is known about one set-up.

    Attributes:
        differences: What it has changed.
        result: The variables at its end.
        is_longer: Earlier set-ups have seemed to end at an earlier point, such as a ping.
        put_back: The variables that had their first values at its start.
        inherited: The counters of the process's earlier functions.
        seeds: torch's seed after the previous set-up and after this one.
    """

    differences: Mapping[Key, Difference]
    result: Snapshot
    code: UserCode
    ending: Ending
    place: Place
    is_longer: bool
    put_back: Container[Key]
    inherited: Container[Key]
    seeds: tuple[int | None, int | None]


class Review(NamedTuple):
    """The conclusions from one set-up.

    Attributes:
        changes: All that is known now.
        repeated: The variables that the set-up has changed a second time, without a first value in between.
        skipped: The variables that were put back on trial, and that the set-up has not changed again.
        doubtful: The other variables that the set-up has not changed again, and that only a new process gets right.
    """

    changes: dict[Key, Change]
    repeated: list[Variable]
    skipped: list[Variable]
    doubtful: list[Variable]


def in_place(change: Change, place: Place) -> Change:
    """Return the treatment for a round in `place`."""
    if change.place == place or change.treatment not in (Treatment.LEAVE, Treatment.TRY):
        return change
    if change.variable.part is ENVIRONMENT and change.began_blank:
        return change  # libraries add variables once, when they are imported
    return change._replace(treatment=Treatment.START_OVER)


def after_training(known: Mapping[Key, Change], difference: Difference, place: Place) -> Change:
    """Return the treatment of a variable that has changed between two set-ups."""
    variable = difference.variable
    change = known.get(variable.identity)
    if change is None:
        began_blank = _began_blank(difference)
        has_first_value = difference.before is not Missing.LOST and not _holders(known, variable)
        may_be_progress = began_blank or not has_first_value or variable.part is ENVIRONMENT
        first = difference.remembered
        return Change(variable, difference.key, first, Treatment.PROGRESS, place, began_blank, may_be_progress)
    if change.may_be_progress and change.treatment is not Treatment.PUT_BACK:
        return change._replace(treatment=Treatment.PROGRESS)
    return change


def review(known: Mapping[Key, Change], setup: Setup) -> Review:
    """Compare a set-up with what earlier ones have changed."""
    result = Review(dict(known), [], [], [])
    for key, difference in setup.differences.items():
        change = known.get(key)
        if change is None or (change.treatment is Treatment.START_OVER and key in setup.put_back):
            _review_first(result, known, difference, setup)
        elif key in setup.put_back and change.treatment.goes_back:
            result.changes[key] = change._replace(treatment=Treatment.PUT_BACK, place=setup.place)
        elif _is_repeated(change, difference, setup):
            result.changes[key] = change._replace(treatment=Treatment.PUT_BACK, place=setup.place)
            result.repeated.append(change.variable)
        elif change.treatment is Treatment.START_OVER and setup.ending.is_complete:
            result.changes[key] = change._replace(treatment=Treatment.LEAVE, place=setup.place)
        else:
            result.changes[key] = change._replace(place=setup.place)
    if setup.ending is not Ending.INTERRUPT:
        for key in known.keys() - setup.differences.keys():
            _review_unchanged(result, known[key], setup)
    return result


def _holders(known: Mapping[Key, Change], variable: Variable) -> list[Change]:
    """Return the changes that have brought the variable's owner into being, the nearest first."""
    return [known[ancestor.identity] for ancestor in variable.ancestors() if ancestor.identity in known]


def _review_first(result: Review, known: Mapping[Key, Change], difference: Difference, setup: Setup) -> None:
    variable = difference.variable
    began_blank = _began_blank(difference) or variable.identity in setup.inherited
    holders = [holder for holder in _holders(known, variable) if holder.variable.identity not in setup.put_back]
    if holders and not began_blank:
        # An earlier round has created the owner, and may have changed it at once. Only a new owner has the first value.
        began_blank = _step(difference) == 1 and _size_before(difference) == 1
        if not began_blank:
            _review_held(result, holders[0], difference, setup)
            return
    is_lost = difference.remembered.recall() is Missing.LOST
    may_be_progress = began_blank or is_lost or _is_stepped(difference) or variable.part is ENVIRONMENT
    treatment = _first_treatment(difference, setup, began_blank=began_blank)
    change = Change(
        variable, difference.key, difference.remembered, treatment, setup.place, began_blank, may_be_progress
    )
    result.changes[variable.identity] = change


def _review_held(result: Review, holder: Change, difference: Difference, setup: Setup) -> None:
    is_replaced = holder.variable.identity in setup.differences
    if holder.treatment is Treatment.PROGRESS or is_replaced or not setup.ending.is_complete:
        return
    if not _is_assigned_afresh(difference, setup):
        result.changes[holder.variable.identity] = holder._replace(treatment=Treatment.PUT_BACK)
        result.repeated.append(difference.variable)


def _first_treatment(difference: Difference, setup: Setup, *, began_blank: bool) -> Treatment:
    """Guess what the next set-up needs. An option has a value from the start, whereas a cache begins blank."""
    variable = difference.variable
    if _counts(difference, setup, began_blank=began_blank):
        return Treatment.COUNT
    if _is_record(difference):
        return Treatment.PROGRESS
    if _is_zero(difference.before) and Assignment.UPDATE in _assignments(difference, setup):
        began_blank = setup.ending is not Ending.TRAINING  # `seed += rank`, or the sum of a loop that has no pings
    if began_blank or variable.part is ENVIRONMENT:
        return Treatment.LEAVE
    if difference.key is not None and setup.code.is_guarded(difference.key):
        return Treatment.LEAVE
    if not setup.ending.is_complete and (_is_stepped(difference) or is_blank(difference.after)):
        return Treatment.LEAVE  # it may be what makes the set-up fail only once
    is_items = difference.key is None and is_a(difference.after, list)
    is_large = not is_items and not setup.result.is_light(difference.after)
    if is_large or difference.remembered.recall() is Missing.LOST:
        return Treatment.LEAVE
    return Treatment.TRY


def _is_repeated(change: Change, difference: Difference, setup: Setup) -> bool:
    """Whether the set-up has built on the value that an earlier round has left in a variable."""
    if change.variable.identity in setup.put_back or not setup.ending.is_complete:
        return False  # the set-up that leads to training will repeat it too
    if change.treatment is Treatment.PROGRESS:
        return _is_late_option(change, difference, setup)
    if change.began_blank and setup.ending is Ending.RETURN:
        return False  # it may be the progress of a loop that has no pings
    if change.treatment is Treatment.COUNT and _counts(difference, setup, began_blank=change.began_blank):
        return (difference.before, difference.after) == setup.seeds
    return not _is_assigned_afresh(difference, setup)


def _is_late_option(change: Change, difference: Difference, setup: Setup) -> bool:
    """Whether a variable that only the training seemed to change is an option, and not state that set-up restores."""
    if change.may_be_progress or _is_stepped(difference):
        return False
    is_other_setup = setup.is_longer or change.place != setup.place  # `lr *= world_size` changes nothing on one rank
    return is_other_setup and Assignment.UPDATE in _assignments(difference, setup)


def _review_unchanged(result: Review, change: Change, setup: Setup) -> None:
    key = change.variable.identity
    if change.treatment is Treatment.TRY:
        result.changes[key] = change._replace(treatment=Treatment.LEAVE)
        result.skipped.append(change.variable)
    elif _is_doubtful(change, setup):
        result.doubtful.append(change.variable)
        if key in setup.put_back:
            del result.changes[key]


def _is_doubtful(change: Change, setup: Setup) -> bool:
    """Whether something that has stayed in the process may be the reason why the set-up has not changed a variable."""
    is_complete = setup.ending.is_complete
    if change.treatment is Treatment.START_OVER:
        return not is_complete or change.variable.identity not in setup.put_back or not _assignments(change, setup)
    if change.treatment is Treatment.PUT_BACK:
        return is_complete and change.place == setup.place
    may_be_cache = change.treatment is Treatment.COUNT and change.key is None  # a list with one item
    return may_be_cache and is_complete and change.place != setup.place


def _counts(difference: Difference, setup: Setup, *, began_blank: bool) -> bool:
    """Whether the variable counts the set-ups: it rises by one from nothing, or no computation can use it."""
    if began_blank and _step(difference) == 1:
        found = _assignments(difference, setup)
        return Assignment.STEP in found or not found
    if abs(_step(difference)) != 1 or not difference.variable.is_global:
        return False
    return Assignment.STEP in _assignments(difference, setup) and setup.code.only_counts(difference.key)


def _is_assigned_afresh(difference: Difference, setup: Setup) -> bool:
    return _assignments(difference, setup) == {Assignment.FRESH}


def _assignments(change: Change | Difference, setup: Setup) -> set[Assignment]:
    variable = change.variable
    if change.key is None:
        return set()  # an object has been changed in place
    found = setup.code.assignments(change.key, is_global=variable.is_global)
    if variable.is_global and variable.owner.name:  # other modules see an attribute
        found |= setup.code.assignments(change.key, is_global=False)
    return found


def _is_record(difference: Difference) -> bool:
    """Whether a dict has got a numbered entry, or a class or function that an import may have registered."""
    if difference.variable.part is not ENTRIES or difference.before is not Missing.ABSENT:
        return False
    is_definition = is_a(difference.after, FunctionType) and difference.after.__closure__ is None
    return type(difference.key) is int or is_definition or is_a(difference.after, type)


def _began_blank(difference: Difference) -> bool:
    is_flag = type(difference.before) is bool and type(difference.after) is bool
    return is_flag or is_blank(difference.before)


def _is_stepped(difference: Difference) -> bool:
    """Whether an integer has moved by one, or a list has grown or shrunk."""
    step = _step(difference)
    return abs(step) == 1 or (step != 0 and difference.key is None)


def _step(difference: Difference) -> int:
    """Return by how much an integer, or the length of a container, has risen. Returns 0 for other values."""
    before = _size_before(difference)
    after = _size(difference.after)
    if before is None or after is None:
        return 0
    return after - before


def _size_before(difference: Difference) -> int | None:
    if difference.key is None and isinstance(difference.remembered, Items):
        return len(difference.remembered.items)  # even if the items cannot be recalled
    return _size(difference.before)


def _size(value: Any) -> int | None:
    if value is None or value is Missing.ABSENT:
        return 0
    if type(value) is int:
        return value
    if type(value) in (list, tuple):
        return len(value)
    return None


def _is_zero(value: Any) -> bool:
    return type(value) in (int, float) and value == 0
