"""Fault tolerance for a script that trains with Hugging Face's `Trainer` or a subclass. See docs/frameworks.md.

`level.py` chooses the level, and `native.py` implements the fallback. The adapter of the exact
level wraps methods of the trainer instead of adding a callback, because no callback runs at a step boundary:
`on_step_end` precedes the evaluation and the save, and `on_step_begin` follows the loading of the next batches. The
boundary is the call of `get_batch_samples`.
"""

import copy
import dataclasses
import inspect
import json
import time
from collections.abc import Callable, Mapping
from functools import cache, lru_cache, partial
from importlib import import_module
from itertools import chain
from pathlib import Path
from typing import Any

from ...protocol.patching.patches import Call
from ...worker_runtime.training.boundary.training import FrameworkRound, SavedProgress, resilient_main
from ...worker_runtime.training.boundary.updates import LongWork, StateParts
from ...worker_runtime.training.data.resizing import read_entry
from ...worker_runtime.training.runtime_notes import is_placeholder
from ...worker_runtime.training.state.framework_changes import ENTRY, FrameworkChanges
from ...worker_runtime.training.state.random_state import RandomStates, for_this_rank, get_random, set_random
from ...worker_runtime.training.state.state import bucket_layouts
from .changes import trainer_changes
from .data import TrainerData
from .evaluation import EvaluationLoaders
from .export import export_entries, with_best
from .generations import generations_of, restore_generations
from .level import further_state, obstacle_to_restore
from .native import TrainerCheckpoints
from .restart_times import time_restart
from .tokenizer import stored_tokenizer

_module: Any = import_module("transformers.trainer")

CHECKPOINT = "resume_from_checkpoint"
RESUMED = "perdure"
"""Passed as the checkpoint's path, so that the trainer takes its branches for a resume."""

TOTALS = ("_total_loss_scalar", "_globalstep_last_logged")
"""The attributes from which the trainer computes the logged losses and the result of `train`."""

OPTIONAL_INTERNALS = ("_initial_global_step", "_total_train_tokens")
"""The totals that only newer versions of transformers have, or only TRL's trainers."""


