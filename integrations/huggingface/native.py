"""The checkpoints that Hugging Face's `Trainer` writes itself, and the fallback level, which relies on them.

This module follows the trainer through the events of its callbacks, which all versions have, and requests a checkpoint
with `control.should_save`. The trainer then saves at its usual place, from which its own resume works. perdure commits
the checkpoint after `on_save`, because subclasses and callbacks add their state until then.

An *extra* checkpoint, which only perdure has asked for, must not change what the script gets. It never becomes the best
model, is not pushed, and does not count for `save_total_limit`.

The private names serve only for that, to hide unfinished files and to delay the deletion of older checkpoints. Without
them, the record of committed checkpoints still keeps perdure from choosing an unfinished one.
"""

import json
import os
import shutil
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any, NoReturn, cast

from ...protocol.patching.patches import Call, Patches, ignored
from ...worker_runtime.training.boundary import files
from ...worker_runtime.training.boundary.checkpoint_record import last_good_paths, newest
from ...worker_runtime.training.boundary.training import FrameworkRound
from ...worker_runtime.training.data.dealing import division_of
from .generations import is_buffering, skip_shuffles, warn_if_buffering
from .reference import restore_reference, save_reference
from .siblings import linked_siblings

OPTIONAL_INTERNALS = ("_maybe_log_save_evaluate", "_rotate_checkpoints", "_sorted_checkpoints")

_module: Any = import_module("transformers.trainer")
_utilities: Any = import_module("transformers.trainer_utils")


