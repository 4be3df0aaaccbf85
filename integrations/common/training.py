"""One round of a framework's training, and the decorator that runs a script's main function in such rounds.

An adapter calls `end_step` at a *step boundary*: a point after the optimizer update, the evaluation and the framework's
own save, at which no gradient is pending. Only there does perdure save or stop.

At the *exact level*, perdure saves the whole state asynchronously and restores it exactly. It also saves whenever the
framework has, so that a restart never goes back further than it would without perdure. Between `begin_update` and the
boundary, the update is marked, so that a fault loses no finished step (`updates.py`).

That level needs a checkpoint directory (`save`, or the local tier) and a setup that the adapter knows to be safe.
Otherwise restarts use the framework's own checkpoints: the *fallback level* (`fallback.py`). An unknown setup may also
keep state in its process, so its restarts use new processes.
"""

import functools
import inspect
import itertools
from collections.abc import Callable, Mapping
from typing import Any, NoReturn, Protocol, cast

import torch
import torch.distributed as dist

from ... import Round, UnsavableState, declare_own_checkpoints, forbid_restart, resilient
from ...protocol.patching.patches import Patches
from ..pytorch.random_state import preserved_random
from .fallback import NativeCheckpoints
from .files import FrameworkSaves
from .phases import TrainingPhases
from .reuse import InitialWeights
from .updates import MarkedUpdates, UpdateSource

_calls = itertools.count()
"""Numbers the calls of decorated functions, which all processes make in the same order."""


class StepSource(Protocol):
    """An adapter's view of its framework at a step boundary."""

    def state(self) -> Mapping[str, Any]:
        """Return the state for perdure's checkpoint."""
        ...

    def save_natively(self) -> None:
        """Write a checkpoint with the framework, and commit it with `NativeCheckpoints.commit`."""
        ...


