"""Finds the end of each round's set-up, ends a round that would train with wrong values, and writes the log lines.

Set-up ends when the loop of `round.steps` begins. A function without that loop ends it before the first update of a
torch optimizer, or else with its first ping. A set-up may also ping or update, so a later sign moves the end, and
further rounds wait for the strongest sign that the function has given.
"""

import enum
import functools
import sys
from collections.abc import Callable, Container
from importlib.machinery import SourceFileLoader
from threading import current_thread, main_thread
from types import ModuleType
from typing import Any, ClassVar

from .....protocol.host.notes import Warn
from .....protocol.patching.patches import Patches
from .baseline import Key
from .check import Check
from .guess import Ending, Place
from .history import SetupHistory, names_of
from .values import is_a

OPTIMIZERS = "torch.optim.optimizer"
FIX = "compute it in a local variable, or before the function is called"
FIX_TO_LAST = "to make a later round differ, as in what it loads, test `round.index` or look for the file"


class SetupRepeated(RuntimeError):
    """The set-up of a reused process has produced other values than that of a new process would."""


class _Sign(enum.IntEnum):
    """A sign that the training begins, from the weakest to the strongest."""

    NONE = enum.auto()
    PING = enum.auto()
    UPDATE = enum.auto()
    LOOP = enum.auto()


class SetupWatch:
    """Follows the set-ups of one call of a resilient function."""

    _counters: ClassVar[set[Key]] = set()
    """The counters of the process's earlier functions."""

    def __init__(self, call: functools.partial[Any], warn: Warn) -> None:
        """call: the function with its arguments. The log shows each text of `warn` only once."""
        self._history = SetupHistory(call, self._counters)
        self._warn = warn
        self._patches = Patches()
        self._strongest = _Sign.NONE
        """The strongest sign of the earlier rounds."""

        # The present round.
        self._is_running = False
        self._sign = _Sign.NONE
        """The latest sign at which the set-up has been reviewed, or is being reviewed."""
        self._is_reviewed = False
        self._is_replaceable = True
        self._report_doubt = warn
        self._seed: int | None = None
        self._problem = ""
        self._doubt = ""
        """Why only a new process is known to have the right values."""

    def prepare(self) -> None:
        """Sort the imported modules into the user's and the libraries', which the first round would otherwise do."""
        self._history.find_own_modules()

    def begin_round(self, place: Place, given: Container[str], report_doubt: Warn, *, is_replaceable: bool) -> None:
        """Prepare the variables for a round.

        given: the environment variables that perdure sets for each round.
        report_doubt: adds to the job's verdict that this round may not be exact.
        is_replaceable: a new process could take over after this round.
        """
        restored = self._history.begin_round(place, given)
        if restored:
            self._warn(
                f"perdure has undone the set-up's change of {names_of(restored)}, so that the set-up runs as in a new "
                f"process; {FIX_TO_LAST}; otherwise, {FIX}"
            )
        self._report_doubt = report_doubt
        self._strongest = max(self._strongest, self._sign)
        self._is_running = True
        self._sign = _Sign.NONE
        self._is_reviewed = False
        self._is_replaceable = is_replaceable
        self._seed = None
        self._problem = ""
        self._doubt = ""
        self._patches.decorate(SourceFileLoader, "exec_module", self._noting_imports)
        self._patches.when_imported(OPTIMIZERS, self._watch_optimizers)

    def note_seed(self) -> None:
        """Record torch's seed before a restore replaces it."""
        torch: Any = sys.modules.get("torch")
        if self._seed is None and hasattr(torch, "initial_seed"):
            self._seed = torch.initial_seed()

    def on_loop(self) -> None:
        self._note_sign(_Sign.LOOP)
        self._patches.close()

    def on_early_ping(self) -> None:
        self._note_sign(_Sign.PING)
        if self._sign is _Sign.UPDATE:
            self._patches.close()  # the optimizer's hook could not remove itself

    def on_return(self) -> None:
        if self._is_running and self._sign is _Sign.NONE:
            self._review(Ending.RETURN)
        self._raise_problem()

    def end_round(self, *, has_own_fault: bool) -> None:
        """Call this once the function has exited, and before any hook cleans up."""
        self._patches.close()
        ending = Ending.INTERRUPT
        if self._sign is not _Sign.NONE:
            ending = Ending.TRAINING  # an interrupt may have cut that review short
        elif has_own_fault:
            ending = Ending.FAILURE
        if self._is_running and not self._is_reviewed:
            self._review(ending)
        self._is_running = False
        self._history.release()

    def why_replace(self) -> str:
        """Return why only a new process can run the next round, or an empty string."""
        if not self._is_replaceable:
            return ""
        lost = self._history.lost()
        if not lost:
            return self._doubt
        return f"its set-up changes {names_of(lost)}, and the first value cannot be put back; {FIX}"

    def close(self) -> None:
        """Call this after the function's last round."""
        self._patches.close()
        self._counters.update(self._history.counters())

    def _noting_imports(self, original: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(original)
        def exec_module(loader: object, module: ModuleType) -> None:
            original(loader, module)
            is_set_up = self._is_running and self._sign < _Sign.UPDATE
            if is_set_up and is_a(module, ModuleType) and current_thread() is main_thread():
                self._history.add_module(module)

        return exec_module

    def _watch_optimizers(self, module: Any) -> None:
        self._patches.enter_context(module.register_optimizer_step_pre_hook(self._before_update))

    def _before_update(self, optimizer: Any, *_: object) -> None:
        if self._sign >= _Sign.UPDATE and not self._problem:
            return
        # torch's `get_state_dict` creates an optimizer's state by a step with a learning rate of 0.
        if current_thread() is main_thread() and not all(map(_has_zero_rate, optimizer.param_groups)):
            self._note_sign(_Sign.UPDATE)

    def _note_sign(self, sign: _Sign) -> None:
        if self._is_running and sign > self._sign and sign >= self._strongest:
            self._is_reviewed = False
            self._sign = sign
            self._review(Ending.TRAINING)
            if sign >= _Sign.UPDATE:
                self._history.release()
        self._raise_problem()

    def _review(self, ending: Ending) -> None:
        self.note_seed()
        is_longer = self._sign > self._strongest
        found = self._history.end_setup(ending, self._seed, is_longer=is_longer, is_replaceable=self._is_replaceable)
        self._problem = _describe(found)
        self._doubt = ""
        if found.doubtful:
            self._doubt = (
                f"only a new process is sure to have the right value of {names_of(found.doubtful)}, which an earlier "
                f"set-up has changed; {FIX}"
            )
        if self._is_replaceable:
            self._problem = self._problem or self._doubt
        elif self._doubt and ending.is_complete and not self._problem:
            self._report_doubt(self._doubt)
        self._is_reviewed = True

    def _raise_problem(self) -> None:
        """Raise at each opportunity, in case the script catches the error."""
        if self._problem:
            raise SetupRepeated(self._problem)


def _has_zero_rate(group: dict[str, Any]) -> bool:
    rate = group.get("lr", 1)
    return bool(rate == 0)


def _describe(found: Check) -> str:
    """Return why the round must not train, or an empty string."""
    if found.repeated:
        return (
            f"set-up has changed {names_of(found.repeated)} a second time, which a new process would not do. The next "
            f"round starts with the first value; to avoid this restart, {FIX}"
        )
    if found.skipped:
        return (
            f"set-up has not changed {names_of(found.skipped)} again after perdure had put the first value back. The "
            f"next round corrects that; to avoid this restart, {FIX}"
        )
    return ""
