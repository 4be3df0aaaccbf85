"""All that follows a step of Bridge or Megatron-LM. `AfterStep.run` shows it in order.

Both frameworks end a step, and its evaluation, by calling `checkpoint_and_decide_exit`. That function saves if a
checkpoint is due, and returns whether the loop ends. This is the only wrapper of it, so no order of installation
matters. Megatron finalizes its asynchronous saves elsewhere: before the next step, and after its loop.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from inspect import signature
from typing import Any

from ...protocol.patching.patches import Patches
from ...worker_runtime.training.runtime_notes import is_stop_step, is_stop_tentative
from .checkpoints.collectives import lowest
from .checkpoints.framework import Framework
from .checkpoints.round_setup import RoundCheckpoints
from .commands import SAVE_NOW, adopt_changes
from .progress import LoopProgress
from .protocols import LoopArguments
from .settings import set_options


@dataclass
class AfterStep:
    """The step boundaries of one round.

    Attributes:
        module: Megatron's module with the training loop.
        checkpoints: None if the round saves none.
    """

    module: object
    framework: Framework
    progress: LoopProgress
    checkpoints: RoundCheckpoints | None

    def __post_init__(self) -> None:
        self._adopted = self.progress.round.settings
        """The job's settings as Megatron's options have them."""

    def connect(self, patches: Patches) -> None:
        patches.wrap(self.module, "checkpoint_and_decide_exit", partial(self.run, patches))

    def run(self, patches: Patches, megatrons_decision: Callable[..., bool], *args: Any, **kwargs: Any) -> bool:
        """Do all that follows a step, on all ranks. Return whether Megatron's loop ends."""
        framework = self.framework
        checkpoints = self.checkpoints
        step = framework.step
        is_last = step == framework.last_step
        loop = signature(megatrons_decision).bind(*args, **kwargs).arguments
        save_now = partial(self._save_now, loop)

        # 1. perdure's writer ends the update, so that a rescue can save this step. It saves at once for a stop, for an
        #    operator, or before an evaluation. After a round's first step, it may leave all saves to Megatron.
        if checkpoints is not None and checkpoints.writer is not None:
            checkpoints.writer.end_update()

        # 2. `StepCycle.end_step` compares a repeated step with its first run, pings, and agrees on stops and requests.
        #    A stop reaches Megatron as its exit signal, so that Megatron saves and exits in its own way. Megatron's
        #    writer saves earlier for a stop that is called off if its checkpoint fails.
        if self.progress.finish_step(step, partial(self._save_for_tentative_stop, step, loop)):
            framework.signal_exit(patches)

        # 3. Megatron's options get the values that an operator has changed with `perdure set`, and its directory
        #    records a rollback that has become final.
        settings = self.progress.round.settings
        adopt_changes(self._adopted, settings, framework.config.checkpoint)
        self._adopted = settings
        if checkpoints is not None:
            checkpoints.saves.record_final_rollback()

        # 4. Megatron saves if one of its intervals is due or if it exits. Its `save_checkpoint` leads to
        #    `PerdureWriter.save`, or else to `MegatronSaves.save_durably`.
        is_requested = self._needs_requested_save(step, is_last=is_last)
        with Patches() as options:
            if is_requested:  # perdure would store a local checkpoint of this step in `save` too
                set_options(options, framework.config.checkpoint, non_persistent_save_interval=None)
            exits = megatrons_decision(*args, **kwargs)

        # 5. Save for `perdure checkpoint`, unless Megatron has just saved before its exit.
        if is_requested and not exits:
            save_now()
        if framework.saves_after_training and (exits or is_last):
            self.progress.on_train_end()
        if checkpoints is None:
            return exits

        # 6. With perdure's writer, keep a standby or local checkpoint if one is due. Nothing else follows, because
        #    the controller deals with that writer's failures.
        if checkpoints.writer is not None and checkpoints.writer.is_active:
            if not exits:
                checkpoints.writer.protect_step(is_last=is_last)
            return exits

        # 7. With Megatron's writer, save the whole state too if the job's own checkpoints lack a part of it.
        if not is_last:
            needs_step = exits or self.progress.must_save
            has_standbys = checkpoints.standbys.is_on
            checkpoints.whole.save_if_due(self._save_now, loop, is_requested=needs_step, has_standbys=has_standbys)

        # 8. The `SaveRecord` decides about a save that has failed. At an exit, wait for the pending saves, and keep a
        #    failed step in the local tier, or else repeat its save. Otherwise retry if due.
        saves = checkpoints.saves
        if exits:
            saves.await_saves()
            if checkpoints.standbys.can_keep_step and not is_last and saves.record.has_failed(step):
                checkpoints.standbys.keep_step(step, loop)
            else:
                saves.repeat_if_failed(step)
            return True
        if saves.record.take_retry(step):
            save_now()

        # 9. Keep a standby or local checkpoint if one is due. Megatron saves the last step after its loop.
        if not is_last:
            saves.note_boundary(step, save_now)
        checkpoints.standbys.protect_step(step, loop, is_last=is_last)
        return False

    def _save_for_tentative_stop(self, step: int, loop: LoopArguments) -> None:
        """Save `step` and wait for the outcome, while the ranks can still train on. All ranks call this."""
        checkpoints = self.checkpoints
        if checkpoints is None or (checkpoints.writer is not None and checkpoints.writer.is_active):
            return
        if step == self.framework.last_step or not self.framework.config.checkpoint.save:
            return
        # The stop may become final at any moment, so the ranks have to agree.
        round = self.progress.round
        if is_stop_step(round, step) and lowest(int(is_stop_tentative(round))):
            self._save_now(loop)
            checkpoints.saves.await_saves()

    def _needs_requested_save(self, step: int, *, is_last: bool) -> bool:
        """Whether a stop or an operator needs `step`, which Megatron's own schedule would not save."""
        checkpoint = self.framework.config.checkpoint
        if not self.progress.must_save or not checkpoint.save:
            return False
        if is_last and self.framework.saves_after_training:
            return False
        return not checkpoint.save_interval or step % checkpoint.save_interval != 0

    def _save_now(self, loop: LoopArguments) -> None:
        """Let Megatron save a durable checkpoint of the current step."""
        save = getattr(self.module, SAVE_NOW)
        parameters = signature(save).parameters
        save(**{name: value for name, value in loop.items() if name in parameters})