def resilient[Main: Callable[..., Any]](function: Main | None = None, /, *, rescue: bool = True, **hooks: Any) -> Main:
    """Decorate the function that builds a `Trainer` and calls `train`, so that the training survives faults.

    Args:
        function: Must create the `TrainingArguments`, the model and the trainer. It receives the `Round` only if it has
            a parameter `round`.
        rescue: Save the last finished step at a fault. This adds a small collective to every step, and on a GPU one
            wait for the current stream.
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
    return resilient_main(function, hooks, "transformers", partial(attach, is_function=True), rescue=rescue)


def attach(training: FrameworkRound, *, is_function: bool = False) -> None:
    """Patch transformers for one round.

    is_function: only a part of the script runs in each round, so its arguments may come from outside.
    """
    patches = training.patches
    phases = training.phases
    kind = _module.Trainer
    calls = _TrainCalls(training)
    if is_function:
        patches.after(_module.TrainingArguments, "__post_init__", calls.note_arguments)
        patches.before(kind, "hyperparameter_search", calls.refuse_search)
    else:  # they may precede the import of the trainer's module
        calls.note_arguments()
    patches.wrap(kind, "__init__", calls.create_trainer)
    patches.wrap(kind, "train", calls.train_base)
    for name in ("evaluate", "predict"):
        patches.inside(kind, name, phases.evaluating)
    patches.inside(kind, "save_model", phases.saving)
    for name in ("on_prediction_step", "on_substep_end"):
        patches.before(_module.CallbackHandler, name, phases.progress)
    time_restart(patches, _module)


class _TrainCalls:
    """Chooses the level and the checkpoint when the script calls `train`."""

    def __init__(self, training: FrameworkRound) -> None:
        self._training = training
        self._has_arguments = self._has_looped = False
        self._patched: set[type] = {_module.Trainer}
        self._running: Any = None
        """The trainer whose `train` is running."""

    def note_arguments(self) -> None:
        self._has_arguments = True

    def _require_arguments(self) -> None:
        if not self._has_arguments:
            self._training.refuse(
                "the TrainingArguments were created outside the decorated function, so they would keep their rank and "
                "process group after a restart: create or parse them inside it, or remove the decorator and start the "
                "script with perdure run --framework huggingface"
            )

    def refuse_search(self) -> None:
        self._training.refuse(
            "hyperparameter_search runs inside the decorated function, so a restart would draw other trials and give "
            "them the checkpoints of the earlier ones: search in a job of its own, and pass the result to this one"
        )

    def create_trainer(self, original: Any, trainer: Any, *args: Any, **kwargs: Any) -> None:
        """Also intercept the `train` of subclasses, which may load their own state from the checkpoint."""
        if any(isinstance(each, _module.TrainingArguments) for each in (*args, *kwargs.values())):
            self._require_arguments()
        for kind in inspect.getmro(trainer.__class__):
            if kind not in self._patched and inspect.isfunction(vars(kind).get("train")):
                self._patched.add(kind)
                self._training.patches.wrap(kind, "train", self.train)
        original(trainer, *args, **kwargs)

    def train_base(self, original: Any, trainer: Any, *args: Any, **kwargs: Any) -> Any:
        if self._has_looped:  # a subclass trains in several phases, which is refused like a second training
            self._running = None
        try:
            return self.train(original, trainer, *args, **kwargs)
        finally:
            self._has_looped = self._training.has_trained

    def train(self, original: Any, trainer: Any, *args: Any, **kwargs: Any) -> Any:
        parameters = list(inspect.signature(original).parameters.values())[1:]
        names = [each.name for each in parameters]
        forwards = any(each.kind is each.VAR_KEYWORD for each in parameters)
        if trainer is self._running or not (CHECKPOINT in names or forwards):
            return original(trainer, *args, **kwargs)
        takes_all = bool(parameters) and parameters[0].kind is parameters[0].VAR_POSITIONAL
        at = names.index(CHECKPOINT) if CHECKPOINT in names else 0 if takes_all else len(args)
        call = Call(original, list(args), kwargs)
        requested = call.get(at, CHECKPOINT)
        checkpoint = self._begin(trainer, requested)
        if checkpoint is not requested:
            call.set(at, CHECKPOINT, checkpoint)
        self._running = trainer if self._training.has_trained else None
        try:
            return original(trainer, *call.args, **call.kwargs)
        finally:
            self._running = None

    def _begin(self, trainer: Any, requested: Any) -> Any:
        """Return the checkpoint that the trainer should load itself, given the one that the script requested."""
        self._require_arguments()
        training = self._training
        if is_placeholder(requested):
            requested = None
        obstacle = obstacle_to_restore(trainer)
        reason = obstacle or further_state(trainer, _module.Trainer)
        if reason and getattr(trainer, "is_distributed_loading_by_transformers", False) and training.has_directory:
            training.refuse(
                f"perdure's checkpoints are unsafe because {reason}, and transformers cannot resume a model with a "
                "distributed_config: shard the model with TrainingArguments(fsdp=...) instead"
            )
        training.begin_training(trainer.args.output_dir, fallback=reason, can_restore=not obstacle)
        native = TrainerCheckpoints(training, trainer)
        checkpoint = None if training.resumes else native.choose(requested)
        if checkpoint is True:  # there is none, so the trainer raises an error, after which scripts often call it again
            training.cancel_training()
            return checkpoint
        native.follow()
        if training.saves or training.resumes:
            _TrainerAdapter(training, trainer, native)
        if training.resumes and requested:
            training.note_ignored(f"resume_from_checkpoint={requested!r}")
        return checkpoint


class _TrainerAdapter:
    """Connects one call of `Trainer.train` to the round, to save or restore perdure's checkpoints."""

    def __init__(self, training: FrameworkRound, trainer: Any, native: TrainerCheckpoints) -> None:
        self._training = training
        self._trainer = trainer
        self._native = native
        native.is_alone = False
        # Accelerate visits every module, which is too slow for each step.
        self._unwrap = lru_cache(1)(trainer.accelerator.unwrap_model)
        self._data: TrainerData
        self._changes: FrameworkChanges
        self._frozen: set[str] = set()
        """The names of the parameters that the checkpoints leave out."""
        self._buckets: Mapping[str, Any] = {}
        self._export: dict[str, object] = {}
        self._tokenizer = cache(partial(stored_tokenizer, trainer))
        self._prepared: Any = None
        self._restored: dict[str, Any] | None = None
        """What remains to be restored when the first epoch begins."""
        self._random: RandomStates | None = None
        self._is_finished = False
        self._began = time.monotonic()
        self._earlier_s = 0.0
        """How long the restored steps took."""
        patches = training.patches
        self._evaluation = EvaluationLoaders(trainer, patches)
        patches.wrap(trainer, "set_initial_training_values", self._plan)
        patches.wrap(trainer, "_init_training_state", self._initialize)
        patches.wrap(trainer, "_prepare_for_training", self._prepare)
        patches.inside(trainer.callback_handler, "on_train_begin", lambda: self._changes.repeatable(is_start=True))
        patches.wrap(trainer.callback_handler, "on_epoch_begin", self._begin_epoch)
        patches.wrap(trainer, "_run_epoch", self._run_epoch)
        patches.wrap(trainer, "get_batch_samples", self._get_batches)
        patches.after(trainer.callback_handler, "on_pre_optimizer_step", self._begin_update)
        patches.wrap(trainer, "_load_rng_state", self._load_random)
        patches.wrap(trainer, "_evaluate", self._evaluate)
        patches.wrap(trainer, "_finalize_training", self._finish)
        patches.wrap(_module, "skip_first_batches", self._skip_batches)

    # ---- saving -----------------------------------------------------------------------------------------------

    def state(self) -> Mapping[str, Any]:
        return self.assemble(self.parts(), get_random())

    def parts(self) -> StateParts:
        trainer = self._trainer
        own = {
            "sums": (trainer._tr_loss.detach(), trainer.current_flos),  # to read the loss would wait for the GPU
            "loader": self._data.position(),
            "loaded_with": self._data.loaded_with(),
            "evaluation_histories": self._evaluation.histories(),
            "generations": generations_of(trainer),
        }
        progress: dict[str, Any] = {
            "callbacks": [each.state().get("attributes", {}) for each in self._stateful_callbacks()],
            "persistent": self._evaluation.names(),
            "totals": {name: getattr(trainer, name) for name in TOTALS + OPTIONAL_INTERNALS if hasattr(trainer, name)},
            "seconds": self._earlier_s + time.monotonic() - self._began,
            **self._data.progress(),
            "buckets": {name: each.state_dict() for name, each in self._buckets.items()},
            # A training that has reached max_steps may be extended.
            "stopped_early": self._is_finished and trainer.state.global_step < trainer.state.max_steps,
            "has_ended": self._is_finished,
            "paused_in": self._training.native.paused_in,
            "evaluation_orders": self._evaluation.orders(),
        }
        shared: dict[str, Any] = {
            "progress": progress,
            # A dead rank gets a replica's TrainerState, as all ranks get that of rank 0 in the trainer's own resume.
            "state": vars(trainer.state) | {"log_history": None},
            # The history only grows, and may be long.
            "history_length": len(trainer.state.log_history),
        }
        return StateParts(self._objects() | {ENTRY: self._changes}, own, shared)

    def assemble(self, parts: StateParts, random: RandomStates) -> Mapping[str, Any]:
        objects, own, shared, _ = parts
        state = copy.copy(self._trainer.state)
        state.__dict__.update(shared["state"], log_history=state.log_history[: shared["history_length"]])
        progress = shared["progress"] | own
        loss, flos = progress.pop("sums")
        progress |= {"loss": loss.item(), "flos": flos, "random": random}
        progress["state"] = json.dumps(dataclasses.asdict(state))
        export = self._export
        if self._trainer.args.load_best_model_at_end and (
            progress["has_ended"] or state.global_step >= state.max_steps
        ):
            export = with_best(export, state.best_model_checkpoint)
        return {**self._without_frozen(objects), "trainer": SavedProgress(progress), **export}

    def work_after(self, step: int) -> LongWork:
        """Follow the schedule of the trainer's `DefaultFlowCallback`."""
        args = self._trainer.args
        state = self._trainer.state
        if self._is_scheduled(args.eval_strategy, state.eval_steps, step + 1):
            return LongWork.EVALUATION
        if self._is_scheduled(args.save_strategy, state.save_steps, step + 1):
            return LongWork.SAVE
        return LongWork.NONE

    def _is_scheduled(self, strategy: str, every: int | None, next_step: int) -> bool:
        is_last = next_step == self._trainer.state.max_steps
        if strategy == "epoch":
            return is_last or self._data.ends_epoch_in_next_step()
        if strategy == "steps" and every:
            return is_last or next_step % every == 0
        return False

    def save_natively(self) -> None:
        self._native.save_natively()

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
        return self._unwrap(self._trainer.model, keep_torch_compile=False)

    def _without_frozen(self, objects: dict[str, Any]) -> dict[str, Any]:
        """Leave out the frozen parameters of a PEFT model. The script loads them in every round."""
        model = self._model()
        if not getattr(model, "peft_config", None):
            return objects
        saved = {name for name, _ in chain(model.named_parameters(), model.named_buffers())} - self._frozen
        weights = {name: tensor for name, tensor in objects["model"].state_dict().items() if name in saved}
        # A state dict may have other names than the parameters, as after a script has replaced that method.
        for name, parameter in model.named_parameters():
            if name in saved and name not in weights:
                weights[name] = parameter.detach()
        return objects | {"model": weights}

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
        training = self._training
        trainer = self._trainer
        start = original(max_steps, steps, epochs, checkpoint, trial)
        if training.resumes:
            # The trainer needs its state before it creates the optimizer, and one restore delivers both.
            planned = self._data.schedule.planned if self._data.schedule else max_steps
            self._prepared = trainer._prepare_for_training(planned, self._data.loader, None)
            start = self._restore(max_steps)
            trainer.state.init_training_references(trainer, max_steps, epochs, trial)
        training.begin_steps(lambda: trainer.state.global_step, trainer.model)
        if training.saves:
            training.save_hooks.watch(self._objects().values())
        return start

    def _prepare(self, original: Any, *args: Any, **kwargs: Any) -> Any:
        prepared = self._prepared
        self._prepared = None
        if prepared is None:
            prepared = original(*args, **kwargs)
            self._buckets = bucket_layouts("model", self._trainer.model_wrapped)
            self._watch_objects()
        self._export = export_entries(self._model(), self._tokenizer)
        self._began = time.monotonic()
        return prepared

    def _watch_objects(self) -> None:
        objects = self._objects()
        self._changes = trainer_changes(self._training.round, self._trainer, objects, self._data.loader)
        self._data.changes = self._changes
        self._changes.watch_others({"workers": self._data.workers})
        model = objects["model"]
        if getattr(model, "peft_config", None):
            frozen = {name: weight for name, weight in model.named_parameters() if not weight.requires_grad}
            self._frozen = set(frozen)
            self._changes.watch_weights(frozen.values())

    def _restore(self, max_steps: int) -> tuple[int, int]:
        trainer = self._trainer
        saved = SavedProgress()
        self._changes.read_record()
        with self._changes.loading():
            state = {**self._without_frozen(self._objects()), "trainer": saved, ENTRY: self._changes}
            self._training.round.checkpointer.restore(state)
        progress = saved.value
        for name in self._buckets.keys() & progress["buckets"].keys():
            self._buckets[name].load_state_dict(progress["buckets"][name])
        fresh = trainer.state
        trainer.state = type(trainer.state)(**json.loads(progress["state"]))
        trainer.state.stateful_callbacks = fresh.stateful_callbacks
        trainer.state.compute_steps(trainer.args, max_steps)
        if trainer.state.best_model_checkpoint and not Path(trainer.state.best_model_checkpoint).is_dir():
            if trainer.args.load_best_model_at_end and self._training.round.rank == 0:
                text = f"the best checkpoint {trainer.state.best_model_checkpoint} is gone, so it cannot be loaded"
                self._training.round.log(text, "warning")
            trainer.state.best_model_checkpoint = None
        trainer.current_flos = progress["flos"]
        stopped_early = progress["stopped_early"] and self._training.native.is_over(progress.get("paused_in"))
        self._is_finished = stopped_early or trainer.state.global_step >= max_steps
        if not self._is_finished:
            self._changes.follows_pause = progress["stopped_early"]
            restore_generations(trainer, progress.get("generations"))
        self._restored, self._random = progress, for_this_rank(progress["random"])
        self._data.stretch_schedule()
        return self._data.epoch, self._data.batches

    def _undo_beginning(self) -> bool:
        """Restore what the beginning of the trainer's loop and its hooks have reset. Return False if nothing is due."""
        progress = self._restored
        self._restored = None
        if progress is None:
            return False
        self._complete_restore(progress)
        self._trainer.__dict__.update(progress["totals"])
        self._trainer._tr_loss.fill_(progress["loss"])
        self._earlier_s = progress["seconds"]
        histories = progress.get("evaluation_histories")
        self._evaluation.restore(progress["persistent"], progress.get("evaluation_orders"), histories)
        return True

    def _complete_restore(self, progress: dict[str, Any]) -> None:
        """Restore the callbacks and the remaining changes. A second call does nothing."""
        with self._changes.loading():
            for callback, attributes in zip(self._stateful_callbacks(), progress.pop("callbacks", ()), strict=False):
                callback.__dict__.update(attributes)
        self._changes.complete()

    def _evaluate(self, original: Any, *args: Any, **kwargs: Any) -> Any:
        """Skip `eval_on_start` in a resume, because callbacks would act on it, for example by stopping early."""
        return original(*args, **kwargs) if self._restored is None else None

    def _skip_batches(self, original: Any, loader: Any, *args: Any, **kwargs: Any) -> Any:
        return loader if self._data.is_tracked else original(loader, *args, **kwargs)

    def _load_random(self, original: Any, checkpoint: Any) -> None:
        if checkpoint != RESUMED:
            original(checkpoint)
        elif self._random is not None:
            set_random(self._random)
            self._random = None

    # ---- the loop ---------------------------------------------------------------------------------------------

    def _begin_epoch(self, original: Any, *args: Any, **kwargs: Any) -> Any:
        """A resume repeats this hook, because it precedes a step boundary, unless the saved training had ended."""
        restored = self._restored
        if restored is not None and restored.get("has_ended") and not restored["batches"]:
            self._complete_restore(restored)
        with self._changes.repeatable(is_start=False):
            return original(*args, **kwargs)

    def _run_epoch(self, original: Any, **options: Any) -> None:
        if self._is_finished:  # the trainer would take another step
            self._trainer.control.should_training_stop = True
            return
        is_restored = self._undo_beginning()
        if is_restored:
            if self._data.is_tracked:
                self._load_random(None, RESUMED)
            options["resume_from_checkpoint"] = RESUMED
        self._data.begin_epoch(options, is_restored=is_restored)
        original(**options)
        self._data.end_epoch()

    def _get_batches(self, original: Any, *args: Any, **kwargs: Any) -> Any:
        self._native.pass_boundary(self._trainer.state.global_step, self)
        return self._data.fetch(partial(original, *args, **kwargs))

    def _begin_update(self) -> None:
        self._training.begin_update(self._trainer.state.global_step + 1, self)

    def _finish(self, original: Any, trial: Any, samples: int, start_time: float) -> Any:
        if self._undo_beginning():  # the restored training was already finished, but the script may still evaluate
            self._load_random(None, RESUMED)
        self._is_finished = True
        self._training.end_last_step(self._trainer.state.global_step, self)
        return original(trial, samples, start_time - self._earlier_s)
