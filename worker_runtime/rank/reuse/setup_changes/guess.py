"""Guesses whether a variable that the set-up has changed needs its first value again in the next round.

`args.lr *= world_size` must not be applied twice, but `attempts += 1` and a cached dataset are meant to last. An option
has a value from the start, whereas a cache or a counter begins blank. `check.py` corrects a wrong guess.
"""

import enum
from collections.abc import Container, Mapping
from dataclasses import dataclass
from types import FunctionType
from typing import Any, NamedTuple

from ....cpython.assignments import Assignment, UserCode
from .baseline import Baseline, Difference, Key, Variable
from .parts import ENTRIES, ENVIRONMENT
from .values import Missing, Remembered, is_a, is_blank, is_lost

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


class Role(enum.Enum):
    """What a variable is for, and hence which value the next round gets."""

    PROGRESS = enum.auto()
    """It stays, because it belongs to the training."""
    COUNTER = enum.auto()
    """It stays, because it counts the set-ups."""
    CACHE = enum.auto()
    """It stays as long as the place is the same. Flags are caches too."""
    LIKELY_OPTION = enum.auto()
    """It is put back, but its present value is kept until a second set-up has changed it too."""
    OPTION = enum.auto()
    """It is put back."""


@dataclass
class Change:
    """A variable that has been changed.

    Attributes:
        key: That of its first `Difference`.
        first: Its value before the first change.
        place: Where a set-up has last changed it, or None once the process has left that place.
        began_blank: It has begun as a placeholder, a zero or a flag.
        may_be_progress: It belongs to the training if the training changes it too.
        is_update: The code seems to compute it from its old value, as in `lr *= 2`. This only spares a warning.
        is_put_back: It had its first value when the present round began.
    """

    variable: Variable
    key: Any
    first: Remembered
    place: Place | None
    began_blank: bool
    may_be_progress: bool
    role: Role = Role.PROGRESS
    is_update: bool = False
    is_put_back: bool = False

    @classmethod
    def of(cls, difference: Difference, place: Place) -> "Change":
        variable = difference.variable
        first = difference.remembered
        is_flag = type(difference.before) is bool and type(difference.after) is bool
        began_blank = is_flag or is_blank(difference.before)
        may_be_progress = began_blank or is_lost(first) or variable.part is ENVIRONMENT
        return cls(variable, difference.key, first, place, began_blank, may_be_progress)

    @property
    def is_stale(self) -> bool:
        """Whether it is a cache that no set-up has filled since the process has moved to another place."""
        return self.role is Role.CACHE and self.place is None

    @property
    def goes_back(self) -> bool:
        return self.is_stale or self.role in (Role.LIKELY_OPTION, Role.OPTION)

    def leave_place(self) -> None:
        if self.variable.part is ENVIRONMENT and self.began_blank:
            return  # libraries add variables once, when they are imported
        if self.role in (Role.CACHE, Role.LIKELY_OPTION):
            self.role = Role.CACHE
            self.place = None

    def has_first_value(self) -> bool:
        return self.first.matches(self.variable.read())


class Setup(NamedTuple):
    """What is known about one set-up.

    Attributes:
        differences: What it has changed.
        result: The variables at its end.
        is_longer: Earlier set-ups have seemed to end at an earlier point, such as a ping.
        is_replaceable: A new process could take over after this round.
        inherited: The counters of the process's earlier functions.
        seeds: torch's seed after the previous set-up and after this one.
    """

    differences: Mapping[Key, Difference]
    result: Baseline
    code: UserCode
    ending: Ending
    place: Place
    is_longer: bool
    is_replaceable: bool
    inherited: Container[Key]
    seeds: tuple[int | None, int | None]

    def assignments(self, change: Change | Difference) -> set[Assignment]:
        """Return the ways in which the user's code assigns the variable."""
        if change.key is None:
            return set()  # an object has been changed in place
        variable = change.variable
        found = self.code.assignments(change.key, is_global=variable.is_global)
        if variable.is_global and variable.owner.name:  # other modules see an attribute
            found |= self.code.assignments(change.key, is_global=False)
        return found

    def counts(self, difference: Difference, *, began_blank: bool) -> bool:
        """Return whether the variable counts the set-ups: it rises by one from nothing, or no computation uses it."""
        if abs(difference.step) != 1:
            return False
        found = self.assignments(difference)
        if began_blank and difference.step == 1:
            return Assignment.STEP in found or not found
        return difference.variable.is_global and Assignment.STEP in found and self.code.only_counts(difference.key)


def guess_role(difference: Difference, setup: Setup, *, began_blank: bool) -> Role:
    """Return the role of a variable that a set-up has changed for the first time."""
    if setup.counts(difference, began_blank=began_blank):
        return Role.COUNTER
    if _is_record(difference):
        return Role.PROGRESS
    began_as_zero = type(difference.before) in (int, float) and difference.before == 0
    if began_as_zero and Assignment.UPDATE in setup.assignments(difference):
        began_blank = setup.ending is not Ending.TRAINING  # `seed += rank`, or the sum of a loop that has no pings
    if began_blank or difference.variable.part is ENVIRONMENT or is_lost(difference.remembered):
        return Role.CACHE
    if difference.key is not None and setup.code.is_guarded(difference.key):
        return Role.CACHE
    if not setup.ending.is_complete and (difference.is_stepped or is_blank(difference.after)):
        return Role.CACHE  # it may be what makes the set-up fail only once
    is_items = difference.key is None and is_a(difference.after, list)
    if is_items or setup.result.is_light(difference.after):
        return Role.LIKELY_OPTION
    return Role.CACHE


def _is_record(difference: Difference) -> bool:
    """Whether a dict has got a numbered entry, or a class or function that an import may have registered."""
    if difference.variable.part is not ENTRIES or difference.before is not Missing.ABSENT:
        return False
    is_definition = is_a(difference.after, FunctionType) and difference.after.__closure__ is None
    return type(difference.key) is int or is_definition or is_a(difference.after, type)