class FrameworkRound:
    """One round of a script that trains with a framework.

    Attributes:
        patches: Undone when the round ends.
        saves: Whether perdure saves the state. If not, restarts use the framework's own checkpoints.
        native: The framework's own checkpoints.
        framework_saved: Set by the adapter when the framework has saved, until the next step boundary.
        step: The step of the latest boundary, or at which training began.
    """

    def __init__(
        self,
        round: Round,
        framework: str,
        call: int,
        initial: InitialWeights,
        *,
        rescue: bool,
        can_fall_back: bool = False,
    ) -> None:
        """can_fall_back: the framework has its own checkpoints, for a state that perdure cannot save."""
        self._can_fall_back = can_fall_back
        settings = round.settings
        self.round = round
        self.patches = Patches()
        self.phases = TrainingPhases(round)
        self.has_directory = settings.save is not None or settings.non_persistent_local_ckpt_dir is not None
        self.saves = self.has_directory
        self.native = NativeCheckpoints(round, call)
        self._is_superseded = self._has_fallen_back = False
        self._directory = ""
        self.framework_saved = False
        self.step = self._stored_step = 0
        self._framework, self._call, self._initial = framework, call, initial
        self.has_trained = False
        self._is_checked = self.resumes
        """Whether the state is known to be savable."""
        self._rescues, self._updates = rescue, MarkedUpdates(round)
        self.patches.callback(self._updates.abandon)

    @property
    def has_interval(self) -> bool:
        return bool(self.round.settings.save_interval or self.round.settings.non_persistent_save_interval)

    @property
    def resumes(self) -> bool:
        """Whether this round resumes from one of perdure's checkpoints, which is possible at either level."""
        return self.has_directory and self.round.resume is not None and not self._is_superseded

    def record(self, directory: str) -> FrameworkSaves:
        """Return the record of the framework's own checkpoints."""
        return FrameworkSaves(directory, self._call)

    def begin_training(self, directory: str | None = None, *, fallback: str = "", can_restore: bool = False) -> None:
        """Note that the script has asked the framework to train, and log the level. All ranks must call this alike.

        directory: the framework's output directory.
        fallback, can_restore: the arguments of `use_native_checkpoints`, if the setup is not known to be safe.
        """
        if self.has_trained:
            raise RuntimeError(
                f"{self._framework} is asked to train a second time in one resilient function, so a restart could not "
                "know which training a checkpoint belongs to: give each training a resilient function of its own"
            )
        self.has_trained = True
        if directory is not None:
            self._directory = directory
            self.native.open(directory)
        if self.round.resume is not None:
            self._is_superseded = self.native.supersedes(self.round.resume.step)
        if fallback:
            self.use_native_checkpoints(fallback, can_restore=can_restore)
        elif not self.saves:
            reason = "the job has no checkpoint directory (set save, or --save of perdure run)"
            self.log(f"fallback level: restarts use the checkpoints of {self._framework}, because {reason}")
        else:
            rare = f"; save_interval is not set, so perdure saves when {self._framework} does, at a stop and at the end"
            known = f"this setup of {self._framework} is known to be safe{'' if self.has_interval else rare}"
            self.log(f"exact level: restarts use perdure's checkpoints, because {known}")

    def use_native_checkpoints(self, reason: str, *, can_restore: bool = False) -> None:
        """Select the fallback level. All ranks must call this alike.

        can_restore: the adapter can still resume from a checkpoint of perdure. If not, a job with one is refused.
        """
        if self._has_fallen_back:
            return
        resume = self.round.resume if self.resumes else None
        if resume is not None and not can_restore:
            self.refuse(
                f"the job has perdure's checkpoint of step {resume.step} and cannot resume from it, because {reason}: "
                "use the setup that has saved it, or another save directory"
            )
        if "://" in (save := self.round.settings.save or "") and "://" not in self._directory:
            self.refuse(
                f"save = {save} is an object store, but restarts need the checkpoints that {self._framework} writes "
                f"to a directory, because {reason}: set save to a directory that all nodes and jobs share"
            )
        self.saves, self._has_fallen_back = False, True
        self._updates.abandon()
        if self.round.rank == 0:
            declare_own_checkpoints(new_processes=True)
        self.log(
            f"fallback level: restarts use the checkpoints of {self._framework} and new processes, because {reason}"
        )
        if resume is not None and self.round.rank == 0:
            text = f"the resume may not be exact: perdure's checkpoint of step {resume.step} lacks any further state"
            self.round.log(text, "warning")

    def refuse(self, text: str) -> NoReturn:
        """End the job with an error that no restart would cure."""
        forbid_restart(text)
        raise ValueError(text)

    def forgo_rescue(self, reason: str) -> None:
        """Leave the updates unmarked. All ranks must call this alike."""
        if self.saves and self._rescues:
            self.log(f"faults will lose the steps since the last checkpoint, because {reason}")
        self._rescues = False

    def log(self, text: str) -> None:
        if self.round.rank == 0:
            self.round.log(text)

    def note_ignored(self, option: str) -> None:
        """Log that the script's choice of a checkpoint is replaced by perdure's."""
        self.log(f"resuming from perdure's checkpoint instead of {option}; to use that, set another save directory")

    def begin_steps(self, finished_steps: Callable[[], int], model: torch.nn.Module | None = None) -> None:
        """Note that training begins or continues.

        finished_steps: returns the framework's count of optimizer updates.
        model: the model, if the script has created it.
        """
        self._updates.abandon()
        self.round.keep_initial_random()
        self.step = self._stored_step = finished_steps()
        self.native.begin_steps(self.step, is_restored=self.resumes)
        if model is not None and not self.step:
            self._initial.check(model)
        self.patches.replace(self.phases, "before_long_work", lambda: self._report_early(finished_steps()))

    def _report_early(self, step: int) -> None:
        """Report a step before its boundary, so that a fault in its evaluation or save does not hide the progress."""
        if step > self.step:
            self.round.ping(step)

    def begin_update(self, step: int, source: UpdateSource) -> None:
        """Note that the optimizer is about to run for `step`, with complete and clipped gradients."""
        if self.saves and self._rescues:
            self._updates.begin(step, source)
        elif self.saves:
            cast("Any", self.round.checkpointer).before_update()

    def wants_checkpoint(self, step: int) -> bool:
        """At the fallback level, return whether `step` has to be saved. This may be asked before its boundary."""
        return self.round.must_save(step) or self.native.is_due(step)

    def end_step(self, step: int, source: StepSource) -> None:
        """Report progress, and save or stop if that is due. Does nothing if no step has finished since the last call.

        Raises:
            SystemExit: With code 0, if the ranks stop here. The rest of the script must not run, because it would take
                the model for a finished one.
        """
        if step == self.step:
            return
        round, self.step = self.round, step
        self._updates.end(step)
        self.phases.end_step()
        round.ping(step)
        if self.saves and not self._is_checked:
            self._check(source)
        is_needed = round.must_save(step)
        if self.saves:
            if is_needed or self.framework_saved or (self.has_interval and round.checkpointer.due(step)):
                self._save(source)
            if not is_needed and round.settings.non_persistent_save_interval == "auto":
                cast("Any", round.checkpointer).stand_by(step, source.state)
        elif is_needed or self.framework_saved or self.native.is_due(step):
            self._save_natively(source)
        if round.should_stop(step):  # a planned restart is called off if its checkpoint fails
            raise SystemExit(0)
        self.framework_saved = False
        self.phases.begin_step()

    def postpone_boundary(self, step: int) -> None:
        """Report a step that ends with pending gradients or batches. A save or a stop moves to the next boundary."""
        self.phases.end_step()
        self.round.ping(step)
        if self.saves:
            self.round.checkpointer.postpone(step)
        self.phases.begin_step()

    def end_last_step(self, step: int, source: StepSource | None) -> None:
        """Save the finished training, so that a fault in the rest of the script repeats no step.

        source: None if the framework has had its last chance to save.
        """
        self.step = step
        self._updates.end(step)
        self.phases.end_step()
        self.round.ping(step)
        if source is not None and self.has_directory and step != self._stored_step:
            self._stored_step = step
            if self.saves:
                self._save(source, last=True)
            else:
                self._save_natively(source)
        self.native.note_ended(step)
        self.phases.end_training()

    def _check(self, source: StepSource) -> None:
        """Fall back or fail after the first step, and not hours later, if any rank's state cannot be saved."""
        self._is_checked, reason = True, ""
        with preserved_random():
            with self.phases.saving():
                state = source.state()
            try:
                self.round.checkpointer.check(state)
            except UnsavableState as error:
                if not self._can_fall_back:
                    raise
                reason = str(error)
        reasons = [reason]
        if self._can_fall_back and dist.is_initialized():
            reasons *= dist.get_world_size()
            vars(dist)["all_gather_object"](reasons, reason)
        if any(reasons):
            self.use_native_checkpoints(max(reasons))

    def _save_natively(self, source: StepSource) -> None:
        if not self.framework_saved:
            self.native.is_requested = True
            with self.phases.saving():
                source.save_natively()
        self.native.note_saved(self.step)

    def _save(self, source: StepSource, *, last: bool = False) -> None:
        with self.phases.saving():  # collecting the state runs the framework's and the user's hooks
            state = source.state()
        self.round.checkpointer.save(self.step, state, last=last)


