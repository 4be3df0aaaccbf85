"""Finds the script's variables that last from one step to the next, and names them as the advice needs.

A script can pass a variable to perdure's loop only in the function that calls the loop. So a variable of another
function or module is named with its scope, as in `train_one_epoch():total`.
"""

from collections.abc import Iterator, Mapping
from pathlib import Path
from pkgutil import resolve_name
from types import FrameType
from typing import Any

from .fingerprints import Fingerprinter
from .records import OF_FUNCTION, OF_MODULE
from .source import loop_variables
from .tracing import OURS, running_frames

PASSED_VARIABLES = "perdure.worker_runtime.training.state.variables:LoopVariables"
OWN_VARIABLES = "perdure.worker_runtime.training.own_variables.entry:OWN"


_Variables = Iterator[tuple[str, Any]]
"""Names of variables, with their values."""


class LoopCall:
    """A script's call of perdure's loop. Create it during that call.

    Attributes:
        name: The function, such as `perdure.steps`.
        code: The code that contains the call.
        variables: The variables that have a value at the call.
    """

    def __init__(self, name: str, state: Mapping[str, Any]) -> None:
        caller = next(frame for frame in running_frames() if not frame.f_code.co_filename.startswith(OURS))
        self.name = name
        self.code = caller.f_code
        self.variables = {*caller.f_globals, *caller.f_locals}
        # An instance of its own, because reading the loop's could change what a checkpoint contains.
        self._passed = resolve_name(PASSED_VARIABLES)(state)
        self._own: Any = None

    def note_state(self, state: Mapping[str, Any]) -> None:
        """state: what the loop restores, with the entries that it has added."""
        self._own = state.get(resolve_name(OWN_VARIABLES), self._own)

    def saved_variables(self) -> set[str]:
        """Return the variables that the loop saves although the script has not passed them."""
        return set() if self._own is None else self._own.saved_labels

    def passed_values(self) -> dict[str, Any]:
        """Return the present values of the variables that the script has passed, as in `best=best`."""
        self._passed.read()
        return {keyword: self._passed.values[label] for label, keyword in self._passed.keywords.items()}


def add_variables(reader: Fingerprinter, frames: list[FrameType], call: LoopCall | None) -> None:
    """Add the targets of the running loops as the batch, and then the variables that last from step to step."""
    for frame in reversed(frames):
        loop = loop_variables(frame.f_code.co_filename, frame.f_lineno)
        for name in sorted(loop.targets):
            label = "batch" if name == "batch" else f"batch.{name}"
            reader.add_batch(label, frame.f_locals.get(name))
    if call is not None:  # an object is recorded under its first name, which should be one that the script can pass
        frames = sorted(frames, key=lambda frame: frame.f_code is not call.code)
    variables: dict[str, Any] = {}
    for frame in frames:
        for name, value in (*_locals(frame, call), *_globals(frame, frames, call)):
            variables.setdefault(name, value)
    for name, value in variables.items():
        reader.add_variable(name, value)


def _locals(frame: FrameType, call: LoopCall | None) -> _Variables:
    if frame.f_locals is frame.f_globals:
        return
    code = frame.f_code
    loop = loop_variables(code.co_filename, frame.f_lineno)
    omitted = loop.temporaries.difference(code.co_freevars)
    scope = ""
    if call is not None and code is not call.code:
        scope = code.co_name + OF_FUNCTION
    yield from _named(dict(frame.f_locals), scope, omitted)


def _globals(frame: FrameType, frames: list[FrameType], call: LoopCall | None) -> _Variables:
    file = frame.f_code.co_filename
    omitted = frozenset[str]()
    for running in frames:
        if running.f_locals is frame.f_globals:  # the module's own code, which may be in a loop
            omitted = loop_variables(file, running.f_lineno).temporaries
    scope = ""
    if call is not None and file != call.code.co_filename:
        scope = Path(file).stem + OF_MODULE
    yield from _named(dict(frame.f_globals), scope, omitted)


def _named(variables: dict[str, Any], scope: str, omitted: frozenset[str]) -> _Variables:
    for name, value in variables.items():
        if name not in omitted and not name.startswith("__"):
            yield scope + name, value
