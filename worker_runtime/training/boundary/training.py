"""One round of a framework's training, and the decorator that runs a script's main function in such rounds.

An adapter calls `end_step` at a *step boundary*: a point after the optimizer update, the evaluation and the framework's
own save, at which no gradient is pending. Only there does perdure save or stop.

At the *exact level*, perdure saves the whole state asynchronously and restores it exactly.
That level needs a checkpoint directory (`save`, or the local tier) and a setup that the adapter knows to be safe.
Otherwise restarts use the framework's own checkpoints: the *fallback level* (`fallback.py`). An unknown setup may also
keep state in its process, so its restarts use new processes. A round may fall back, but never returns to the exact
level.
"""

import enum
import functools
import inspect
import itertools
from collections.abc import Callable, Generator, Mapping
from contextlib import contextmanager
from typing import Any, NoReturn, Protocol, cast

import torch
import torch.distributed as dist

from ....checkpoint_io.state.kinds import UnsavableState
from ....protocol.checkpoints import SaveId
from ....protocol.formats import require_format
from ....protocol.optional.switches import PRECAUTIONS
from ....protocol.patching.patches import Patches
from ....protocol.reports.risk import Gap
from ...rank.entry import resilient
from ...rank.round import Round, cycle_of, declare_boundaries, risk_of, scope_of
from ...rank.step_cycle import Savable
from ...rank.vote.vote import Tally, Vote
from ...resume_check.check import current_check
from ...resume_check.records import native_id
from ..checkpointer import checkpointer_of
from ..data.histories import LoaderHistories, patch_dataloader
from ..finished_training import refuse_other_options
from ..job_requests import declare_own_checkpoints, refuse_script, report_detail
from ..runtime_notes import ResizingState, note_training, refusal_in, report_last_step, report_training_phase
from ..state.random_state import preserved_random
from .fallback import NativeCheckpoints
from .files import FrameworkSaves, is_url
from .phases import TrainingPhases
from .reuse import InitialWeights
from .save_hooks import SaveHooks
from .updates import ForecastingSource, LongWork, SourceState, has_group_of_all_ranks

SCRIPT_TRAININGS: dict[Round, "FrameworkRound"] = {}
"""The training that perdure's loop uses, during a round in which perdure runs the whole script."""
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


class _Phase(enum.Enum):
    """How far the training has come in this round."""

    SETUP = enum.auto()
    """The script has not asked the framework to train."""
    FIRST_STEP = enum.auto()
    """No step has reached its boundary, so the state may still turn out to be unsavable."""
    LATER_STEPS = enum.auto()


