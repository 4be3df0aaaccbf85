"""Reports the progress of Megatron's training loop, and ends the loop when the job stops.

Bridge and Megatron-LM call callbacks and fault tolerance hooks around steps, evaluation steps and saves, whether or not
fault tolerance is enabled. These calls become sections and pings.

Megatron never pings NVRx, so its `soft_timeout` expires only if the main thread executes no Python. To give the timeout
the same meaning, each of these calls and each microbatch also goes to `Round.report_activity`.

Both save and exit when their signal handler has received a signal on any rank. That handler is replaced by perdure's
agreed stop, which needs no collective per step, and also covers `perdure stop`, planned restarts and stragglers.
"""

import logging
import sys
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager
from typing import Any

from ...protocol.patching.patches import Patches, ignored
from ...worker_runtime import Round, RoundInterrupted
from ...worker_runtime.rank.process_hooks import current_round
from ...worker_runtime.resume_check.check import current_check
from ...worker_runtime.training.boundary.phases import relaxed_setup
from ...worker_runtime.training.job_requests import report_teardown
from ...worker_runtime.training.last_graphs import LastGraphs
from ...worker_runtime.training.runtime_notes import (
    cycle_of,
    declare_boundaries,
    note_steps_begin,
    report_last_step,
    report_training_phase,
)
from ...worker_runtime.training.script_group import ScriptGroup
from .checkpoints.resume.check_notes import follow_passes
from .first_step import first_step

SCHEDULES = "megatron.core.pipeline_parallel.schedules"
TIMER_LOGGER = "megatron.core.utils"
STEP_HOOKS = ("on_training_step_start", "on_training_step_end")
EVAL_HOOKS = ("on_eval_step_start", "on_eval_step_end")
SAVE_HOOKS = ("on_checkpointing_start", "on_checkpointing_end")
SIGNAL_HANDLER = tuple(f"DistributedSignalHandler.{name}" for name in ("__enter__", "release", "signals_received"))


def _is_not_about_interrupt(record: logging.LogRecord) -> bool:
    """Megatron's straggler timer logs the traceback of each exception that leaves it. An interrupt is no error."""
    return record.funcName != "__exit__" or not isinstance(sys.exc_info()[1], RoundInterrupted)


