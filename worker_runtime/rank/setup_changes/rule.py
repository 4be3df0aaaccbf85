"""Decides which of the variables that a training function's set-up has changed get their first values back.

`args.lr *= world_size` must not be applied twice, but `attempts += 1` and a cached dataset are meant to last. The rule:

    What set-up overwrites is put back before the next round. What it fills in or counts stays.

A cache or a record begins empty, a counter begins at zero and rises by one, and a flag is a bool. An option has a value
from the start. What only the training changes is never touched.

The form of a change cannot prove what the script means, so it only chooses what to try first. The next set-up is the
evidence: it has to change each variable that was put back, and none of the options that were left. If it does
otherwise, as under `if not is_scaled:`, the round ends before it trains, and the next one gets the other value. If
that value no longer exists, the process is replaced.
"""

import enum
import math
from collections.abc import Container, Mapping
from typing import Any, NamedTuple

from .parts import CONTENTS, ENVIRONMENT
from .snapshot import Difference, Key, Snapshot, Variable
from .values import Items, Missing, Remembered, is_empty, is_plain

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


_UNFINISHED = (Ending.FAILURE, Ending.INTERRUPT)


class Treatment(enum.Enum):
    """What happens to a variable before each round."""

    KEEP = enum.auto()
    """It is a cache, a counter, a flag or a record, which any set-up may change."""
    LEAVE = enum.auto()
    """It is an option that set-up is expected to change only once in a process."""
    TRY_PUTTING_BACK = enum.auto()
    """It is an option that the next set-up is expected to change again."""
    PUT_BACK = enum.auto()


class Change(NamedTuple):
    """A variable that a set-up has changed.

    Attributes:
        first: Its value before the first change.
        place: Where a set-up has last changed it.
        is_tally: It is a counter or a record if the training changes it too.
        is_default: Set-up has replaced None by a plain value, which may depend on the place.
        is_repeated: More than one set-up has changed it.
    """

    variable: Variable
    first: Remembered
    treatment: Treatment
    place: Place
    is_tally: bool
    is_default: bool
    is_repeated: bool = False


class Review(NamedTuple):
    """The conclusions from one set-up.

    Attributes:
        changes: All that is known now.
        repeated: The variables that the set-up has changed a second time, without a first value in between.
        skipped: The variables that were put back, and that the set-up has not changed again.
        starts_over: Those may have been skipped either because of the new place or because of a variable that stays.
            Only the state of a new process gives the right values.
    """

    changes: dict[Key, Change]
    repeated: list[Variable]
    skipped: list[Variable]
    starts_over: bool


class Setup(NamedTuple):
    """What is known about one set-up.

    Attributes:
        differences: What it has changed.
        result: The variables at its end.
        put_back: The variables that had their first values at its start.
        trained: The variables that were ever changed between two set-ups.
        inherited: The counters and caches of the process's earlier functions.
        seeds: torch's seed after the previous set-up and after this one.
    """

    differences: Mapping[Key, Difference]
    result: Snapshot
    ending: Ending
    place: Place
    put_back: Container[Key]
    trained: set[Key]
    inherited: Container[Key]
    seeds: tuple[int | None, int | None]


def review(known: Mapping[Key, Change], setup: Setup) -> Review:
    """Compare a set-up with what earlier ones have changed."""
    result = Review(dict(known), [], [], starts_over=False)
    for key, difference in setup.differences.items():
        if key in known:
            _review_again(result, known[key], difference, setup)
        elif key not in setup.trained:
            _review_first(result, known, difference, setup)
    if setup.ending is Ending.INTERRUPT:
        return result
    unchanged = [known[key] for key in known.keys() - setup.differences.keys()]
    for change in unchanged:
        if change.treatment is Treatment.TRY_PUTTING_BACK and change.place == setup.place:
            result.changes[change.variable.identity] = change._replace(treatment=Treatment.LEAVE)
            result.skipped.append(change.variable)
    doubtful = [change.variable for change in unchanged if _is_doubtful(change, known, setup)]
    result.skipped.extend(doubtful)
    return result._replace(starts_over=bool(doubtful))


def after_training(change: Change) -> Change:
    """Return the treatment of a variable that the training changes too, so that a set-up proves nothing about it."""
    if change.treatment is Treatment.TRY_PUTTING_BACK and not change.is_tally:
        return change._replace(treatment=Treatment.PUT_BACK)
    if change.treatment is Treatment.PUT_BACK:
        return change
    return change._replace(treatment=Treatment.KEEP, is_default=False)


def in_place(change: Change, place: Place) -> Change:
    """Return the treatment for a round in `place`. An option from another place has to be computed again."""
    if change.place != place and (change.treatment is Treatment.LEAVE or change.is_default):
        return change._replace(treatment=Treatment.TRY_PUTTING_BACK, is_default=False)
    return change


def _review_first(result: Review, known: Mapping[Key, Change], difference: Difference, setup: Setup) -> None:
    variable = difference.variable
    treatment = _first_treatment(difference, setup)
    is_tally = _is_tally(difference)
    ancestors = [ancestor.identity for ancestor in variable.ancestors()]
    if not setup.trained.isdisjoint(ancestors):
        return  # the training has created its owner
    cache = next((known[key] for key in ancestors if key in known and key not in setup.put_back), None)
    if cache is None:
        change = Change(variable, difference.remembered, treatment, setup.place, is_tally, _is_default(difference))
        result.changes[variable.identity] = change
        return

    # An earlier set-up has created the owner, and may have changed it at once. So only a new owner has the first value.
    is_replaced = cache.variable.identity in setup.differences
    if treatment is not Treatment.KEEP and is_plain(difference.after) and not is_tally and not is_replaced:
        result.changes[cache.variable.identity] = cache._replace(treatment=Treatment.PUT_BACK, is_default=False)
        result.repeated.append(variable)


