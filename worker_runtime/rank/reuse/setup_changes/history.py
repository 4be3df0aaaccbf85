"""Takes the baselines around each set-up of one resilient function, and puts values back between its rounds."""

from collections.abc import Container, Iterable
from functools import partial
from types import FunctionType, ModuleType
from typing import Any

from .....protocol.host.text import first_few
from ....cpython.assignments import UserCode
from .baseline import Baseline, Difference, Key, Variable
from .check import Check
from .guess import Change, Ending, Place, Role, Setup
from .own_code import OwnCode
from .parts import CONTENTS, ENVIRONMENT
from .values import Items, Kept, Remembered, is_a, is_lost, is_plain

MAX_NAMES = 8
"""How many variables one line of the log names."""
_COUNTING = (Role.COUNTER, Role.PROGRESS)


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
        self._result: Baseline | None = None
        """The variables at the end of the latest set-up."""
        self._displaced: dict[Key, Remembered] = {}
        """The former values of the likely options, in case the set-up does not compute them again."""

        # The present round.
        self._place: Place = (0, 0)
        self._given: Container[str] = ()
        self._start: Baseline | None = None
        self._known: dict[Key, Change] = {}
        self._earlier_seed: int | None = None

    def find_own_modules(self) -> None:
        self._own.modules()

    def begin_round(self, place: Place, given: Container[str]) -> list[Variable]:
        """Put values back, and return the variables for which the script may not expect that.

        given: the round's environment variables.
        """
        self._given = given
        self._note_training()
        self._place = place
        restored = [change.variable for change in list(self._changes.values()) if self._prepare(change)]
        self._start = Baseline(self._call, self._own)
        self._known = {key: change for key, change in self._changes.items() if self._start.has(change.variable)}
        self._changes = self._known
        self._earlier_seed = self._seed
        return list(filter(self._start.has, restored))

    def _note_training(self) -> None:
        """Record what has changed since the end of the latest set-up."""
        if self._result is None:
            return
        for key, difference in self._differences(self._result).items():
            change = self._changes.get(key)
            if change is None:
                change = Change.of(difference, self._place)
                change.may_be_progress |= not self._changes.keys().isdisjoint(change.variable.ancestors())
                self._changes[key] = change
            elif change.may_be_progress and change.role is not Role.OPTION:
                change.role = Role.PROGRESS
        self._result = None

    def _prepare(self, change: Change) -> bool:
        """Give a variable its value for the next round. Return whether that undoes what may be meant to last."""
        variable = change.variable
        key = variable.identity
        if key in self._displaced:
            variable.write(self._displaced.pop(key))
        if change.place != self._place:
            change.leave_place()
        if change.role is Role.LIKELY_OPTION:
            if change.has_first_value():
                del self._changes[key]  # a hook or an adapter has put it back
            else:
                self._displaced[key] = _kept(variable)
        is_data_cache = change.is_stale and not is_plain(variable.read())
        is_restored = change.goes_back and variable.write(change.first)
        change.is_put_back = change.has_first_value()
        return is_restored and not is_data_cache and not change.is_update

    def add_module(self, module: ModuleType) -> None:
        """Note a module that the set-up has just imported."""
        name = vars(module).get("__name__")
        if self._start is not None and self._own.has(name):
            self._start.add_module(str(name), module)

    def end_setup(self, ending: Ending, seed: int | None, *, is_longer: bool, is_replaceable: bool) -> Check:
        """Check the set-up, which has given torch this seed. A further call in the same round replaces the result."""
        assert self._start is not None
        differences = self._differences(self._start)
        seeds = (self._earlier_seed, seed)
        result = Baseline(self._call, self._own)
        code = UserCode(self._start.codes | result.codes)
        setup = Setup(differences, result, code, ending, self._place, is_longer, is_replaceable, self._inherited, seeds)
        found = Check(self._known, setup)
        result.weaken()
        self._result = result
        self._changes = found.changes
        if ending is Ending.TRAINING and not found.repeated and not found.skipped:
            self._seed = seed
        return found

    def _differences(self, baseline: Baseline) -> dict[Key, Difference]:
        return {
            difference.variable.identity: difference
            for difference in baseline.differences()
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
        open_cases = {key for key, change in self._changes.items() if change.role is not Role.OPTION}
        self._displaced = {key: value for key, value in self._displaced.items() if key in open_cases}

    def lost(self) -> list[Variable]:
        """Return the variables whose first values the next round needs, and which no longer exist."""
        needed = [change for change in self._changes.values() if change.goes_back]
        return [change.variable for change in needed if is_lost(change.first)]

    def counters(self) -> set[Key]:
        """Return the counters, which the process's next function would otherwise take for options."""
        return {key for key, change in self._changes.items() if change.began_blank and change.role in _COUNTING}


def names_of(variables: Iterable[Variable]) -> str:
    names = sorted({variable.name for variable in variables})
    return first_few(names, MAX_NAMES)


def _kept(variable: Variable) -> Remembered:
    value = variable.read()
    if variable.part is CONTENTS and is_a(value, list):
        return Items([Kept(item) for item in value])
    return Kept(value)


def _functions_in(call: partial[Any]) -> list[object]:
    """Return the training function, and any function that an adapter passes to it in a `partial`."""
    functions: list[object] = []
    values: list[Any] = [call.func, *call.args]
    for value in values:
        if is_a(value, partial):
            functions += _functions_in(value)
    return [call.func, *functions]
