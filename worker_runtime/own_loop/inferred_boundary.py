"""Decides when a hand-written loop's save is copied and its stop takes effect. Implements `StepBoundary`.

A resume should not skip the code that follows `save` or `should_stop` in a step. So:

1. A save is copied at the step boundary if possible (`inferred_steps.py`).
2. A stop lets the step reach that boundary: if any code follows `should_stop`, that returns True one call later.
   The stop is then *late*, and the further step is not saved.
3. Any other checkpoint is an early copy, and a resume that skips a change may not be exact (`own_loop.py`). By default
   it continues, unless a repeated step has another loss for the same inputs.
"""

from collections.abc import Collection, Mapping
from contextlib import suppress
from functools import partial
from inspect import currentframe
from types import CodeType
from typing import Any

from ...checkpoint_io.api.trainer_calls import SaveNow
from ...checkpoint_io.saving.handle import Saving
from ...protocol.checkpoints import SaveId
from ...protocol.host.notes import Warn
from ...protocol.messages.agent_rank import Enter
from ..collectives.deadlines import StepDeadlines
from ..rank.checkpoints import Checkpoints
from ..rank.interrupts.interrupt import FunctionCall
from ..rank.rescue.step_state import StateInParts, StepState
from ..rank.step_cycle import StepCycle
from ..shared.threads import is_main_thread
from .boundary import enclosing_loops
from .inferred_steps import InferredSteps
from .own_loop import OwnLoop

FRUITLESS_ROUNDS = 3
"""After this many rounds that may have lost a deferred save, the next is not deferred: the code after it may fail."""
_LATE_STOP = (
    "waits for the code that follows should_stop, so one more step runs and is not saved; to avoid that, call "
    "should_stop last in the loop"
)


