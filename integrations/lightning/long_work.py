"""Predicts the steps of a Lightning training that validate, save or end an epoch.

This follows `_should_check_val_fx` and `ModelCheckpoint`. A wrong prediction only costs a checkpoint, so an attribute
that another version lacks counts as unset.
"""

import math
import time
from typing import Any

from ...worker_runtime.training.boundary.updates import LongWork

OPTIONAL_INTERNALS = (
    "_val_check_time_interval",
    "_last_val_time",
    "_every_n_train_steps",
    "_train_time_interval",
    "_last_time_checked",
)


class FitForecast:
    """The forecast for one call of `Trainer.fit`."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._updated_at = time.monotonic()
        self._step_s = 0.0

    def work_after(self, step: int) -> LongWork:
        """Return the long work of the step after `step`, whose update begins now."""
        trainer = self._trainer
        now = time.monotonic()
        self._step_s = now - self._updated_at
        self._updated_at = now

        epoch = trainer.current_epoch
        done = trainer.fit_loop.epoch_loop.batch_idx + 1
        if done >= trainer.num_training_batches:
            epoch += 1
            done = 0
        count = min(trainer.accumulate_grad_batches, trainer.num_training_batches - done)
        if self._validates(epoch, done, count):
            return LongWork.EVALUATION
        if any(self._saves(callback, step + 1) for callback in trainer.checkpoint_callbacks):
            return LongWork.SAVE
        if done + count >= trainer.num_training_batches:
            return LongWork.END_OF_EPOCH
        return LongWork.NONE

    def _validates(self, epoch: int, done: int, count: int) -> bool:
        """Whether a validation follows one of the `count` batches after the first `done` ones of `epoch`."""
        trainer = self._trainer
        every_epochs = trainer.check_val_every_n_epoch
        if not trainer.enable_validation or (every_epochs and (epoch + 1) % every_epochs):
            return False
        interval_s = getattr(trainer, "_val_check_time_interval", None)
        if interval_s is not None:
            return self._expires_in_next_step(getattr(trainer, "_last_val_time", None), interval_s)
        every_batches = trainer.val_check_batch
        if not every_batches or math.isinf(every_batches):
            return False
        if every_epochs is None:
            done = trainer.fit_loop.epoch_loop.total_batch_idx + 1
        return (done + count) // every_batches > done // every_batches

    def _saves(self, callback: Any, step: int) -> bool:
        every_steps = getattr(callback, "_every_n_train_steps", 0)
        if every_steps:
            return step % every_steps == 0
        interval = getattr(callback, "_train_time_interval", None)
        if interval is None:
            return False
        return self._expires_in_next_step(getattr(callback, "_last_time_checked", None), interval.total_seconds())

    def _expires_in_next_step(self, began: float | None, interval_s: float) -> bool:
        return began is not None and 0 < began + interval_s - self._updated_at <= self._step_s
