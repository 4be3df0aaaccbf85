"""Fault tolerance for a script that trains with Hugging Face's `Trainer` or a subclass. See docs/huggingface.md.

The adapter wraps methods of the trainer instead of adding a callback, because no callback runs at a step boundary:
`on_step_end` precedes the evaluation and the save, and `on_step_begin` follows the loading of the next batches. The
boundary is the call of `get_batch_samples`.
"""

import copy
import dataclasses
import json
import math
import time
from collections.abc import Callable, Mapping
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any, TypeVar

from torch.distributed.fsdp import FullyShardedDataParallel

from ..protocol.patching.declared import HUGGINGFACE
from ..protocol.patching.patches import Patches, attribute, ignored
from .common import files
from .common.training import FrameworkRound, SavedProgress, resilient_main
from .common.updates import StateParts
from .huggingface_data import TrainerData
from .pytorch.random_state import RandomSnapshot, for_this_rank, get_random, set_random
from .pytorch.resizing import read_entry
from .pytorch.state import bucket_layouts

__all__ = ["resilient"]

Main = TypeVar("Main", bound=Callable[..., Any])

_module: Any = import_module("transformers.trainer")

RESUMED = "perdure"
"""Passed as the checkpoint's path, so that the trainer takes its branches for a resume."""

TOTALS = ("_total_loss_scalar", "_globalstep_last_logged", "_initial_global_step")
"""The attributes from which the trainer computes the logged losses and the result of `train`."""


def resilient(function: Main | None = None, /, *, rescue: bool = True, **hooks: Any) -> Main:
    """Decorate the function that builds a `Trainer` and calls `train`, so that the training survives faults.

    Args:
        function: Must create the `TrainingArguments`, the model and the trainer. It receives the `Round` only if it has
            a parameter `round`.
        rescue: Save the last finished step at a fault. This adds a small collective to every step, and on a GPU two
            waits for the current stream.
        **hooks: The keyword arguments of `perdure.resilient`.

    Returns:
        The decorated function. Without `perdure run`, it runs once and the trainer is unchanged.

    Example:
        ```python
        @perdure.huggingface.resilient
        def main():
            Trainer(build_model(), TrainingArguments("out"), train_dataset=dataset).train()
        ```
    """
    return resilient_main(function, hooks, "transformers", _attach, rescue=rescue)


def _attach(training: FrameworkRound) -> None:
    HUGGINGFACE.require()
    patches, phases, kind = training.patches, training.phases, _module.Trainer

    def train(original: Any, trainer: Any, resume_from_checkpoint: Any = None, *args: Any, **kwargs: Any) -> Any:
        training.begin_training()
        checkpoint = _TrainerAdapter(training, trainer).choose_checkpoint(resume_from_checkpoint)
        return original(trainer, checkpoint, *args, **kwargs)

    patches.wrap(kind, "train", train)
    for name in ("evaluate", "predict"):
        patches.inside(kind, name, phases.evaluating)
    patches.inside(kind, "save_model", phases.saving)
    for name in ("on_prediction_step", "on_substep_end"):
        patches.before(_module.CallbackHandler, name, phases.progress)