class LoopProgress:
    """The progress of one round. As a context manager, it opens the setup section and closes all open ones.

    Args:
        round: The current round.
        finished_steps: Returns Megatron's count of steps. Called only between a training step and its evaluation.
        uses_sections: Put setup and steps into sections. Otherwise only a given timeout for `step` limits a step.
    """

    def __init__(self, round: Round, finished_steps: Callable[[], int], *, uses_sections: bool) -> None:
        settings = round.settings
        self.stops = False
        """Whether all ranks stop after the latest step."""
        self.must_save = False
        """Whether all ranks have to save the latest step, for a stop or for `perdure checkpoint`."""
        self.begun_steps = 0
        self.has_finished_step = False
        self.round = round
        self._finished_steps = finished_steps
        self._uses_sections = uses_sections or settings.calc_ft_timeouts
        self._open: dict[str, AbstractContextManager[None]] = {}
        self._step: int | None = None
        self._has_unreported_step = False
        self._is_evaluating = False
        self._is_in_eval_step = False
        self._has_trained = False
        self._collective_s = 0.0

    def __enter__(self) -> None:
        LastGraphs.is_training_over = False
        logging.getLogger(TIMER_LOGGER).addFilter(_is_not_about_interrupt)
        if self._uses_sections:
            self._report_activity()
            self._enter("setup")

    def __exit__(self, *error: Any) -> None:
        while self._open:
            self._open.popitem()[1].__exit__(*error)

    def relax_setup(self, dist: Any) -> None:
        """Let the set-up pack data for as long as it could under torchrun, unless the user has asked for a timeout.

        dist: Megatron's block with the options of torch.distributed.
        """
        self._collective_s = max(60 * dist.distributed_timeout_minutes, ScriptGroup.timeout_s)
        if self._uses_sections or self.round.settings.is_section_given("setup"):
            return
        self._enter("relaxed setup", relaxed_setup(self.round, self._collective_s))

    def on_training_step_start(self) -> None:
        self.begun_steps += 1
        self._leave("relaxed setup")
        if self._step is None:
            note_steps_begin()
            self._enter("first step", first_step(self.round, self._collective_s))
        self._report_activity()
        self._is_evaluating = False
        if "setup" in self._open:  # a round's first step warms up, so it has the timeout of setup for itself
            self._enter("setup")
        elif self._times_steps():
            self._enter("step")

    def on_training_step_end(self) -> None:
        self._report_activity()
        self._leave("step", "setup", "first step")
        self._has_unreported_step = True

    def on_skipped_step(self) -> None:
        """Megatron reads a batch and leaves it out. A range of such steps may take longer than any timeout."""
        current_check().note_skipped_step()
        self._report_activity()
        if "setup" in self._open:
            self._enter("setup")
        elif "relaxed setup" in self._open:
            self._enter("relaxed setup", relaxed_setup(self.round, self._collective_s))

    def on_eval_step_start(self) -> None:
        self._leave("relaxed setup")
        self._is_in_eval_step = True
        self._report_activity()
        if self._has_unreported_step:  # a fault in the evaluation must not hide the progress
            step = self._finished_steps()
            self.leave_step(step)
            self.round.ping(step)
        if not self._is_evaluating:  # the first step of an evaluation may start data loaders and compile
            self._pause(self.round.settings.section_warmup_timeout)
        elif self._times_steps():
            self._enter("step")
        self._is_evaluating = True

    def on_eval_step_end(self) -> None:
        self._is_in_eval_step = False
        self._report_activity()
        self._leave("pause", "step")
        if self._step is not None:
            self.round.ping(self._step)
        elif "setup" in self._open:  # training may follow, and its first step must still count as setup
            self._enter("setup")

    def on_checkpointing_start(self) -> None:
        self._enter("checkpointing")

    def on_checkpointing_end(self) -> None:
        self._leave("checkpointing")

    def on_train_end(self) -> None:
        """Megatron has left its loop. Callbacks may now export the model, and the last evaluations follow."""
        if self._step is not None and not self._has_trained and self.round.rank == 0:
            if self._finished_steps() > self._step:  # it has skipped all further steps, which is no early exit
                report_last_step(self._step)
            report_training_phase(has_ended=True)
        self._has_trained = True
        self._report_activity()
        self._leave("relaxed setup", "setup")

    def shutdown(self) -> None:
        """Megatron now closes its loggers, which may upload data. Then it or the script destroys the process groups."""
        self.on_train_end()
        LastGraphs.is_training_over = True
        if self.round.rank == 0:
            report_teardown()
        self._pause(self.round.settings.exit_timeout)

    def finish_step(self, step: int, before_stop: Callable[[], None] | None = None) -> bool:
        """Report that `step` is complete, and return whether all ranks stop after it.

        before_stop: is called if the step must be saved, before the ranks learn whether a stop takes place.
        """
        self.has_finished_step = True
        self.stops = cycle_of(self.round).end_step(step, self, before_stop)
        return self.stops

    def leave_step(self, step: int) -> None:
        """See `DeclaredLoop`. Megatron's hooks have closed the step's section."""
        if self._step is None:
            self.round.resumed_after(step - 1)
        self._step = step
        self._has_unreported_step = False

    def savable(self, source: Callable[[], None] | None) -> None:
        """See `DeclaredLoop`. Megatron keeps its own schedule, even with perdure's writer."""

    def delegate_save(self, step: int, source: Callable[[], None] | None, *, is_required: bool) -> None:
        """See `DeclaredLoop`. Megatron saves in `checkpoint_and_decide_exit`, which follows (`after_step.py`)."""
        self.must_save = is_required
        if is_required and source is not None:
            source()

    def connect(self, patches: Patches, fault_tolerance: Any, hooks: Iterable[str], handler: Any) -> None:
        """Follow those `hooks` that Megatron's fault tolerance module has, and replace its signal `handler` class."""

        def enter(instance: object) -> object:
            return instance

        def signals_received(instance: object) -> list[bool]:
            return [self.stops]

        declare_boundaries(self.round)
        for name in hooks:
            if hasattr(fault_tolerance, name):
                patches.before(fault_tolerance, name, getattr(self, name))
        schedules = sys.modules.get(SCHEDULES)
        follow_passes(patches, schedules)
        if hasattr(schedules, "forward_step"):
            patches.before(schedules, "forward_step", self._report_activity)
        patches.replace(handler, "__enter__", enter)
        patches.replace(handler, "release", ignored)
        patches.replace(handler, "signals_received", signals_received)

    def _times_steps(self) -> bool:
        """Whether the next step is a section. A timeout for `step` alone does not limit the setup or the first step."""
        if self._uses_sections:
            return True
        return self._step is not None and self.round.settings.is_section_given("step")

    def _report_activity(self) -> None:
        self.round.report_activity(has_trained=self._has_trained and not self._is_in_eval_step)

    def _pause(self, limit_s: float) -> None:
        if limit_s:
            self._enter("pause", self.round.pause(max=limit_s))

    def _enter(self, name: str, context: AbstractContextManager[None] | None = None) -> None:
        self._leave(name)
        context = context or self.round.section(name)
        context.__enter__()
        self._open[name] = context

    def _leave(self, *names: str) -> None:
        for name in names:
            if context := self._open.pop(name, None):
                context.__exit__(None, None, None)


def refuse_nesting() -> None:
    if current_round() is not None:
        raise RuntimeError(
            "pretrain() was called inside a resilient function: remove @perdure.resilient, because "
            "perdure.megatron.enable() makes pretrain() itself resilient"
        )