class FrameworkRound:
    """One round of a script that trains with a framework.

    An adapter calls `begin_training` when the script asks the framework to train, and `begin_steps` once the state is
    restored. In each step it calls `begin_update` and then `end_step`, or `end_last_step` in the last one. The round's
    `StepCycle` carries these out, and this class adds the level and the timeouts.

    Attributes:
        patches: Undone when the round ends.
        phases: The hang timeouts.
        native: The framework's own checkpoints.
        save_hooks: The user's code for saving. An adapter calls its `watch` before the first step.
        framework_saved: Set by the adapter when the framework has saved, until the next step boundary.
        keeps_global_batch: Set by a loop that has `keep_global_batch=True`, so that the job may shrink.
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
        """Begin at the exact level if the job has a checkpoint directory.

        framework: its name in the log.
        call: the number of this call of a decorated function.
        rescue: save the last finished step at a fault.
        can_fall_back: the framework has its own checkpoints, for a state that perdure cannot save.
        """
        declare_boundaries(round)
        self.round = round
        self.patches = Patches()
        self.phases = TrainingPhases(round)
        self._first_step = 0
        self.native = NativeCheckpoints(round, call)
        self.save_hooks = SaveHooks(round)
        self.patches.callback(self.save_hooks.close)
        self.framework_saved = False
        self.keeps_global_batch = False
        self.step = 0
        self.check_loop: Callable[[], str | None] = lambda: None
        """Is called when perdure's loop begins, and returns why the checkpoints may belong to another loop."""
        self.has_directory = round.settings.save is not None or round.settings.non_persistent_local_ckpt_dir is not None
        """Whether the job has a checkpoint directory."""
        self.resumes = self.has_directory and round.resume is not None
        """Whether this round resumes from one of perdure's checkpoints, which is possible at either level."""
        self.risk = risk_of(round)
        """Takes the facts about the cost of a fault."""
        self.risk.expect_boundaries()
        self._framework = framework
        self._call = call
        self._initial = initial
        self._can_fall_back = can_fall_back
        self._phase = _Phase.SETUP
        self._output_directory = ""
        self._is_under_way = False
        """Whether the training has begun, and its end is not reported yet."""
        self._stored_step = 0
        """The step at which training began or ended, which needs no further last checkpoint."""
        self.saves = self.has_directory
        """Whether perdure saves the state. If not, restarts use the framework's own checkpoints."""
        self._has_fallen_back = False
        self._script_rescues = rescue
        self._rescues = rescue and self.saves
        if self.saves and not rescue:
            self.risk.note_gap(Gap.UNMARKED, "the script passes rescue=False")
        self._cycle = cycle_of(round)
        self.patches.callback(self._cycle.abandon_update)
        if self.saves:
            patch_dataloader()  # the set-up may already start workers

    @property
    def has_trained(self) -> bool:
        """Whether the script has asked the framework to train in this round."""
        return self._phase is not _Phase.SETUP

    def record(self, directory: str) -> FrameworkSaves:
        """Return the record of the framework's own checkpoints."""
        return FrameworkSaves(directory, self._call)

    def log(self, text: str) -> None:
        """Log a line from rank 0."""
        if self.round.rank == 0:
            self.round.log(text)

    def note_ignored(self, option: str) -> None:
        """Log that the script's choice of a checkpoint is replaced by perdure's."""
        self.log(f"resuming from perdure's checkpoint instead of {option}; to use that, set another save directory")

    def note_search(self) -> None:
        """Note that the framework searches for an option, so that another learning rate proves no edit."""
        scope_of(self.round).has_searched = True

    def refuse(self, text: str) -> NoReturn:
        """End the job with an error that no restart would cure."""
        raise refuse_script(text)

    def watch_only_training(self) -> None:
        """Relax the timeouts outside the training, for a script that was not written for perdure."""
        if self.resumes:
            self.phases.watch_only_training(scope_of(self.round).longest_setup_s)
        else:
            self.phases.watch_only_training()

    # ---- the level --------------------------------------------------------------------------------------------

    def begin_training(
        self, directory: str | None = None, *, fallback: str | None = None, can_restore: bool = False
    ) -> None:
        """Note that the script has asked the framework to train, and log the level. All ranks must call this alike.

        directory: the framework's output directory.
        fallback, can_restore: the arguments of `use_native_checkpoints`, if the setup is not known to be safe.
        """
        self.phases.resume_timeouts()
        if self.has_trained:
            raise RuntimeError(
                f"{self._framework} is asked to train a second time in one resilient function, so a restart could not "
                "know which training a checkpoint belongs to: give each training a resilient function of its own"
            )
        self._phase = _Phase.FIRST_STEP
        if directory is not None:
            self._output_directory = directory
            self.native.open(directory)
            note_training(directory)
        if self.round.resume is not None:
            is_superseded = self.native.supersedes(self.round.resume.step)
            self.resumes = self.has_directory and not is_superseded
        if fallback:
            self.use_native_checkpoints(fallback, can_restore=can_restore)
        else:
            self._log_level()

    def begin_loop(self) -> None:
        """Like `begin_training`, for perdure's own loop, which has no fallback level."""
        self.phases.resume_timeouts()
        self._phase = _Phase.FIRST_STEP
        self._can_fall_back = False
        if self.saves:
            self.patches.enter_context(LoaderHistories().following())

    def cancel_training(self) -> None:
        """Undo `begin_training`, because the framework will fail before its first step. The script may try again."""
        self._phase = _Phase.SETUP

    def _log_level(self) -> None:
        if self.saves:
            report_detail("exact level: restarts use perdure's checkpoints")
        else:
            reason = "the job has no checkpoint directory"
            report_detail(f"fallback level: restarts use the checkpoints of {self._framework}, because {reason}")
            self._report_fallback(reason)

    def _report_fallback(self, reason: str) -> None:
        self.risk.note_own_checkpoints(f"restarts use the checkpoints of {self._framework} (fallback level): {reason}")

    def use_native_checkpoints(self, reason: str, *, can_restore: bool = False) -> None:
        """Select the fallback level. All ranks must call this alike.

        can_restore: the adapter can still resume from a checkpoint of perdure. If not, a job with one is refused.
        """
        if self._has_fallen_back:
            return
        round = self.round
        resume = round.resume if self.resumes else None
        if resume is not None and not can_restore:
            self.refuse(
                f"the job has perdure's checkpoint of step {resume.step} and cannot resume from it, because {reason}: "
                "use the setup that has saved it, or another save directory"
            )
        save = round.settings.save or ""
        if is_url(save) and not is_url(self._output_directory):
            self.refuse(
                f"save = {save} is an object store, but restarts need the checkpoints that {self._framework} writes "
                f"to a directory, because {reason}: set save to a directory that all nodes and jobs share"
            )
        self._cycle.abandon_update()
        self._has_fallen_back = True
        self._rescues = False
        self.saves = False
        self._report_fallback(reason)
        if round.rank != 0:
            return
        declare_own_checkpoints(new_processes=True)
        report_detail(
            f"fallback level: restarts use the checkpoints of {self._framework} and new processes, because {reason}"
        )
        if resume is not None:
            text = f"the resume may not be exact: perdure's checkpoint of step {resume.step} may lack trainer state"
            round.log(text, "warning")

    def forgo_rescue(self, reason: str) -> None:
        """Leave the updates unmarked. All ranks must call this alike."""
        if self._rescues:
            self.risk.forgo_rescues(reason)
        self._rescues = False

    def _check_state(self, source: StepSource) -> None:
        """Fall back or fail after the first step, and not hours later, if any rank's state cannot be saved."""
        if not self.saves or self.round.resume is not None:
            return  # perdure does not save the state, or has saved it before
        reason = None
        with preserved_random():
            state = self._collect(source, is_trial=True)
            try:
                self.round.checkpointer.check(state)
            except UnsavableState as error:
                if not self._can_fall_back:
                    raise
                reason = str(error)
        self.save_hooks.compare()
        reasons = [reason]
        if self._can_fall_back and dist.is_initialized():
            reasons *= dist.get_world_size()
            vars(dist)["all_gather_object"](reasons, reason)
        found = [reason for reason in reasons if reason is not None]
        if found:
            self.use_native_checkpoints(max(found))

    # ---- the steps --------------------------------------------------------------------------------------------

    def begin_steps(self, finished_steps: Callable[[], int], model: torch.nn.Module | None = None) -> None:
        """Note that training begins or continues.

        finished_steps: returns the framework's count of optimizer updates.
        model: the model, if the script has created it.
        """
        self._cycle.abandon_update()
        self.round.keep_initial_random()
        self.step = finished_steps()
        self._stored_step = self.step
        self._first_step = self.step
        self.native.begin_steps(self.step, is_restored=self.resumes)
        self.round.resumed_after(self.step)
        self._cycle.begin(self.step, self._restored_checkpoint())
        self._is_under_way = True
        self.report_phase(has_ended=False, step=self.step)
        if model is not None and self.step == 0:
            self._initial.check(model)
        report_early = functools.partial(self._report_early, finished_steps)
        self.patches.enter_context(self.phases.announcing_long_work(report_early))

    def _restored_checkpoint(self) -> SaveId | None:
        if self.resumes and self.round.resume is not None:
            return self.round.resume.save
        if self.native.chosen is not None:
            return native_id(self.native.chosen.step)
        return None

    def report_phase(self, *, has_ended: bool, step: int = -1) -> None:
        """Report the training's beginning or end. Until its end, a round that skips the training is a failure."""
        if self.round.rank == 0:
            report_training_phase(has_ended=has_ended, step=step, keeps_global_batch=self.keeps_global_batch)

    def plan_steps(self, last_step: float | None) -> None:
        """Note the step at which the training will end, if that is known, for time limits and a full disk."""
        if self.round.rank == 0 and last_step is not None and 0 < last_step < 1 << 63:
            report_last_step(int(last_step))

    def _report_early(self, finished_steps: Callable[[], int]) -> None:
        """Report a step before its boundary, so that a fault in its evaluation or save does not hide the progress."""
        step = finished_steps()
        if step > self.step:
            self.round.ping(step)

    def note_batch(self, batch: object) -> None:
        """Note a batch of the running step, for the check of a resume. Otherwise it takes a DataLoader's latest one."""
        current_check().note_batch(batch)

    def begin_update(self, step: int, source: ForecastingSource, vote: Vote | None = None) -> Tally | None:
        """Note that the optimizer is about to run for `step`, with complete and clipped gradients.

        vote, and the result: see `Updates.enter`.
        """
        if self._rescues:
            if has_group_of_all_ranks(self.round):
                work = _work_after(source, step)
                return self._cycle.begin_update(step, SourceState(source), work, vote)
        elif self.saves:
            checkpointer_of(self.round).before_update()
        return None

    @property
    def has_vote(self) -> bool:
        """Whether `begin_update` would vote."""
        return self._rescues and self._cycle.has_vote

    def abandon_update(self) -> None:
        """Note that an update which has begun will not reach its boundary."""
        self._cycle.abandon_update()

    def wants_checkpoint(self, step: int) -> bool:
        """At the fallback level, return whether `step` has to be saved. This may be asked before its boundary."""
        if self.round.must_save(step):
            return True
        return self.native.is_due(step)

    def end_step(self, step: int, source: StepSource) -> None:
        """Report progress, and save or stop if that is due. Does nothing if no step has finished since the last call.

        Raises:
            SystemExit: With code 0, if the ranks stop here. The rest of the script must not run, because it would take
                the model for a finished one.
        """
        if step == self.step:
            return
        self.step = step
        stops = self._cycle.end_step(step, self, source)
        self.save_hooks.compare()
        if stops:
            raise SystemExit(0)
        self.risk.note_boundary(step)
        self.framework_saved = False
        self.phases.begin_step()

    def postpone_boundary(self, step: int) -> None:
        """Report a step that ends with pending gradients or batches. A save or a stop moves to the next boundary."""
        self.phases.leave_step()
        self.risk.note_postponed(step)
        self.round.ping(step)
        if self.saves:  # a checkpoint of the framework stays due until it is written
            self.round.checkpointer.postpone(step)
        self.phases.begin_step()

    def end_last_step(self, step: int, source: StepSource | None, *, is_stop: bool = False) -> None:
        """Save the finished training, so that a fault in the rest of the script repeats no step.

        source: None if the framework has had its last chance to save.
        is_stop: the trainer has left its loop for a stop, so the next launch continues.
        """
        self.step = step
        if not is_stop:
            self._refuse_if_idle()
        self.save_hooks.close()
        self._cycle.end_step(step, self, cast("StepSource", source), is_last=True)  # does not use the source
        if source is not None and self.has_directory and step != self._stored_step:
            self._stored_step = step
            if self.saves:
                self.round.checkpointer.save(step, self._collect(source), last=True)
            else:
                self._save_natively(step, source)
        self.native.note_ended(step)
        self.phases.end_training()
        if is_stop:
            self._cycle.finish()
            self.report_phase(has_ended=True)
        else:
            self.finish()

    def finish(self) -> None:
        """Report that the training has no step left. A second call does nothing."""
        if not self._is_under_way:
            return
        self._refuse_if_idle()
        self._is_under_way = False
        self._cycle.finish()
        self.report_phase(has_ended=True, step=self.step)

    def _refuse_if_idle(self) -> None:
        if self.step == self._first_step:
            refuse_other_options(self.round, self.step)

    # ---- for the cycle; see `DeclaredLoop` --------------------------------------------------------------------

    def leave_step(self, step: int) -> None:
        self.phases.leave_step()

    def savable(self, source: StepSource) -> Savable | None:
        if self._phase is not _Phase.LATER_STEPS:
            self._phase = _Phase.LATER_STEPS
            self._check_state(source)
        if not self.saves:
            return None
        return Savable(
            state=functools.partial(self._collect, source),
            standby_state=functools.partial(self.save_hooks.standby_state, source.state),
            is_requested=self.framework_saved,  # so that a restart never goes back further than without perdure
            allows_standbys=self._script_rescues,
        )

    def delegate_save(self, step: int, source: StepSource, *, is_required: bool) -> None:
        if is_required or self.framework_saved or self.native.is_due(step):
            self._save_natively(step, source)

    def _collect(self, source: StepSource, *, is_trial: bool = False) -> Mapping[str, Any]:
        """Return the state, within the timeout of a save, because that runs the framework's and the user's hooks."""
        with self.phases.saving():
            self.save_hooks.before_save(is_trial=is_trial)
            return source.state()

    def _save_natively(self, step: int, source: StepSource) -> None:
        if not self.framework_saved:
            self.native.is_requested = True
            with self.phases.saving():
                source.save_natively()
        self.native.note_saved(step)