class TrainerCheckpoints:
    """Follows one call of `Trainer.train` at either level."""

    def __init__(self, training: FrameworkRound, trainer: Any) -> None:
        self._training = training
        self._trainer = trainer
        self.is_alone = True
        """False if the adapter of the exact level reports the steps."""
        self._trial: Any = None
        self._loaded: Path | None = None
        """The checkpoint that the trainer loads itself."""
        self._ended_step: int | None = None
        """A step whose boundary has not been reached yet."""
        self._saved_step = -1
        """The step of the latest checkpoint that has been committed."""
        self._written_step = -1
        """The step of the latest checkpoint that has been written, and has to be committed."""
        self._scripts_step = -1
        """The step of the latest checkpoint that the script has asked for."""
        self._is_wanted = False
        """perdure wants a checkpoint of the present step."""
        self._is_deferred = False
        """That checkpoint has to wait until the trainer has evaluated."""
        self._has_begun = False
        """The trainer has begun its loop. With `auto_find_batch_size`, it begins again after running out of memory."""
        self._is_finished = False
        """The loaded checkpoint ends the training, so no step may run."""
        self._has_ended = False
        """The trainer has left its loop."""
        self._full_save = training.patches.enter_context(Patches())
        self._deletions: list[Callable[[], object]] = []
        if (trainer.args.save_total_limit or 0) > 0:
            training.native.kept = 1

    def follow(self) -> None:
        trainer = self._trainer
        patches = self._training.patches
        handler = trainer.callback_handler
        for event in ("on_evaluate", "on_log"):
            patches.wrap(handler, event, self._receive_metrics)
        patches.before(handler, "on_train_begin", self._complete_load)
        patches.after(handler, "on_train_begin", self._begin)
        patches.before(handler, "on_step_begin", self._reach_boundary)
        patches.wrap(handler, "on_step_end", self._on_step_end)
        patches.wrap(handler, "on_epoch_end", self._end_epoch)
        patches.wrap(handler, "on_save", self._end_save)
        patches.before(handler, "on_train_end", self._end)
        if hasattr(trainer, "get_batch_samples"):
            patches.wrap(trainer, "get_batch_samples", self._get_batches)
        if trainer.args.device.type == "cpu" and hasattr(trainer, "_load_optimizer_and_scheduler"):
            patches.inside(trainer, "_load_optimizer_and_scheduler", _loading_to_cpu)
        if hasattr(trainer, "_maybe_log_save_evaluate"):
            patches.after(trainer, "_maybe_log_save_evaluate", self._save_deferred)
        if all(hasattr(_module.Trainer, name) for name in ("_save_checkpoint", "_get_output_dir")):
            # A subclass expects the final directory after its call of the base class.
            patches.wrap(_module.Trainer, "_save_checkpoint", self._save_hidden)
        if hasattr(trainer, "_save_checkpoint"):
            patches.wrap(trainer, "_save_checkpoint", self._save)

    def choose(self, requested: Any) -> Any:
        """Return the checkpoint that the trainer should load itself, given the one that the script requested."""
        args = self._trainer.args
        step = -1
        if requested is True and Path(args.output_dir).is_dir():
            requested = _module.get_last_checkpoint(args.output_dir) or True
        if isinstance(requested, str | Path) and not args.save_only_model:
            with suppress(OSError, ValueError, KeyError):
                step = _trainer_state(requested)["global_step"]
        checkpoint = self._training.native.choose(requested, step)
        if isinstance(checkpoint, str | Path):
            self._loaded = Path(checkpoint)
        if self._training.native.chosen is not None and getattr(args, "resume_only_model", False):
            # With these options of ms-swift, a training begins from another one's weights. This one has begun.
            self._training.patches.replace(args, "resume_only_model", value=False)
            self._training.patches.replace(args, "ignore_data_skip", value=False)
        return checkpoint

    def _complete_load(self) -> None:
        """Restore what TRL's trainers leave out of their resume."""
        trainer = self._trainer
        if self._loaded is None:
            return
        skip_shuffles(trainer, trainer.callback_handler.train_dataloader)
        trains_on = self._training.native.chosen is not None and trainer.state.global_step < trainer.state.max_steps
        restore_reference(trainer, self._loaded, is_required=trains_on)

    # ---- the loop ---------------------------------------------------------------------------------------------

    def _begin(self) -> None:
        trainer = self._trainer
        self._training.native.data_layout = _data_layout(trainer)
        if self._has_begun:
            self._begin_again()
            return
        self._has_begun = True
        self._training.plan_steps(trainer.state.max_steps)
        native = self._training.native
        chosen = native.chosen
        if chosen is not None:
            step = trainer.state.global_step
            # A training that has reached max_steps may be extended, but the trainer would take one more step anyway.
            stopped_early = chosen.has_ended and step < _trainer_state(chosen.path)["max_steps"]
            self._is_finished = (stopped_early and native.is_over(chosen.paused_in)) or step >= trainer.state.max_steps
            self._saved_step = step
            self._restore_callbacks()
            if not self._is_finished:
                native.refuse_other_world()
        if not (self._training.resumes or self._is_finished) and (chosen is None or chosen.is_whole):
            warn_if_buffering(trainer.args, trainer.state.global_step)
        if self.is_alone:
            self._training.begin_steps(lambda: trainer.state.global_step, trainer.model)

    def _begin_again(self) -> None:
        """Discard the steps with a batch size that was too large. The trainer keeps their updates in the model."""
        trainer = self._trainer
        training = self._training
        self._ended_step = None
        self._saved_step = self._written_step = self._scripts_step = -1
        self._is_wanted = self._is_deferred = False
        self._full_save.close()
        if self.is_alone:
            training.phases.leave_step()
            training.native.abandon_after(trainer.state.global_step)
            training.begin_steps(lambda: trainer.state.global_step)

    def _receive_metrics(self, original: Any, *args: Any, **kwargs: Any) -> Any:
        """Only a stop because of metrics is final. Other callbacks stop at a time limit or a signal, for example."""
        was_stopping = self._trainer.control.should_training_stop
        control = original(*args, **kwargs)
        if control.should_training_stop and not was_stopping:
            self._training.native.paused_in = None
        return control

    def _restore_callbacks(self) -> None:
        """Restore attributes such as the patience of early stopping, which the trainer does only on request."""
        trainer = self._trainer
        if trainer.args.restore_callback_states_from_checkpoint:
            return
        for name, saved in trainer.state.stateful_callbacks.items():
            callbacks = [
                callback for callback in trainer.callback_handler.callbacks if callback.__class__.__name__ == name
            ]
            states = cast("list[Any]", saved) if isinstance(saved, list) else [saved]  # each save appends to a list
            for callback, state in zip(reversed(callbacks), reversed(states), strict=False):
                callback.__dict__.update(state.get("attributes", {}))

    def _get_batches(self, original: Any, *args: Any, **kwargs: Any) -> Any:
        if self._is_finished:
            self._trainer.control.should_training_stop = True
            return list[Any](), None
        self._reach_boundary()
        samples = original(*args, **kwargs)
        self._training.note_batch(samples)
        return samples

    def _on_step_end(self, original: Any, *args: Any, **kwargs: Any) -> Any:
        self._reach_boundary()  # a subclass with its own loop may have no other event
        control = original(*args, **kwargs)
        state = self._trainer.state
        self._ended_step = state.global_step
        self._is_wanted = False
        if self._may_request() and not self._is_buffering():
            self._is_wanted = self._training.wants_checkpoint(state.global_step)
            # The end of an epoch may draw random numbers for an evaluation, which a resume would skip.
            ends_epoch = control.should_training_stop or control.should_epoch_stop or not (state.epoch or 0) % 1
            if self._is_wanted and (control.should_save or not ends_epoch):
                self._request_or_defer(control)
        return control

    def _end_epoch(self, original: Any, *args: Any, **kwargs: Any) -> Any:
        control = original(*args, **kwargs)
        training = self._training
        if self._is_finished:
            control.should_save = control.should_evaluate = False
        elif self._may_request() and (self._is_wanted or (control.should_training_stop and training.has_directory)):
            self._request_or_defer(control)
        return control

    def _reach_boundary(self) -> None:
        step = self._ended_step
        self._ended_step = None
        if step is not None and self.is_alone:
            self.pass_boundary(step, self)

    def pass_boundary(self, step: int, source: Any) -> None:
        """Pass a step boundary. The trainer's own checkpoints, and so its stops, wait until a generation is used."""
        self._commit_direct_save()
        if step != self._training.step and not self._training.saves and self._is_buffering():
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
        self._full_save.replace(self._trainer.args, "save_only_model", value=False)
        control.should_save = True

    def _request_or_defer(self, control: Any) -> None:
        if control.should_evaluate and self._trainer.args.save_strategy == "best":  # the metric overrules a request
            self._is_deferred = True
        else:
            self._request(control)

    def _save_deferred(self) -> None:
        if self._is_deferred:
            self._is_deferred = False
            self.save_natively()

    def save_natively(self) -> None:
        """Save now. This is needed if the request was overruled."""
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
        directory = None
        if hasattr(trainer, "_get_output_dir"):
            directory = trainer._get_output_dir(trial=self._trial)
        return Path(directory or trainer.args.output_dir, f"checkpoint-{trainer.state.global_step}")

    def _save(self, original: Any, *args: Any, **kwargs: Any) -> None:
        """Run the whole save, including a subclass's part. Older checkpoints are deleted after the commit."""
        self._trial = kwargs.get("trial", args[1] if len(args) > 1 else None)
        native = self._training.native
        step = self._trainer.state.global_step
        if not native.is_requested:
            self._scripts_step = step
        native.is_requested = self._scripts_step != step
        with self._training.phases.saving(), Patches() as patches:
            if self._is_committed():
                native.begin(str(self._path()))
            else:
                native.begin_uncommitted(str(self._path()), step)
            for owner, name in ((_module, "rotate_checkpoints"), (self._trainer, "_rotate_checkpoints")):
                if hasattr(owner, name):
                    patches.wrap(owner, name, self._delete_later)
            original(*args, **kwargs)
        if self._training.saves:
            self._training.framework_saved = True
        if self._is_committed():
            self._written_step = step

    def _delete_later(self, original: Any, *args: Any, **kwargs: Any) -> None:
        def delete() -> None:
            if "output_dir" in kwargs:  # the trainer has passed the hidden directory
                kwargs["output_dir"] = str(self._path().parent)
                if "best_model_checkpoint" in kwargs:
                    kwargs["best_model_checkpoint"] = self._trainer.state.best_model_checkpoint
            with Patches() as patches:
                for owner, name in ((_utilities, "sort_checkpoints"), (self._trainer, "_sorted_checkpoints")):
                    if hasattr(owner, name):
                        patches.wrap(owner, name, self._list_deletable)
                patches.wrap(shutil, "rmtree", self._remove)
                original(*args, **kwargs)

        if not self._training.native.is_requested:
            self._deletions[:] = [delete]

    def _remove(self, original: Any, path: Any, *args: Any, **kwargs: Any) -> None:
        """Let the previous checkpoint wait for the next loss. Hiding it would make the limit keep an older one."""
        if not self._training.native.spares(path):
            original(path, *args, **kwargs)

    def _list_deletable(self, original: Any, *args: Any, **kwargs: Any) -> list[str]:
        """Hide the extra checkpoints, the last good one, and the one for a restart if the latest lacks some state."""
        listed = self._training.native.listed
        kept = {checkpoint.path for checkpoint in listed if checkpoint.is_extra or checkpoint == newest(listed)}
        kept |= last_good_paths(listed, self._training.native.spared) | self._training.native.milestones
        kept.discard(os.path.abspath(self._path()))
        return [path for path in original(*args, **kwargs) if os.path.abspath(path) not in kept]

    def _save_hidden(self, original: Any, trainer: Any, *args: Any, **kwargs: Any) -> None:
        """Let the base class save into a hidden directory, then rename the checkpoint and push it."""
        if trainer is not self._trainer:
            original(trainer, *args, **kwargs)
            return
        options = trainer.args
        state = trainer.state
        wait = trainer.accelerator.wait_for_everyone
        final = self._path()
        hidden = final.parent / files.PARTIAL
        best_before = state.best_model_checkpoint
        if options.local_process_index == 0:
            files.remove(hidden)
        wait()
        with Patches() as patches:
            patches.replace(trainer, "_get_output_dir", partial(_constant, str(hidden)))
            if options.push_to_hub:
                patches.replace(trainer, "_push_from_checkpoint", ignored)
            if options.process_index == 0 and trainer.__class__ is not _module.Trainer:
                patches.enter_context(linked_siblings(hidden / final.name, final.parent))
            original(trainer, *args, **kwargs)
        state.best_model_checkpoint = self._scripts_best(state, final) or best_before
        if options.should_save:
            state.save_to_json(str(hidden / final.name / _module.TRAINER_STATE_NAME))
        wait()
        if options.process_index == 0:
            files.commit(hidden / final.name, final)
        wait()
        if options.local_process_index == 0:
            files.commit_on_node(hidden / final.name, final)
            files.remove(hidden)
        wait()
        if options.push_to_hub and not self._training.native.is_requested:
            trainer._push_from_checkpoint(str(final))

    def _scripts_best(self, state: Any, new: Path) -> str | None:
        """Return the checkpoint of the best step if the script has asked for it. `new` is still hidden."""
        native = self._training.native
        best_step = getattr(state, "best_global_step", None)
        if not best_step:
            return None
        best = new.with_name(f"checkpoint-{best_step}")
        if best == new:
            is_scripts = not native.is_requested
        else:
            extras = {checkpoint.path for checkpoint in native.listed if checkpoint.is_extra}
            is_scripts = best.exists() and os.path.abspath(best) not in extras
        return str(best) if is_scripts else None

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
        training = self._training
        step = self._trainer.state.global_step
        if self._is_committed():
            has_ended = bool(self._trainer.control.should_training_stop)
            is_whole = has_ended or not self._is_buffering()
            save_reference(self._trainer, self._path())
            training.native.commit(str(self._path()), step, is_whole=is_whole, has_ended=has_ended)
            self._saved_step = step
            training.framework_saved = is_whole
        while self._deletions:
            self._deletions.pop()()
        self._full_save.close()