class _TrainerAdapter:
    """Connects one call of `Trainer.train` to the round."""

    def __init__(self, training: FrameworkRound, trainer: Any) -> None:
        self._training, self._trainer = training, trainer
        self._data: TrainerData
        self._trial: Any = None
        self._buckets: Mapping[str, Any] = {}
        self._prepared: Any = None
        self._restored: dict[str, Any] | None = None
        """What remains to be restored when the first epoch begins."""
        self._random: RandomSnapshot | None = None
        self._is_finished = False
        self._began = time.monotonic()
        self._earlier_s = 0.0
        """How long the restored steps took."""
        self._unlogged = (0.0, 0.0)
        """This rank's sums of losses and of floating-point operations before the latest update."""
        patches = training.patches
        patches.wrap(trainer, "set_initial_training_values", self._plan)
        patches.wrap(trainer, "_init_training_state", self._initialize)
        patches.wrap(trainer, "_prepare_for_training", self._prepare)
        patches.wrap(trainer, "_run_epoch", self._run_epoch)
        patches.wrap(trainer, "get_batch_samples", self._get_batches)
        patches.after(trainer.callback_handler, "on_pre_optimizer_step", self._begin_update)
        patches.wrap(trainer, "_load_rng_state", self._load_random)
        patches.wrap(trainer, "_save_checkpoint", partial(_save_atomically, training, trainer))
        patches.wrap(trainer, "_evaluate", self._evaluate)
        patches.wrap(trainer, "_finalize_training", self._finish)
        patches.wrap(_module, "skip_first_batches", self._skip_batches)

    def choose_checkpoint(self, requested: Any) -> Any:
        """Return the checkpoint that the trainer should load itself, given the one that the script requested."""
        training, trainer = self._training, self._trainer
        plugin = getattr(trainer.accelerator.state, "fsdp_plugin", None) if trainer.is_fsdp_enabled else None
        is_fsdp1 = isinstance(trainer.model, FullyShardedDataParallel) or getattr(plugin, "fsdp_version", 2) == 1
        if training.saves and (trainer.is_deepspeed_enabled or is_fsdp1):
            training.use_native_checkpoints("perdure cannot save the state of DeepSpeed or FSDP1")
        if not training.resumes:  # an earlier round may have fallen back to the trainer's checkpoints
            return training.record(trainer.args.output_dir).latest() or requested
        if requested:
            training.note_ignored(f"resume_from_checkpoint={requested!r}")
        return None

    # ---- saving -----------------------------------------------------------------------------------------------

    def state(self) -> Mapping[str, Any]:
        return self.assemble(self.parts(is_updated=True), get_random())

    def parts(self, *, is_updated: bool) -> StateParts:
        trainer = self._trainer
        sums = trainer._tr_loss.item(), trainer.current_flos
        # Logging resets the sums on all ranks. That is recorded apart, so that it can be repeated for a dead rank.
        is_reset = is_updated and sums == (0, 0) and math.isfinite(self._unlogged[0])
        if not is_updated:
            self._unlogged = sums
        own = {
            "sums": self._unlogged if is_reset else sums,
            "loader": self._data.position(),
        }
        progress = {
            "callbacks": [each.state().get("attributes", {}) for each in self._stateful_callbacks()],
            "persistent": list(getattr(trainer, "_eval_dataloaders", ())),
            "totals": {name: getattr(trainer, name) for name in TOTALS},
            "seconds": self._earlier_s + time.monotonic() - self._began if is_updated else None,
            **self._data.progress(),
            "buckets": {name: each.state_dict() for name, each in self._buckets.items()},
            # A training that has reached max_steps may be extended.
            "stopped_early": self._is_finished and trainer.state.global_step < trainer.state.max_steps,
        }
        shared: dict[str, Any] = {
            "progress": progress,
            "is_reset": is_reset,
            # A dead rank gets a replica's TrainerState, as all ranks get that of rank 0 in the trainer's own resume.
            "state": vars(trainer.state) | {"log_history": None} if is_updated else None,
            # The history only grows, and may be long.
            "log_history": (len(trainer.state.log_history), is_updated),
        }
        return StateParts(self._objects(), own, shared)

    def assemble(self, parts: StateParts, random: RandomSnapshot) -> Mapping[str, Any]:
        objects, own, shared, _ = parts
        state = copy.copy(self._trainer.state)
        state.__dict__.update(shared["state"], log_history=state.log_history[: shared["log_history"][0]])
        loss, flos = (0.0, 0.0) if shared["is_reset"] else own["sums"]
        progress = shared["progress"] | {"loss": loss, "flos": flos, "loader": own["loader"], "random": random}
        progress["state"] = json.dumps(dataclasses.asdict(state))
        return {**self._without_frozen(objects), "trainer": SavedProgress(progress)}

    def save_natively(self) -> None:
        if not getattr(self._trainer, "is_distributed_loading_by_transformers", False):  # the trainer cannot save these
            self._trainer._save_checkpoint(self._trainer.model_wrapped, self._trial)

    def _objects(self) -> dict[str, Any]:
        trainer = self._trainer
        objects = {
            "model": self._model(),
            "optimizer": getattr(trainer.optimizer, "optimizer", trainer.optimizer),
            "scheduler": trainer.lr_scheduler,
            "scaler": trainer.accelerator.scaler,
        }
        return {name: each for name, each in objects.items() if each is not None}

    def _model(self) -> Any:
        return self._trainer.accelerator.unwrap_model(self._trainer.model, keep_torch_compile=False)

    def _without_frozen(self, objects: dict[str, Any]) -> dict[str, Any]:
        """Keep only the tensors of a PEFT model that training changes. The script loads the others in every round."""
        model = self._model()
        if not getattr(model, "peft_config", None):
            return objects
        trained = {name for name, each in model.named_parameters() if each.requires_grad}
        trained |= {name for name, _ in model.named_buffers()}
        return objects | {
            "model": {name: each for name, each in objects["model"].state_dict().items() if name in trained}
        }

    def _stateful_callbacks(self) -> list[Any]:
        callbacks = self._trainer.callback_handler.callbacks
        return [each for each in callbacks if isinstance(each, _module.ExportableState)]

    # ---- restoring --------------------------------------------------------------------------------------------

    def _plan(self, original: Any, args: Any, loader: Any) -> Any:
        """Return the numbers of steps and epochs, which the trainer needs before anything else can be restored."""
        self._data = TrainerData(self._training, self._trainer, loader)
        progress = read_entry("trainer", SavedProgress()).value if self._training.resumes else None
        return self._data.plan(partial(original, args, loader), progress)

    def _initialize(self, original: Any, max_steps: int, steps: int, epochs: int, checkpoint: Any, trial: Any) -> Any:
        """Return the epoch and the batch at which training continues."""
        training, trainer = self._training, self._trainer
        start = original(max_steps, steps, epochs, checkpoint, trial)
        if training.resumes:
            # The trainer needs its state before it creates the optimizer, and one restore delivers both.
            planned = self._data.schedule.planned if self._data.schedule else max_steps
            self._prepared = trainer._prepare_for_training(planned, self._data.loader, None)
            start = self._restore(max_steps)
            trainer.state.init_training_references(trainer, max_steps, epochs, trial)
        training.begin_steps(lambda: trainer.state.global_step, trainer.model)
        return start

    def _prepare(self, original: Any, *args: Any, **kwargs: Any) -> Any:
        prepared, self._prepared = self._prepared, None
        if prepared is None:
            prepared = original(*args, **kwargs)
            self._buckets = bucket_layouts("model", self._trainer.model_wrapped)
        self._began = time.monotonic()
        return prepared

    def _restore(self, max_steps: int) -> tuple[int, int]:
        trainer, saved = self._trainer, SavedProgress()
        self._training.round.checkpointer.restore({**self._without_frozen(self._objects()), "trainer": saved})
        progress = saved.value
        for name in self._buckets.keys() & progress["buckets"].keys():
            self._buckets[name].load_state_dict(progress["buckets"][name])
        fresh, trainer.state = trainer.state, type(trainer.state)(**json.loads(progress["state"]))
        trainer.state.stateful_callbacks = fresh.stateful_callbacks
        trainer.state.compute_steps(trainer.args, max_steps)
        if trainer.state.best_model_checkpoint and not Path(trainer.state.best_model_checkpoint).is_dir():
            trainer.state.best_model_checkpoint = None
        trainer.current_flos = progress["flos"]
        self._is_finished = progress["stopped_early"] or trainer.state.global_step >= max_steps
        self._restored, self._random = progress, for_this_rank(progress["random"])
        self._data.stretch_schedule()
        return self._data.epoch, self._data.batches

    def _undo_beginning(self, progress: dict[str, Any]) -> None:
        """Restore what the beginning of the trainer's loop and `on_train_begin` have reset."""
        for callback, attributes in zip(self._stateful_callbacks(), progress["callbacks"], strict=False):
            callback.__dict__.update(attributes)
        self._trainer.__dict__.update(progress["totals"])
        self._trainer._tr_loss.fill_(progress["loss"])
        self._earlier_s = progress["seconds"]

    def _evaluate(self, original: Any, *args: Any, **kwargs: Any) -> Any:
        """Skip `eval_on_start` in a resume, because callbacks would act on it, for example by stopping early."""
        return original(*args, **kwargs) if self._restored is None else None

    def _resume_epoch(self, progress: dict[str, Any]) -> None:
        for name in progress["persistent"]:
            # Persistent workers draw their seed from the global generator at the first evaluation only.
            is_named = hasattr(self._trainer.eval_dataset, "keys") and name in self._trainer.eval_dataset
            iter(self._trainer.get_eval_dataloader(name if is_named else None).base_dataloader)
        if self._data.is_tracked:
            self._load_random(None, RESUMED)

    def _skip_batches(self, original: Any, loader: Any, *args: Any, **kwargs: Any) -> Any:
        return loader if self._data.is_tracked else original(loader, *args, **kwargs)

    def _load_random(self, original: Any, checkpoint: Any) -> None:
        if checkpoint != RESUMED:
            original(checkpoint)
        elif self._random is not None:
            set_random(self._random)
            self._random = None

    # ---- the loop ---------------------------------------------------------------------------------------------

    def _run_epoch(self, original: Any, **options: Any) -> None:
        if self._is_finished:  # the trainer would take another step
            self._trainer.control.should_training_stop = True
            return
        self._trial = options["trial"]
        restored, self._restored = self._restored, None
        if restored is not None:
            self._undo_beginning(restored)
            self._resume_epoch(restored)
            options["resume_from_checkpoint"] = RESUMED
        self._data.begin_epoch(options, is_restored=restored is not None)
        original(**options)
        self._data.end_epoch()

    def _get_batches(self, original: Any, *args: Any, **kwargs: Any) -> Any:
        self._training.end_step(self._trainer.state.global_step, self)
        return self._data.fetch(partial(original, *args, **kwargs))

    def _begin_update(self) -> None:
        self._training.begin_update(self._trainer.state.global_step + 1, self)

    def _finish(self, original: Any, trial: Any, samples: int, start_time: float) -> Any:
        restored, self._restored = self._restored, None
        if restored is not None:  # the restored training was already finished
            self._undo_beginning(restored)
            self._load_random(None, RESUMED)
        self._is_finished = True
        self._training.end_last_step(self._trainer.state.global_step, self)
        return original(trial, samples, start_time - self._earlier_s)


