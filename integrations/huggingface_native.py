"""The checkpoints that Hugging Face's `Trainer` writes itself, and the fallback level, which relies on them.

This module follows the trainer through the events of its callbacks, which all versions have, and requests a checkpoint
with `control.should_save`. The trainer then saves at its usual place, from which its own resume works. perdure commits
the checkpoint after `on_save`, because subclasses and callbacks add their state until then.

The private names serve only to hide unfinished files and to delay the deletion of older checkpoints. Without them, the
record of committed checkpoints still keeps perdure from choosing an unfinished one.
"""

import json
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any, NoReturn

from ..protocol.patching.patches import Patches, ignored
from .common import files
from .common.training import FrameworkRound
from .huggingface_level import is_buffering

OPTIONAL_INTERNALS = ("_rotate_checkpoints",)

_module: Any = import_module("transformers.trainer")


class TrainerCheckpoints:
    """Follows one call of `Trainer.train` at either level."""

    def __init__(self, training: FrameworkRound, trainer: Any) -> None:
        self._training, self._trainer = training, trainer
        self.is_alone = True
        """False if the adapter of the exact level reports the steps."""
        self._trial: Any = None
        self._ended_step: int | None = None
        """A step whose boundary has not been reached yet."""
        self._saved_step = self._written_step = -1
        """The steps of the latest checkpoints that have been committed and written."""
        self._is_wanted = self._is_finished = self._has_ended = False
        self._full_save = training.patches.enter_context(Patches())
        self._deletions: list[Callable[[], object]] = []
        patches, handler = training.patches, trainer.callback_handler
        patches.after(handler, "on_train_begin", self._begin)
        patches.before(handler, "on_step_begin", self._reach_boundary)
        patches.wrap(handler, "on_step_end", self._end_step)
        patches.wrap(handler, "on_epoch_end", self._end_epoch)
        patches.wrap(handler, "on_save", self._end_save)
        patches.before(handler, "on_train_end", self._end)
        if hasattr(trainer, "get_batch_samples"):
            patches.wrap(trainer, "get_batch_samples", self._get_batches)
        if all(hasattr(_module.Trainer, name) for name in ("_save_checkpoint", "_get_output_dir")):
            # A subclass expects the final directory after its call of the base class.
            patches.wrap(_module.Trainer, "_save_checkpoint", self._save_hidden)
        if hasattr(trainer, "_save_checkpoint"):
            patches.wrap(trainer, "_save_checkpoint", self._save)

    def choose(self, requested: Any) -> Any:
        """Return the checkpoint that the trainer should load itself, given the one that the script requested."""
        args, step = self._trainer.args, -1
        if requested is True and Path(args.output_dir).is_dir():
            requested = _module.get_last_checkpoint(args.output_dir) or True
        if isinstance(requested, str | Path) and not args.save_only_model:
            with suppress(OSError, ValueError, KeyError):
                step = json.loads(Path(requested, _module.TRAINER_STATE_NAME).read_text())["global_step"]
        return self._training.native.choose(requested, step)

    # ---- the loop ---------------------------------------------------------------------------------------------

    def _begin(self) -> None:
        trainer, chosen = self._trainer, self._training.native.chosen
        step, last = trainer.state.global_step, trainer.state.max_steps
        if chosen is not None:
            # A training that has reached max_steps may be extended, but the trainer would take one more step anyway.
            stopped_early = chosen.has_ended and step < _planned_steps(chosen.path)
            self._is_finished, self._saved_step = step >= last or stopped_early, step
        if self.is_alone:
            self._training.begin_steps(lambda: trainer.state.global_step, trainer.model)

    def _get_batches(self, original: Any, *args: Any, **kwargs: Any) -> Any:
        if self._is_finished:
            self._trainer.control.should_training_stop = True
            return list[Any](), None
        self._reach_boundary()
        return original(*args, **kwargs)

    def _end_step(self, original: Any, *args: Any, **kwargs: Any) -> Any:
        self._reach_boundary()  # a subclass with its own loop may have no other event
        control, training, state = original(*args, **kwargs), self._training, self._trainer.state
        self._ended_step, self._is_wanted = state.global_step, False
        if self._may_request() and not self._is_buffering():
            self._is_wanted = training.wants_checkpoint(state.global_step)
            # The end of an epoch may draw random numbers for an evaluation, which a resume would skip.
            ends_epoch = control.should_training_stop or control.should_epoch_stop or not (state.epoch or 0) % 1
            if self._is_wanted and (control.should_save or not ends_epoch):
                self._request(control)
        return control

    def _end_epoch(self, original: Any, *args: Any, **kwargs: Any) -> Any:
        control, training = original(*args, **kwargs), self._training
        if self._is_finished:
            control.should_save = control.should_evaluate = False
        elif self._may_request() and (self._is_wanted or (control.should_training_stop and training.has_directory)):
            self._request(control)
        return control

    def _reach_boundary(self) -> None:
        step, self._ended_step = self._ended_step, None
        if step is not None and self.is_alone:
            self.end_step(step, self)

    def end_step(self, step: int, source: Any) -> None:
        """Pass a step boundary. No checkpoint or stop falls between the steps that share a generation."""
        self._commit_direct_save()
        if step != self._training.step and self._is_buffering():
            self._training.postpone_boundary(step)
        else:
            self._training.end_step(step, source)

    def _end(self) -> None:
        self._commit_direct_save()
        self._has_ended = True
        if self.is_alone:  # the trainer may have loaded its best model by now, so nothing must be saved
            self._training.end_last_step(self._trainer.state.global_step, None)

    def _is_buffering(self) -> bool:
        return is_buffering(self._trainer.args, self._trainer.state.global_step)

    # ---- saving -----------------------------------------------------------------------------------------------

    def state(self) -> NoReturn:
        raise AssertionError("perdure does not save at the fallback level")

    def _request(self, control: Any) -> None:
        self._training.native.is_requested = not control.should_save
        self._full_save.replace(self._trainer.args, "save_only_model", False)
        control.should_save = True

    def save_natively(self) -> None:
        """Save at a boundary. This is needed if the request was overruled, as with `save_strategy="best"`."""
        trainer = self._trainer
        if self._may_request():
            self._request(trainer.control)
            trainer._save_checkpoint(trainer.model_wrapped, self._trial)
            trainer.control = trainer.callback_handler.on_save(trainer.args, trainer.state, trainer.control)

    def _may_request(self) -> bool:
        can_save = not getattr(self._trainer, "is_distributed_loading_by_transformers", False)
        return can_save and not self._training.saves and self._saved_step != self._trainer.state.global_step

    def _is_committed(self) -> bool:
        return not (self._training.saves or self._trainer.args.save_only_model or self._has_ended)

    def _path(self) -> Path:
        trainer = self._trainer
        directory = trainer._get_output_dir(trial=self._trial) if hasattr(trainer, "_get_output_dir") else None
        return Path(directory or trainer.args.output_dir, f"checkpoint-{trainer.state.global_step}")

    def _save(self, original: Any, *args: Any, **kwargs: Any) -> None:
        """Run the whole save, including a subclass's part. Older checkpoints are deleted after the commit."""
        self._trial = kwargs.get("trial", args[1] if len(args) > 1 else None)
        with self._training.phases.saving(), Patches() as patches:
            if self._is_committed():
                self._training.native.begin(str(self._path()))
            for owner, name in ((_module, "rotate_checkpoints"), (self._trainer, "_rotate_checkpoints")):
                if hasattr(owner, name):
                    patches.wrap(owner, name, self._delete_later)
            original(*args, **kwargs)
        self._training.framework_saved |= self._training.saves
        self._written_step = self._trainer.state.global_step if self._is_committed() else self._written_step

    def _delete_later(self, original: Any, *args: Any, **kwargs: Any) -> None:
        def delete() -> None:
            final = {"output_dir": str(self._path().parent)}
            if "best_model_checkpoint" in kwargs:
                final["best_model_checkpoint"] = self._trainer.state.best_model_checkpoint
            original(*args, **kwargs | (final if "output_dir" in kwargs else {}))

        self._deletions[:] = [delete]

    def _save_hidden(self, original: Any, trainer: Any, *args: Any, **kwargs: Any) -> None:
        """Let the base class save into a hidden directory, then rename the checkpoint and push it."""
        if trainer is not self._trainer:
            original(trainer, *args, **kwargs)
            return
        options, state, wait, final = trainer.args, trainer.state, trainer.accelerator.wait_for_everyone, self._path()
        hidden = final.parent / files.PARTIAL
        if options.local_process_index == 0:
            files.remove(hidden)
        wait()
        with Patches() as patches:
            patches.replace(trainer, "_get_output_dir", partial(_constant, str(hidden)))
            if options.push_to_hub:
                patches.replace(trainer, "_push_from_checkpoint", ignored)
            original(trainer, *args, **kwargs)
        best_step = getattr(state, "best_global_step", None)
        best = final.with_name(f"checkpoint-{best_step}")
        if best_step and (best == final or best.exists()):
            state.best_model_checkpoint = str(best)
        if options.should_save:
            state.save_to_json(str(hidden / final.name / _module.TRAINER_STATE_NAME))
        wait()
        if options.process_index == 0:
            files.publish(hidden / final.name, final)
        wait()
        if options.local_process_index == 0:
            files.publish_on_node(hidden / final.name, final)
            files.remove(hidden)
        wait()
        if options.push_to_hub:
            trainer._push_from_checkpoint(str(final))

    def _end_save(self, original: Any, *args: Any, **kwargs: Any) -> Any:
        with self._training.phases.saving():
            control = original(*args, **kwargs)
            self._commit()
        return control

    def _commit_direct_save(self) -> None:
        """Commit a checkpoint that the script has written by a call of its own, without `on_save`."""
        self._full_save.close()
        if self._saved_step != self._written_step == self._trainer.state.global_step:
            with self._training.phases.saving():
                self._commit()

    def _commit(self) -> None:
        training, state = self._training, self._trainer.state
        if self._is_committed():
            has_ended = bool(self._trainer.control.should_training_stop)
            is_whole = has_ended or not self._is_buffering()
            path, keep = str(self._path()), [state.best_model_checkpoint] if state.best_model_checkpoint else []
            training.native.commit(path, state.global_step, keep, is_whole=is_whole, has_ended=has_ended)
            self._saved_step, training.framework_saved = state.global_step, is_whole
        while self._deletions:
            self._deletions.pop()()
        self._full_save.close()


def _constant(value: str, *args: Any, **kwargs: Any) -> str:
    return value


def _planned_steps(checkpoint: str) -> int:
    return json.loads(Path(checkpoint, _module.TRAINER_STATE_NAME).read_text())["max_steps"]