class InferredBoundary:
    """The step boundaries of one round. See `StepBoundary` for the public methods."""

    def __init__(
        self,
        enter: Enter,
        call: FunctionCall,
        checkpoints: Checkpoints,
        cycle: StepCycle,
        *,
        edge: CodeType,
        log: Warn,
        warn: Warn,
        undeferred_rounds: Collection[int],
    ) -> None:
        """Begin to follow a trainer that has called `restore` or `Round.update` itself.

        Args:
            edge: The code that calls the training function.
            log: Logs a line.
            warn: Logs a warning.
            undeferred_rounds: The earlier rounds that have ended without a deferred save.
        """
        self._enter = enter
        self._call = call
        self._checkpoints = checkpoints
        self._cycle = cycle
        self._edge = edge
        self._log = log
        self._warn = warn
        self._undeferred_rounds = undeferred_rounds
        self._steps: InferredSteps | None = None
        """None until the first `Round.update`."""
        self._loop: OwnLoop | None = None
        """None unless the trainer has called `restore` itself."""
        self.has_deferred = False
        self._saved_for_trainer = -1
        """The step that `delays_stop` has saved, unless the trainer's own save has replaced that."""

    def close(self) -> None:
        if self._steps is not None:
            self._steps.close()
        if self._loop is not None:
            self._loop.close()
        self._steps = None
        self._loop = None

    # ---- the update -----------------------------------------------------------------------------------------------

    def note_update(self, state: StepState) -> None:
        if self._steps is None:
            self._steps = InferredSteps(self._cycle)
        if self._loop is not None:
            self._loop.note_update(self._steps, state.given)

    def enter_update(self, step: int, state: StepState) -> None:
        if isinstance(state, StateInParts):
            self._cycle.begin_update(step, state)
        else:
            self._cycle.enter_block(step, state)

    def leave_update(self, step: int, state: StepState, *, has_failed: bool) -> None:
        match state:
            case StateInParts() if has_failed:
                self._cycle.abandon_update()
            case StateInParts():
                self._cycle.end_update(step)
            case _ if has_failed or self._steps is None:
                self._cycle.abandon_block()
            case _:
                self._steps.after_update(enclosing_loops(currentframe(), self._edge))

    # ---- the trainer's calls of the checkpointer ------------------------------------------------------------------

    def note_restore(self, state: Mapping[str, Any]) -> None:
        context = self._checkpoints.current.context
        if context is None:
            return
        if self._loop is None:
            self._loop = OwnLoop(self._enter, context, self._edge, self._warn)
        self._loop.note_restore(state)

    def note_due(self, step: int) -> None:
        if self._steps is not None:
            self._steps.note_call(step, copies=False)
        if self._loop is not None:
            self._loop.note_due(step)

    def note_copy(self, step: int) -> None:
        if self._steps is not None:
            self._steps.note_call(step, copies=True)
        if self._loop is not None:
            self._loop.note_save(step, is_copied=True)

    def run_save(
        self, step: int, state: Mapping[str, Any], save_now: SaveNow, *, last: bool, into: str | None
    ) -> Saving | None:
        if into is None:
            stop_step = self._stands_for(step)
            if stop_step != step:  # this step runs only to reach `should_stop`
                return self._checkpoints.current.saver.pipeline.pending.get(self._save_id(stop_step))
        if into is None and not last:
            # The stop may become known meanwhile, so the later copy passes through here again.
            save_later = partial(self.run_save, step, save_now=save_now, last=False, into=None)
            deferred = self._defer(step, state, save_later)
            if deferred is not None:
                return deferred
        self.copy_deferred()
        return save_now(state)

    def copy_deferred(self) -> None:
        if self._steps is not None:
            self._steps.copy_deferred()

    def _save_id(self, step: int) -> SaveId:
        return SaveId(step, self._enter.attempt_id, self._enter.round)

    def _stands_for(self, step: int) -> int:
        """Return the step whose checkpoint takes the place of that of `step`, because the stop is late."""
        if self._loop is not None and self._loop.has_prepared_save(step):
            self._call.stop.late_step = None  # the checkpoint that `delays_stop` has made lacks the preparation
        return self._call.stop.stands_for(step)

    def _defer(self, step: int, state: Mapping[str, Any], save_later: SaveNow) -> Saving | None:
        """Defer a save to the step boundary, and return its handle. Return None if it must be copied now."""
        steps = self._steps
        loop = self._loop
        stop = self._call.stop
        if steps is None or stop.signalled or stop.own_handlers or not is_main_thread():
            return None
        if self._saved_for_trainer == step and steps.is_deferring:
            self._saved_for_trainer = -1
            steps.drop_deferred()
        is_agreed = stop.step is not None and step >= stop.step
        is_stopping = is_agreed or step >= stop.limit
        if loop is None and (is_stopping or self._enter.is_last_round):
            return None
        if is_agreed and loop is not None:
            loop.meet_before_copy(step)  # also a rank that copies now, because the others may defer
        if is_stopping and loop is not None and not loop.has_trailing_code():
            return None
        if self._call.depth:  # a save inside `Round.atomic` stays there
            return None
        if not is_agreed and self._needs_checkpoint():
            return None
        saving = steps.defer(self._save_id(step), state, save_later)
        if saving is None:
            return None
        self.has_deferred = True
        if loop is not None:
            loop.note_save(step, is_copied=False)
        return saving

    def _needs_checkpoint(self) -> bool:
        """Whether the rest of this step may fail each time, so that the job would end without its work."""
        enter = self._enter
        first_round = enter.first_round
        if enter.resume is not None and enter.resume.save.attempt_id == enter.attempt_id:
            first_round = enter.resume.save.round + 1
        undeferred = sum(round >= first_round for round in self._undeferred_rounds)
        fruitless = enter.round - first_round - undeferred
        limit = FRUITLESS_ROUNDS
        if enter.settings.num_in_job_restarts is not None:
            limit = min(limit, max(enter.settings.num_in_job_restarts - 1, 1))
        return fruitless >= limit and self._checkpoints.saved_step < 0

    # ---- stopping -------------------------------------------------------------------------------------------------

    def note_stop_call(self) -> None:
        if self._loop is not None and is_main_thread():
            self._loop.note_stop_call()

    def delays_stop(self, step: int) -> bool:
        loop = self._loop
        stop = self._call.stop
        if loop is None or not is_main_thread():
            return False
        if stop.step is not None and self.is_deferring:
            loop.skip_unplanned_meeting(step)
        is_prompt = stop.signalled or stop.own_handlers or stop.is_repeated
        may_delay = stop.late_step is None and not is_prompt
        if may_delay and loop.has_trailing_code(at_stop=True) and self._ensure_saved(step):
            stop.late_step = step
            if self._enter.rank == 0:
                self._log(f"the stop after step {step} {_LATE_STOP}")
            return True
        if stop.late_step == step and self._must_finish_step(loop):
            return True
        loop.leave()
        self.copy_deferred()
        if self._saved_for_trainer == stop.late_step and stop.late_step != step:
            loop.expect_save(step)
        return False

    @property
    def is_deferring(self) -> bool:
        steps = self._steps
        return steps is not None and steps.is_deferring

    def _ensure_saved(self, step: int) -> bool:
        """Save the stop step for a trainer that saves only once `should_stop` is True. Return False if that fails."""
        if self._checkpoints.has_saved(step) or self.is_deferring:
            return True
        if self._steps is None:
            return False
        state = self._steps.state_to_save(step)
        if state is None:
            return False
        self._checkpoints.current.save(step, state)
        self._saved_for_trainer = step
        return True

    def _must_finish_step(self, loop: OwnLoop) -> bool:
        """Return whether a late stop stays delayed in a further call of `should_stop` with the same step."""
        if loop.is_in_further_loop:
            return not self.prepare_to_park()
        return loop.has_trailing_code()

    def prepare_to_park(self) -> bool:
        if self._steps is not None and self._steps.has_swapped_weights:
            return False
        self.copy_deferred()
        return True

    # ---- the end of the round -------------------------------------------------------------------------------------

    def note_return(self) -> None:
        self.copy_deferred()
        if self._loop is not None:
            self._loop.note_return()

    def cut_short(self, deadlines: StepDeadlines, *, is_last_chance: bool) -> bool:
        is_accepted = False
        if is_last_chance and self._steps is not None:
            is_accepted = self._steps.accept_deferred()
        if self._loop is not None:
            with suppress(Exception), deadlines.step("the check of its state"):  # the device may be broken
                self._loop.copies.cut_short(is_stored=is_accepted)
        if self._steps is not None:
            self._steps.stop_search()
        return is_accepted