def _save_atomically(
    training: FrameworkRound, trainer: Any, original: Any, model: Any, trial: Any, **more: Any
) -> None:
    """Let the trainer save into a hidden directory, then rename the checkpoint, push it and delete older ones."""
    args, state, wait = trainer.args, trainer.state, trainer.accelerator.wait_for_everyone
    directory = Path(trainer._get_output_dir(trial=trial))
    hidden, name = directory / files.PARTIAL, f"{_module.PREFIX_CHECKPOINT_DIR}-{state.global_step}"
    with training.phases.saving():
        if args.local_process_index == 0:
            files.remove(hidden)
        wait()
        with Patches() as patches:
            patches.replace(trainer, "_get_output_dir", lambda trial: str(hidden))  # pyright: ignore[reportUnknownLambdaType, reportUnknownArgumentType]
            patches.replace(trainer, "_push_from_checkpoint", ignored)
            original(model, trial, **more)
        best = directory / f"{_module.PREFIX_CHECKPOINT_DIR}-{state.best_global_step}"
        if state.best_global_step and (best.name == name or best.exists()):
            state.best_model_checkpoint = str(best)
        if args.should_save:
            state.save_to_json(str(hidden / name / _module.TRAINER_STATE_NAME))
        wait()
        if args.process_index == 0:
            files.publish(hidden / name, directory / name)
            if not training.saves and not args.save_only_model:
                training.record(args.output_dir).add(str(directory / name), state.global_step, is_latest=True)
        wait()
        if args.local_process_index == 0:
            files.publish_on_node(hidden / name, directory / name)
            files.remove(hidden)
        if args.push_to_hub:
            trainer._push_from_checkpoint(str(directory / name))
        if args.should_save:
            rotate = attribute(_module, "rotate_checkpoints")
            rotate(str(directory), args.save_total_limit, state.best_model_checkpoint, use_mtime=True)
    training.framework_saved = True
