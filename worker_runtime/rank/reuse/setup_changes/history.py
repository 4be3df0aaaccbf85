"""Applies the rule of `rule.py` to the rounds of one resilient function: takes the snapshots, and puts values back."""

from collections.abc import Container, Iterable
from functools import partial
from types import FunctionType, ModuleType
from typing import Any

from ....cpython.assignments import UserCode
from .own_code import OwnCode
from .parts import CONTENTS, ENVIRONMENT
from .rule import Change, Ending, Place, Review, Setup, Treatment, after_training, in_place, review
from .snapshot import Difference, Key, Snapshot, Variable
from .values import Items, KeptObject, Missing, Remembered, is_a

MAX_NAMES = 8
"""How many variables one line of the log names."""
_NAMED = (Treatment.COUNT, Treatment.TRY)


class SetupHistory:
    """What the set-ups of a function have changed in this process.

    Each round calls `begin_round`, and then `end_setup` and `release` at least once. Only `begin_round`, which is
    never interrupted, writes a variable. An `end_setup` that is interrupted can be called again.
    """

    def __init__(self, call: partial[Any], inherited: Container[Key] = ()) -> None:
        """call: the function with its arguments. inherited: what `counters` has returned for earlier functions."""
        self._call = call
        self._own = OwnCode(_functions_in(call))
        self._inherited = inherited
        self._changes: dict[Key, Change] = {}
        self._seed: int | None = None
        """torch's seed after the latest set-up that has led to training."""
        self._result: Snapshot | None = None
        """The variables at the end of the latest set-up."""
        self._displaced: dict[Key, Remembered] = {}
        """The values that were put back on trial, in case the set-up does not compute them again."""

        # The present round.
        self._place: Place = (0, 0)
        self._given: Container[str] = ()
        self._start: Snapshot | None = None
        self._known: dict[Key, Change] = {}
        self._earlier_seed: int | None = None
        self._put_back: set[Key] = set()

    def begin_round(self, place: Place, given: Container[str]) -> list[Variable]:
        """Put back what the rule demands, and return those variables. given: the round's environment variables."""
        self._given = given
        self._note_training()
        self._place = place
        changes = {key: in_place(change, place) for key, change in self._changes.items()}
        restored: list[Variable] = []
        self._put_back = set()
        for key, change in list(changes.items()):
            if change.treatment is Treatment.TRY and key not in self._displaced and _has_first_value(change):
                del changes[key]  # a hook or an adapter has put it back
                continue
            if self._prepare(change):
                restored.append(change.variable)
            if _has_first_value(change):
                self._put_back.add(key)
        self._start = Snapshot(self._call, self._own)
        self._known = {key: change for key, change in changes.items() if self._start.has(change.variable)}
        self._changes = self._known
        self._earlier_seed = self._seed
        return [variable for variable in restored if variable.identity in self._known]

    def _note_training(self) -> None:
        if self._result is None:
            return
        for key, difference in self._differences(self._result).items():
            self._changes[key] = after_training(self._changes, difference, self._place)
        self._result = None

    def _prepare(self, change: Change) -> bool:
        """Give a variable its value for the next round. Return whether that is the first one, instead of another."""
        variable = change.variable
        if change.treatment is Treatment.TRY:
            self._displaced.setdefault(variable.identity, _kept(variable))
        elif variable.identity in self._displaced:
            displaced = self._displaced.pop(variable.identity)
            if not change.treatment.goes_back:
                variable.write(displaced)
        return change.treatment.goes_back and variable.write(change.first)

    def add_module(self, module: ModuleType) -> None:
        """Note a module that the set-up has just imported."""
        name = vars(module).get("__name__")
        if self._start is not None and self._own.has(name):
            self._start.add_module(str(name), module)

    def end_setup(self, ending: Ending, seed: int | None, *, is_longer: bool) -> Review:
        """Review the set-up, which has given torch this seed. A further call in the same round replaces the result."""
        assert self._start is not None
        differences = self._differences(self._start)
        seeds = (self._earlier_seed, seed)
        result = Snapshot(self._call, self._own)
        code = UserCode(self._start.codes | result.codes)
        setup = Setup(differences, result, code, ending, self._place, is_longer, self._put_back, self._inherited, seeds)
        found = review(self._known, setup)
        result.weaken()
        self._result = result
        self._changes = found.changes
        if ending is Ending.TRAINING and not found.repeated and not found.skipped:
            self._seed = seed
        return found

    def _differences(self, snapshot: Snapshot) -> dict[Key, Difference]:
        return {
            difference.variable.identity: difference
            for difference in snapshot.differences()
            if not self._is_foreign(difference)
        }

    def _is_foreign(self, difference: Difference) -> bool:
        """Whether perdure has set the variable, or torch has wrapped the `step` of an optimizer's class."""
        if difference.variable.part is ENVIRONMENT:
            return difference.key in self._given
        return difference.key == "step" and is_a(difference.after, FunctionType) and hasattr(difference.after, "hooked")

    def release(self) -> None:
        """Drop all that could keep the training's objects alive. After that, only plain values are recalled."""
        if self._start is not None:
            self._start.weaken()
        open_cases = {key for key, change in self._changes.items() if change.treatment is not Treatment.PUT_BACK}
        self._displaced = {key: value for key, value in self._displaced.items() if key in open_cases}

    def lost(self) -> list[Variable]:
        """Return the variables whose first values the next round needs, and which no longer exist."""
        needed = [change for change in self._changes.values() if change.treatment.goes_back]
        return [change.variable for change in needed if change.first.recall() is Missing.LOST]

    def changed(self) -> list[Variable]:
        """Return the options that set-up has changed, and the counters, which might be options too."""
        changes = self._changes.values()
        return [change.variable for change in changes if not change.began_blank or change.treatment in _NAMED]

    def counters(self) -> set[Key]:
        """Return the counters, which the process's next function would otherwise take for options."""
        return {key for key, change in self._changes.items() if change.began_blank and _is_count(change)}


def names_of(variables: Iterable[Variable]) -> str:
    names = sorted({variable.name for variable in variables})
    text = ", ".join(names[:MAX_NAMES])
    if len(names) > MAX_NAMES:
        text += f" and {len(names) - MAX_NAMES} more"
    return text


def _is_count(change: Change) -> bool:
    return change.treatment in (Treatment.COUNT, Treatment.PROGRESS)


def _has_first_value(change: Change) -> bool:
    return change.first.matches(change.variable.read())


def _kept(variable: Variable) -> Remembered:
    value = variable.read()
    if variable.part is CONTENTS and is_a(value, list):
        return Items([KeptObject(item) for item in value])
    return KeptObject(value)


def _functions_in(call: partial[Any]) -> list[object]:
    """Return the training function, and any function that an adapter passes to it in a `partial`."""
    functions: list[object] = []
    values: list[Any] = [call.func, *call.args]
    for value in values:
        if is_a(value, partial):
            functions += _functions_in(value)
    return [call.func, *functions]
