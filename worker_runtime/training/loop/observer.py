"""Observes the backward passes and optimizer updates in a loop's body, and refuses state that the loop was not given.

Optimizers have global hooks. `torch.autograd.backward`, and the methods that advance schedulers and gradient scalers,
are wrapped while the loop runs.

An optimizer or scaler that is used in only one step is a temporary, as in an adversarial attack or a linear probe. So
one that is not in the state is refused when a second step uses it.
"""

import functools
from collections.abc import Callable, Iterable, Iterator
from types import CodeType
from typing import Any, NoReturn

import torch
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook
from torch.utils.weak import WeakIdKeyDictionary

from ....protocol.optional.switches import STATE_SEARCH
from ....protocol.patching.patches import Patches, ignored
from ...cpython.frames import locals_of, script_frames
from ...resume_check.lost_changes import LostChange
from ...shared.uncompiled import uncompiled
from ..state.doubts import note_lost_change
from ..state.kept_gradients import KeptGradients
from ..state.variables import attributes_in
from .contents import StateContents


class StepObserver:
    """What the body of a loop has done in the running step.

    Attributes:
        applied: The optimizers that have stepped in this step, after its last backward pass.
        has_updated: Whether an optimizer of the state has begun an update in this step.
        early_optimizer: The name of an optimizer whose update a backward pass and a further update have followed within
            one step, as in a GAN. None if no step has had one.
        computations: The number of backward passes and updates so far.
        kept: The gradients that the trainer keeps after an update.
    """

    def __init__(self, contents: StateContents, loop: str) -> None:
        """loop: the name of the loop in messages."""
        self._loop = loop
        self.computations = 0
        self.early_optimizer: str | None = None
        self._first_optimizer: Optimizer | None = None
        self.applied: list[Optimizer] = []
        self.kept = KeptGradients()
        self._contents = contents
        self._before_update: Callable[[], None] = ignored
        self._refuse: Callable[[str], None] = ignored
        self._step = 0
        self._earlier_computations = 0
        self._variables = _variables_holding(contents.optimizers.values())
        self.has_updated = False
        self._has_gradients = False
        """Whether a backward pass has followed the latest update."""
        self._first_steps: Any = WeakIdKeyDictionary()
        """The step in which each object that is not in the state was first used."""
        self._checked: Any = WeakIdKeyDictionary()
        """The optimizers of the state whose parameters have been checked."""

    def attach(self, patches: Patches, before_update: Callable[[], None], refuse: Callable[[str], NoReturn]) -> None:
        """Observe until `patches` is closed. `before_update` is called before the first update of each step."""
        patches.callback(self._forget_callbacks)
        self._before_update = before_update
        self._refuse = refuse
        patches.callback(self.kept.close)
        patches.enter_context(register_optimizer_step_pre_hook(uncompiled(self._before_step)))
        patches.enter_context(register_optimizer_step_post_hook(uncompiled(self._after_step)))
        patches.before(torch.autograd, "backward", uncompiled(self._before_backward))
        _check_calls(patches, LRScheduler, "step", self._check_scheduler)
        _check_calls(patches, torch.GradScaler, "update", self._check_scaler)

    def _forget_callbacks(self) -> None:
        """Break the reference cycle with the loop, which would keep the state alive."""
        self._before_update = ignored
        self._refuse = ignored

    def begin_step(self, step: int) -> None:
        self.kept.begin_step(self.applied)
        self._step = step
        self._earlier_computations = self.computations
        self.has_updated = False
        self.applied = []

    @property
    def has_computed(self) -> bool:
        """Whether this step has had a backward pass or an update."""
        return self.computations != self._earlier_computations

    @property
    def is_accumulating(self) -> bool:
        """Whether this step has had no update, and gradients have been computed since the last one."""
        return self._has_gradients and not self.has_updated and bool(self._contents.optimizers)

    def _before_backward(self) -> None:
        self.computations += 1
        self._has_gradients = True
        self.applied = []
        self.kept.before_backward()

    def _before_step(self, optimizer: Optimizer, args: object, kwargs: object) -> None:
        if not self._is_saved(optimizer, "optimizer"):
            return
        self.computations += 1
        if optimizer not in self._checked:
            self._checked[optimizer] = True
            self._check_parameters(optimizer)
        if not self.has_updated:
            self.has_updated = True
            self._first_optimizer = optimizer
            self._before_update()
        elif self._has_gradients and self.early_optimizer is None:
            named = self._contents.of_type(Optimizer).items()
            self.early_optimizer = next((name for name, known in named if known is self._first_optimizer), None)

    def _after_step(self, optimizer: Optimizer, args: object, kwargs: object) -> None:
        if optimizer not in self._checked:
            return
        self._has_gradients = False
        self.applied.append(optimizer)
        lacks_gradients = self.kept.after_update(optimizer)
        if lacks_gradients:
            problem = (
                f"the gradients of {type(optimizer).__name__} add up from step to step, but the resumed checkpoint "
                "was saved before that showed and lacks them"
            )
            note_lost_change(LostChange(problem, "Call zero_grad in each step, or start a new training"))

    @STATE_SEARCH.local()
    def _check_parameters(self, optimizer: Optimizer) -> None:
        parameter = self._contents.unsaved_parameter(optimizer)
        if parameter is not None:
            what = f"{type(optimizer).__name__} updates a parameter of shape {list(parameter.shape)}"
            self._refuse_missing(f"{what} whose module or tensor", "model")

    @STATE_SEARCH.local()
    def _check_scheduler(self, scheduler: LRScheduler) -> None:
        optimizer = getattr(scheduler, "optimizer", None)
        if optimizer is not None and optimizer in self._contents and scheduler not in self._contents:
            self._refuse_missing(f"step {self._step} uses a scheduler ({type(scheduler).__name__}) that", "scheduler")

    @STATE_SEARCH.local()
    def _check_scaler(self, scaler: torch.GradScaler) -> None:
        if scaler.is_enabled():
            self._is_saved(scaler, "scaler")

    def _is_saved(self, value: object, name: str) -> bool:
        """Return whether `value` is in the state. Refuse one that is not, if an earlier step has used it too."""
        if self._first_steps.get(value) == self._step:
            return False
        if value in self._contents:
            return True
        first_step = self._first_steps.setdefault(value, self._step)
        if first_step != self._step:
            self._refuse_replaced(value, first_step)
            self._refuse_missing(f"the {name} ({type(value).__name__}) that step {self._step} uses", name)
        return False

    def _refuse_replaced(self, value: object, first_step: int) -> None:
        for _, variable in self._variables & _variables_holding([value]):
            self._refuse(
                f"the script has replaced the optimizer that it passed to {self._loop}: since step {first_step}, the "
                f"variable {variable} holds a new {type(value).__name__}, which a restart could not restore. Create "
                "both optimizers before the loop, pass them as in first=first, second=second, and select one at the "
                f"start of the loop's body, as in `{variable} = first if epoch < 1 else second`. An optimizer may "
                "have parameters that are still frozen"
            )

    @STATE_SEARCH.local()
    def _refuse_missing(self, subject: str, name: str) -> None:
        self._refuse(
            f"{subject} was not passed to {self._loop}, so a restart would lose its state: add it to that call "
            f"under any unused name, as in my_{name}={name}. It must exist before the loop"
        )


def _variables_holding(objects: Iterable[object]) -> set[tuple[CodeType, str]]:
    """Return the variables of the script's running functions, and the attributes of `self`, that hold any object."""
    wanted = set(map(id, objects))
    found = set[tuple[CodeType, str]]()
    for frame in script_frames():
        variables = dict(locals_of(frame))
        variables |= {f"self.{name}": value for name, value in attributes_in(variables.get("self")).items()}
        found.update((frame.f_code, name) for name, value in variables.items() if id(value) in wanted)
    return found


def _check_calls(patches: Patches, base: type, method: str, check: Callable[[Any], None]) -> None:
    """Pass the instance to `check` before each call of `method`, in `base` and in every subclass that overrides it."""
    for kind in set(_with_subclasses(base)):
        if method in vars(kind):
            patches.wrap(kind, method, functools.partial(_checked_call, uncompiled(check)))


def _checked_call(check: Callable[[Any], None], original: Any, owner: Any, /, *args: Any, **kwargs: Any) -> Any:
    check(owner)
    return original(owner, *args, **kwargs)


def _with_subclasses(base: type[object]) -> Iterator[type]:
    yield base
    for subclass in base.__subclasses__():
        yield from _with_subclasses(subclass)