def _data_layout(trainer: Any) -> int | None:
    """Return the global batch, if that alone decides which samples each step gets."""
    args = trainer.args
    loader = trainer.callback_handler.train_dataloader
    strategy = getattr(args, "train_sampling_strategy", "random")
    is_grouped = getattr(args, "group_by_length", False) or strategy not in ("random", "sequential")
    division = division_of(loader)
    if is_grouped:
        return None
    if division is not None and division.is_sharded == (args.world_size > 1):
        return division.stride * args.gradient_accumulation_steps
    if type(loader).__name__ == "DataLoaderDispatcher":
        readers = 1 if loader.split_batches else args.world_size
        return args.train_batch_size * readers * args.gradient_accumulation_steps
    return None


def _loading_to_cpu() -> Patches:
    """With several ranks, older versions load the optimizer to the device `cpu:0`, which `torch.load` rejects."""

    def load(call: Call) -> None:
        if str(call.kwargs.get("map_location")).startswith("cpu:"):
            call.kwargs["map_location"] = "cpu"

    patches = Patches()
    patches.intercept(import_module("torch"), "load", load)
    return patches


def _constant(value: str, *args: Any, **kwargs: Any) -> str:
    return value


def _trainer_state(checkpoint: str | Path) -> Any:
    return json.loads(Path(checkpoint, _module.TRAINER_STATE_NAME).read_text())
