"""Applies the rule of `rule.py` to the rounds of one resilient function: takes the snapshots, and puts values back."""

from collections.abc import Container, Iterable
from functools import partial
from types import ModuleType
from typing import Any

from .own_code import OwnCode
from .parts import CONTENTS, ENVIRONMENT
from .rule import Change, Ending, Place, Review, Setup, Treatment, after_training, in_place, review
from .snapshot import Key, Snapshot, Variable
from .values import Items, KeptObject, Missing, Remembered, is_a

MAX_NAMES = 8
"""How many variables one line of the log names."""


class SetupHistory:
    """What the set-ups of a function have changed in this process.

    Each round calls `begin_round`, then `end_setup` at least once, and then `release`.
    """

    def __init__(self, call: partial[Any], inherited: Container[Key] = ()) -> None:
        """call: the function with its arguments. inherited: what `kept` has returned for earlier functions."""
        self._call = call
        self._own = OwnCode(_functions_in(call))
        self._inherited = inherited
        self._changes: dict[Key, Change] = {}
        self._trained: set[Key] = set()
        self._starts_over = False
        self._seed: int | None = None
        """torch's seed after the latest set-up that has led to training."""
        self._result: Snapshot | None = None
        """The variables at the end of the latest set-up."""

        # The present round.
        self._place: Place = (0, 0)
        self._start: Snapshot | None = None
        self._known: dict[Key, Change] = {}
        self._earlier_seed: int | None = None
        self._put_back: set[Key] = set()
        self._displaced: dict[Key, Remembered] = {}
        """The values that were put back on trial, in case the set-up does not compute them again."""

    def begin_round(self, place: Place) -> list[Variable]:
        """Put back what earlier set-ups have overwritten, and return those variables."""
        self._note_training()
        changes = {key: in_place(change, place) for key, change in self._changes.items()}
        self._put_back = set()
        displaced = self._displaced
        self._displaced = {}
        for key, change in changes.items():
            if key in displaced and change.treatment in (Treatment.LEAVE, Treatment.TRY_PUTTING_BACK):
                change.variable.write(displaced[key])
            if self._goes_back(change) and change.first.recall() is not Missing.LOST:
                self._restore(change)
        restored = [change.variable for key, change in changes.items() if key in self._put_back]
        if self._starts_over:
            changes = {key: change for key, change in changes.items() if key not in self._put_back}
            self._starts_over = False
        self._place = place
        self._start = Snapshot(self._call, self._own)
        self._known = {key: change for key, change in changes.items() if self._start.has(change.variable)}
        self._changes = self._known
        self._earlier_seed = self._seed
        return [variable for variable in restored if self._start.has(variable)]

    def _note_training(self) -> None:
        if self._result is None:
            return
        self._trained.update(difference.variable.identity for difference in self._result.differences())
        self._result = None
        for key in self._trained & self._changes.keys():
            self._changes[key] = after_training(self._changes[key])

    def _goes_back(self, change: Change) -> bool:
        if self._starts_over and change.variable.part is not ENVIRONMENT:
            return True
        return change.treatment in (Treatment.PUT_BACK, Treatment.TRY_PUTTING_BACK)

    def _restore(self, change: Change) -> None:
        variable = change.variable
        if change.treatment is Treatment.TRY_PUTTING_BACK and not self._starts_over:
            self._displaced[variable.identity] = _kept(variable)
        variable.write(change.first)
        self._put_back.add(variable.identity)

    def add_module(self, module: ModuleType) -> None:
        """Note a module that the set-up has just imported."""
        name = vars(module).get("__name__")
        if self._start is not None and self._own.has(name):
            self._start.add_module(str(name), module)

    def end_setup(self, ending: Ending, seed: int | None) -> Review:
        """Review the set-up, which has given torch this seed. A further call in the same round replaces the result."""
        assert self._start is not None
        differences = {difference.variable.identity: difference for difference in self._start.differences()}
        seeds = (self._earlier_seed, seed)
        result = Snapshot(self._call, self._own)
        setup = Setup(differences, result, ending, self._place, self._put_back, self._trained, self._inherited, seeds)
        found = review(self._known, setup)
        result.weaken()
        self._result = result
        self._changes = found.changes
        self._starts_over = found.starts_over
        if ending is Ending.TRAINING and not found.repeated and not found.skipped:
            self._seed = seed
        return found

    def release(self) -> None:
        """Drop all that could keep the training's objects alive. `end_setup` cannot be called again in this round."""
        if self._start is not None:
            self._start.weaken()
            self._start = None
        open_cases = {key for key, change in self._changes.items() if change.treatment is not Treatment.PUT_BACK}
        self._displaced = {key: value for key, value in self._displaced.items() if key in open_cases}

    def lost(self) -> list[Variable]:
        """Return the variables whose first values the next round needs, and which no longer exist."""
        needed = [change for change in self._changes.values() if self._goes_back(change)]
        needed = [change for change in needed if self._starts_over or change.treatment is Treatment.PUT_BACK]
        return [change.variable for change in needed if change.first.recall() is Missing.LOST]

    def changed(self) -> list[Variable]:
        """Return the options that set-up has changed, and the counters and lists that might be options too."""
        return [change.variable for change in self._changes.values() if _is_worth_naming(change)]

    def kept(self) -> set[Key]:
        """Return the counters and caches, which the process's next function would otherwise take for options."""
        return {key for key, change in self._changes.items() if change.treatment is Treatment.KEEP}


def names_of(variables: Iterable[Variable]) -> str:
    names = sorted({variable.name for variable in variables})
    text = ", ".join(names[:MAX_NAMES])
    if len(names) > MAX_NAMES:
        text += f" and {len(names) - MAX_NAMES} more"
    return text


def _kept(variable: Variable) -> Remembered:
    value = variable.read()
    if variable.part is CONTENTS and value is not Missing.LOST:
        return Items([KeptObject(item) for item in value])
    return KeptObject(value)


def _is_worth_naming(change: Change) -> bool:
    if change.treatment is not Treatment.KEEP:
        return True
    return change.variable.part is CONTENTS or (change.is_tally and type(change.variable.read()) is int)


def _functions_in(call: partial[Any]) -> list[object]:
    """Return the training function, and any function that an adapter passes to it in a `partial`."""
    functions: list[object] = []
    values: list[Any] = [call.func, *call.args]
    for value in values:
        if is_a(value, partial):
            functions += _functions_in(value)
    return [call.func, *functions]
