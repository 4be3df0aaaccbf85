"""Finds the end of each round's set-up, ends a round that would train with wrong values, and writes the log lines.

Set-up ends when the loop of `round.steps` begins, or before the first update of a torch optimizer. A function that has
neither ends it with its first ping. Pings do not count once a round has shown that one of the others follows, because
a script may also ping during its set-up.
"""

import functools
import sys
from collections.abc import Callable
from importlib.machinery import SourceFileLoader
from threading import current_thread, main_thread
from types import ModuleType
from typing import Any, ClassVar

from ....protocol.patching.patches import Patches
from .history import SetupHistory, names_of
from .rule import Ending, Review
from .snapshot import Key, Variable
from .values import is_a

OPTIMIZERS = "torch.optim.optimizer"
FIX = "compute it in a local variable, or before the function is called"


class SetupRepeated(RuntimeError):
    """The set-up of a reused process has produced other values than that of a new process would."""


class SetupWatch:
    """Follows the set-ups of one call of a resilient function."""

    _kept: ClassVar[set[Key]] = set()
    """The counters and caches of the process's earlier functions."""

    def __init__(
        self,
        call: functools.partial[Any],
        log: Callable[[str], None],
        forbid_restart: Callable[[str], None],
    ) -> None:
        """call: the function with its arguments."""
        self._history = SetupHistory(call, self._kept)
        self._log = log
        self._forbid_restart = forbid_restart
        self._patches = Patches()
        self._named: set[Key] | None = None
        """The variables that the log has named, or None before the first review."""
        self._ignores_pings = False

        # The present round.
        self._is_open = False
        """Whether the end of the set-up is still to come, or may be moved from a ping to an update."""
        self._is_reviewed = False
        self._ending: Ending | None = None
        """How the set-up has ended. It is set before the review, which an interrupt may cut short."""
        self._is_replaceable = True
        self._seed: int | None = None
        self._problem = ""

    def begin_round(self, rank: int, world_size: int, *, is_replaceable: bool) -> None:
        """is_replaceable: a new process could take over after this round."""
        restored = self._history.begin_round((rank, world_size))
        unnamed = [variable for variable in restored if variable.identity not in (self._named or ())]
        if unnamed:
            self._name(unnamed)
        self._is_open = True
        self._is_reviewed = False
        self._ending = None
        self._is_replaceable = is_replaceable
        self._seed = None
        self._problem = ""
        self._patches.decorate(SourceFileLoader, "exec_module", self._noting_imports)
        self._patches.when_imported(OPTIMIZERS, self._watch_optimizers)

    def note_seed(self) -> None:
        """Record torch's seed before a restore replaces it."""
        torch: Any = sys.modules.get("torch")
        if self._seed is None and hasattr(torch, "initial_seed"):
            self._seed = torch.initial_seed()

    def on_loop(self) -> None:
        self._begin_training()
        self._patches.close()

    def on_early_ping(self) -> None:
        if self._is_open and not self._is_reviewed and not self._ignores_pings:
            self._review(Ending.TRAINING)
        if not self._is_open:
            self._patches.close()  # the optimizer's hook could not remove itself
        self._raise_problem()

    def on_return(self) -> None:
        if self._is_open and not self._is_reviewed:
            self._review(Ending.RETURN)
        self._raise_problem()

    def end_round(self, *, has_own_fault: bool) -> None:
        """Call this once the function has exited, and before any hook cleans up."""
        self._patches.close()
        ending = Ending.INTERRUPT
        if has_own_fault:
            ending = Ending.FAILURE
        if self._is_open and not self._is_reviewed:
            self._review(self._ending or ending)
        self._is_open = False
        self._history.release()

    def why_replace(self) -> str:
        """Return why only a new process can run the next round, or an empty string."""
        if not self._is_replaceable:
            return ""  # the next set-up that repeats the change ends the job
        return self._describe_loss()

    def _describe_loss(self) -> str:
        lost = self._history.lost()
        if not lost:
            return ""
        return f"its set-up changes {names_of(lost)} in every round, and the first value cannot be put back; {FIX}"

    def close(self) -> None:
        """Call this after the function's last round."""
        self._patches.close()
        self._kept.update(self._history.kept())

    def _noting_imports(self, original: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(original)
        def exec_module(loader: object, module: ModuleType) -> None:
            original(loader, module)
            if self._is_open and is_a(module, ModuleType) and current_thread() is main_thread():
                self._history.add_module(module)

        return exec_module

    def _watch_optimizers(self, module: Any) -> None:
        self._patches.enter_context(module.register_optimizer_step_pre_hook(self._before_update))

    def _before_update(self, optimizer: Any, *_: object) -> None:
        if not self._is_open and not self._problem:
            return
        # torch's `get_state_dict` creates an optimizer's state by a step with a learning rate of 0.
        if current_thread() is main_thread() and not all(map(_has_zero_rate, optimizer.param_groups)):
            self._begin_training()

    def _begin_training(self) -> None:
        if self._is_open:
            self._review(Ending.TRAINING)
            self._is_open = False
            self._ignores_pings = True
            self._history.release()
        self._raise_problem()

    def _review(self, ending: Ending) -> None:
        self._ending = ending
        self.note_seed()
        found = self._history.end_setup(ending, self._seed)
        self._problem = _describe(found)
        loss = self._describe_loss()
        if self._problem and loss and not self._is_replaceable and ending in (Ending.TRAINING, Ending.RETURN):
            self._problem = f"no new process can replace this one, but {loss}"
            self._forbid_restart(self._problem)
        self._is_reviewed = True
        if self._named is None and ending is Ending.TRAINING:
            self._name(self._history.changed())

    def _name(self, variables: list[Variable]) -> None:
        self._named = {*(self._named or ()), *(variable.identity for variable in variables)}
        if variables:
            self._log(
                f"set-up has changed arguments or globals: {names_of(variables)}; after a fault, what it has "
                "overwritten is put back, while counters, flags and what began empty keep their values"
            )

    def _raise_problem(self) -> None:
        """Raise at each opportunity, in case the script catches the error."""
        if self._problem:
            raise SetupRepeated(self._problem)


def _has_zero_rate(group: dict[str, Any]) -> bool:
    rate = group.get("lr", 1)
    return bool(rate == 0)


def _describe(found: Review) -> str:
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