@PRECAUTIONS.local(default=LongWork.NONE)
def _work_after(source: ForecastingSource, step: int) -> LongWork:
    return source.work_after(step)


class SavedValue:
    """An entry of a state whose structure the restore cannot know in advance. It receives what was saved."""

    def __init__(self, value: Any = None) -> None:
        self.value = value

    def state_dict(self) -> dict[str, Any]:
        if self.value is None:
            return {}
        return {"value": self.value}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self.value = state["value"]


class SavedProgress(SavedValue, ResizingState):
    """An adapter's own record of where the training stands. A checkpoint stores it as one value, with its version."""

    FORMAT = 1

    def state_dict(self) -> dict[str, Any]:
        if self.value is None:
            return {}
        return {"value": (self.FORMAT, self.value)}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        version, self.value = state["value"]
        require_format("the training's progress", version, self.FORMAT)


@contextmanager
def running(training: FrameworkRound) -> Generator[None]:
    """Run the script's code of one round. Undo the adapter's patches afterwards."""
    with training.patches:
        training.patches.callback(training.phases.leave_step)
        try:
            yield
        except Exception as error:
            if reason := refusal_in(error):
                refuse_script(reason)
            raise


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

    @functools.wraps(function)
    def main(*args: Any, **kwargs: Any) -> Any:
        number = next(_calls)
        initial = InitialWeights()

        def attempt(round: Round, inputs: object) -> Any:
            """`inputs` is an argument so that perdure finds the variables of the script's function."""
            call = _bound(function, round, args, kwargs)
            if not round.supervised:
                return call()
            training = FrameworkRound(round, framework, number, initial, rescue=rescue, can_fall_back=True)
            with running(training):
                attach(training)
                return call()

        attempt.__qualname__ = getattr(function, "__qualname__", "main")
        return resilient(**hooks)(attempt)(_bound(function, None, args, kwargs))

    return main


def _bound(function: Callable[..., Any], round: Round | None, args: tuple[Any, ...], kwargs: Any) -> Callable[[], Any]:
    """Return the call of `function`, with `round` among the arguments if the function has such a parameter."""
    names = list(inspect.signature(function).parameters)
    if "round" not in names:
        return functools.partial(function, *args, **kwargs)
    place = names.index("round")
    if place < len(args):
        return functools.partial(function, *args[:place], round, *args[place:], **kwargs)
    return functools.partial(function, *args, round=round, **kwargs)