class SavedValue:
    """An entry of a state whose structure the restore cannot know in advance. It receives what was saved."""

    def __init__(self, value: Any = None) -> None:
        self.value = value

    def state_dict(self) -> dict[str, Any]:
        return {} if self.value is None else {"value": self.value}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self.value = state["value"]


class SavedProgress(SavedValue):
    """An adapter's own record of where the training stands. A checkpoint stores it as one value, with its version."""

    FORMAT = 1

    def state_dict(self) -> dict[str, Any]:
        return {} if self.value is None else {"value": (self.FORMAT, self.value)}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        version, self.value = state["value"]
        if version != self.FORMAT:
            raise ValueError(f"the training's progress has format {version}, not {self.FORMAT}: upgrade perdure")


def resilient_main(
    function: Callable[..., Any] | None,
    hooks: Mapping[str, Any],
    framework: str,
    attach: Callable[[FrameworkRound], None],
    *,
    rescue: bool = True,
) -> Any:
    """Implement an adapter's `resilient`. `attach` patches the framework at the start of each round."""
    if function is None:
        return functools.partial(resilient_main, hooks=hooks, framework=framework, attach=attach, rescue=rescue)
    takes_round = "round" in inspect.signature(function).parameters

    @functools.wraps(function)
    def main(*args: Any, **kwargs: Any) -> Any:
        number, initial = next(_calls), InitialWeights()

        def attempt(round: Round) -> Any:
            call = functools.partial(function, *args, **kwargs)
            if takes_round:
                call = functools.partial(_call_with_round, function, round, args, kwargs)
            if not round.supervised:
                return call()
            return _run(
                FrameworkRound(round, framework, number, initial, rescue=rescue, can_fall_back=True), attach, call
            )

        attempt.__qualname__ = getattr(function, "__qualname__", "main")
        return resilient(**hooks)(attempt)()

    return main


def _call_with_round(function: Callable[..., Any], round: Round, args: tuple[Any, ...], kwargs: Any) -> Any:
    place = list(inspect.signature(function).parameters).index("round")
    if place < len(args):
        return function(*args[:place], round, *args[place:], **kwargs)
    return function(*args, round=round, **kwargs)


def _run(training: FrameworkRound, attach: Callable[[FrameworkRound], None], call: Callable[[], Any]) -> Any:
    with training.patches:
        training.patches.callback(training.phases.end_step)
        attach(training)
        return call()