def _first_treatment(difference: Difference, setup: Setup) -> Treatment:
    if _is_filled_or_counted(difference):
        return Treatment.KEEP
    is_counted = _step(difference.before, difference.after) == 1
    if difference.variable.identity in setup.inherited and (is_counted or not is_plain(difference.after)):
        return Treatment.KEEP
    if _is_zero(difference.before) and setup.ending is not Ending.TRAINING:
        return Treatment.KEEP  # it may be the progress of a loop that perdure cannot see
    if difference.variable.part is ENVIRONMENT:
        return Treatment.LEAVE  # libraries change it once, when they are imported
    if setup.ending in _UNFINISHED and _is_used_up(difference):
        return Treatment.LEAVE  # it may be what makes the set-up fail only once
    can_go_back = difference.remembered.recall() is not Missing.LOST
    is_large = difference.variable.part is not CONTENTS and not setup.result.is_light(difference.after)
    if is_large or not can_go_back:
        return Treatment.LEAVE
    return Treatment.TRY_PUTTING_BACK


def _review_again(result: Review, change: Change, difference: Difference, setup: Setup) -> None:
    key = change.variable.identity
    change = change._replace(is_repeated=True, place=setup.place, treatment=_next_treatment(change, difference, setup))
    if change.treatment is Treatment.PUT_BACK:
        change = change._replace(is_default=False)
        if key not in setup.put_back:
            result.repeated.append(change.variable)
    result.changes[key] = change


def _next_treatment(change: Change, difference: Difference, setup: Setup) -> Treatment:
    if change.variable.identity in setup.put_back:
        return Treatment.PUT_BACK
    if change.treatment is Treatment.KEEP and not _acts_as_option(change, difference, setup):
        return Treatment.KEEP
    if change.treatment is Treatment.LEAVE and setup.ending in _UNFINISHED and _is_used_up(difference):
        return Treatment.LEAVE
    return Treatment.PUT_BACK


def _acts_as_option(change: Change, difference: Difference, setup: Setup) -> bool:
    """Whether a further change of a variable shows that it is no counter, flag or record after all."""
    if change.variable.identity in setup.trained or setup.ending is not Ending.TRAINING:
        return False
    if _step(difference.before, difference.after) and (difference.before, difference.after) == setup.seeds:
        return True  # such as `seed += rank` on rank 1
    if change.is_repeated or change.place != setup.place:
        return False
    if _is_flag(difference):
        return True  # it is toggled
    return not _is_zero(change.first.recall()) and _is_scaled(difference)


def _is_doubtful(change: Change, known: Mapping[Key, Change], setup: Setup) -> bool:
    """Whether a set-up in a new place may have skipped an option only because of a variable that has stayed."""
    if change.treatment is not Treatment.TRY_PUTTING_BACK or change.place == setup.place:
        return False
    if setup.ending is Ending.FAILURE:
        return False
    if change.variable.identity not in setup.put_back:
        return True
    return any(key not in setup.put_back and other.variable.part is not ENVIRONMENT for key, other in known.items())


# ---- the forms of a change ------------------------------------------------------------------------------------------


def _is_filled_or_counted(difference: Difference) -> bool:
    remembered = difference.remembered
    if not isinstance(remembered, Items):
        return _fills_or_counts(difference.before, difference.after)
    if not remembered.items:
        return True
    if len(remembered.items) != len(difference.after):
        return False
    pairs = zip(remembered.items, difference.after, strict=True)  # as in `attempts[0] += 1`
    return all(item.matches(after) or _fills_or_counts(item.recall(), after) for item, after in pairs)


def _fills_or_counts(before: Any, after: Any) -> bool:
    if is_empty(before) or (type(before) is bool and type(after) is bool):
        return True
    return _step(before, after) == 1 and before == 0


def _is_default(difference: Difference) -> bool:
    """Whether a placeholder for an option has got a value, as in `if args.batch_size is None:`."""
    if difference.before is Missing.ABSENT or not is_empty(difference.before) or not is_plain(difference.after):
        return False
    return not _is_flag(difference) and _step(difference.before, difference.after) != 1


def _is_scaled(difference: Difference) -> bool:
    """Whether a number, or an environment variable's, has been multiplied or divided by an integer. A clock is not."""
    if _step(difference.before, difference.after) == 1 or not is_plain((difference.before, difference.after)):
        return False
    try:
        smaller, larger = sorted(abs(float(value)) for value in (difference.before, difference.after))
        factor = larger / smaller
        return factor > 1.5 and math.isclose(factor, round(factor))
    except (TypeError, ValueError, ArithmeticError):
        return False


def _is_tally(difference: Difference) -> bool:
    """Whether the change has added to a sum or a list, has counted, or has assigned an object."""
    if isinstance(difference.remembered, Items):
        return difference.remembered.begins(difference.after) or _is_used_up(difference)
    if _is_zero(difference.before) or _step(difference.before, difference.after) in (1, -1):
        return True
    return not is_plain(difference.before)


def _is_used_up(difference: Difference) -> bool:
    """Whether the change has counted down, has taken an item, or has emptied the variable."""
    if isinstance(difference.remembered, Items):
        return len(difference.after) < len(difference.remembered.items)
    return _step(difference.before, difference.after) == -1 or is_empty(difference.after)


def _step(before: Any, after: Any) -> int | None:
    if type(before) is int and type(after) is int:
        return after - before
    return None


def _is_flag(difference: Difference) -> bool:
    return type(difference.after) is bool


def _is_zero(value: Any) -> bool:
    return type(value) in (int, float) and value == 0
