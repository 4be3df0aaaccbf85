"""Fault tolerance for torchtitan's `Trainer` and its subclasses. See docs/frameworks.md#torchtitan.

The step boundary is the call of `should_continue_training`, which follows the framework's save and its validation.
"""

import logging
import os
from collections.abc import Callable
from functools import partial
from importlib import import_module
from inspect import isgenerator
from typing import Any

import torch.distributed as dist

from ...protocol.frameworks import FRAMEWORKS, inexact_version
from ...protocol.patching.patches import Patches, attribute, imported_value
from ...worker_runtime.training.boundary.training import FrameworkRound, resilient_main
from ...worker_runtime.training.boundary.updates import LongWork, RecordedState, StateParts
from ...worker_runtime.training.data.resizing import GlobalBatch, WorldSizeMismatch, read_entry
from ...worker_runtime.training.job_requests import report_detail
from ...worker_runtime.training.runtime_notes import timed_restore
from ...worker_runtime.training.state.framework_changes import ENTRY, FrameworkChanges, LocalFields
from ...worker_runtime.training.state.random_state import RandomStates, preserved_random
from ...worker_runtime.training.state.state import ADDED, state_with
from .checkpoints import TitanCheckpoints
from .stream_shards import StreamShards

WATCHDOG_VARIABLES = ("TORCH_NCCL_ASYNC_ERROR_HANDLING", "TORCH_NCCL_DUMP_ON_TIMEOUT")
"""The variables that perdure sets to 0 and torchtitan overwrites."""
SIZE_ERRORS = ("global batch size must be", "Invalid parallel dims")
GRAPH_OPTIONS = ("enable_cuda_graph", "enable_accelerator_graph")
"""The option of `optim` that captures the update in a graph, in the versions 0.4 and 0.5."""


def resilient[Main: Callable[..., Any]](function: Main | None = None, /, *, rescue: bool = True, **hooks: Any) -> Main:
    """Decorate torchtitan's `main`, or a function that builds a `Trainer` and trains, so that it survives faults.

    Args:
        function: Must create the trainer. It receives the `Round` only if it has a parameter `round`.
        rescue: Save the last finished step at a fault. This adds a small collective to every step, and on a GPU one
            wait for the current stream.
        **hooks: The keyword arguments of `perdure.resilient`.

    Returns:
        The decorated function. Without `perdure run`, it runs once and the trainer is unchanged.

    Example:
        ```python
        from torchtitan.train import main

        perdure.torchtitan.resilient(main)()  # version 0.2 takes the class Trainer as an argument
        ```
    """
    return resilient_main(function, hooks, "torchtitan", attach, rescue=rescue)


def attach(training: FrameworkRound) -> None:
    """Patch torchtitan for one round.

    torch's `record` swallows the exit of a stop, which must be raised again. It decorates `Trainer.train`, and from
    version 0.5 on `main`.
    """
    has_stopped = False

    def main(original: Any, *args: Any, **kwargs: Any) -> Any:
        result = original(*args, **kwargs)
        if has_stopped:
            raise SystemExit(0)
        return result

    def train(original: Any, trainer: Any) -> Any:
        nonlocal has_stopped
        adapter = _TitanAdapter(training, trainer)
        try:
            result = original(trainer)
            if adapter.has_stopped:
                raise SystemExit(0)
            return result
        except BaseException as error:
            has_stopped = adapter.has_stopped
            if not isinstance(error, Exception):  # torchtitan's main would leave the trainer's threads running
                trainer.close()
            raise

    module = import_module("torchtitan.train")
    if hasattr(module, "main"):
        training.patches.wrap(module, "main", main, also_in=("__main__",))
    kind = attribute(module, "Trainer")
    training.patches.wrap(kind, "train", train)
    training.patches.wrap(kind, "__init__", partial(_create_trainer, training))
    if kept := tuple(name for name in WATCHDOG_VARIABLES if os.environ.get(name) == "0"):
        training.patches.wrap(dist, "init_process_group", partial(_init_process_group, kept=kept))
        _hide_overrides(training.patches, kept)


def _create_trainer(training: FrameworkRound, original: Any, *args: Any, **kwargs: Any) -> None:
    """Let the job return to the saved world size if the configuration fits no other."""
    resume = training.round.resume
    size = training.round.world_size
    try:
        original(*args, **kwargs)
    except AssertionError as error:
        if resume is None or resume.world_size == size or not str(error).startswith(SIZE_ERRORS):
            raise
        raise WorldSizeMismatch(
            f"torchtitan cannot train on {size} ranks ({error}): resume on {resume.world_size}"
        ) from error


def _read_position(rank: int) -> Any:
    return read_entry("dataloader", RecordedState({}), rank).state_dict()


def _hide_overrides(patches: Patches, kept: tuple[str, ...]) -> None:
    """Drop torchtitan's warnings that it overrides the `kept` variables, which `_init_process_group` makes untrue."""

    def is_true(record: logging.LogRecord) -> bool:
        if "will be overridden" not in str(record.msg):
            return True
        return not any(name in f"{record.msg} {record.args}" for name in kept)

    logger = imported_value("torchtitan.distributed.utils", "logger")
    if isinstance(logger, logging.Logger):
        logger.addFilter(is_true)
        patches.callback(logger.removeFilter, is_true)


def _init_process_group(original: Any, *args: Any, kept: tuple[str, ...], **kwargs: Any) -> Any:
    """Undo torchtitan's setting for the NCCL watchdog, which would end healthy processes after another rank's fault."""
    for name in kept:
        if os.environ.get(name) != "0":
            os.environ[name] = "0"
            report_detail(f"{name} stays 0, because torchtitan's value would end healthy ranks")
    return original(*args, **kwargs)


def _fallback_reason(trainer: Any, engine: Any) -> str:
    """Return why perdure's own checkpoints are not known to be safe for this trainer, or an empty string."""
    version = str(getattr(import_module("torchtitan"), "__version__", "unknown"))
    without_engine, *with_engine = FRAMEWORKS["torchtitan"].exact_versions
    expected = [without_engine] if engine is trainer else with_engine
    if ".".join(version.split(".")[:2]) not in expected:
        return inexact_version("torchtitan", version)
    if _config_of(trainer).parallelism.pipeline_parallel_degree > 1:
        return "pipeline parallelism is not tested with perdure's checkpoints"
    if engine is not trainer and _offloads_moments(_config_of(trainer)):
        return "moment_cpu_offload_fraction is not tested with perdure's checkpoints"
    needed = ("optimizers", "batch_generator") if engine is trainer else ("engine", "microbatch_generator")
    missing = next((name for name in ("dataloader", *needed) if not hasattr(trainer, name)), "")
    return missing and f"the trainer has no attribute {missing!r}"


def _offloads_moments(config: Any) -> bool:
    """Whether the optimizer's state dict has CPU tensors that the GPU's kernels write, as version 0.5 allows."""
    optimizers = getattr(config.optim.optimizer, "optimizers", ())
    return any(getattr(optimizer, "moment_cpu_offload_fraction", 0) for optimizer in optimizers)


def _config_of(trainer: Any) -> Any:
    return getattr(trainer, "job_config", None) or attribute(trainer, "config")


class _TitanAdapter:
    """Connects one call of `Trainer.train` to the round.

    Since version 0.4, the trainer's `engine` has the model, the optimizers and the step. Before, the trainer has them.
    """

    def __init__(self, training: FrameworkRound, trainer: Any) -> None:
        self._training = training
        self._trainer = trainer
        engine = self._engine = getattr(trainer, "engine", trainer)
        self._has_engine = engine is not trainer
        self._optim = getattr(engine, "optim", engine)
        manager = self._manager = getattr(engine, "checkpointer", None)
        config = _config_of(trainer)
        self._last_step = config.training.steps
        self._own = TitanCheckpoints(training, manager, self._last_step)
        self.has_stopped = False
        reason = _fallback_reason(trainer, engine)
        can_restore = hasattr(self._optim, "optimizers") and hasattr(trainer, "dataloader")
        if reason and training.has_directory and not self._own.can_save:
            training.refuse(f"restarts need torchtitan's own checkpoints, because {reason}: enable its checkpointer")
        training.begin_training(self._own.directory, fallback=reason, can_restore=can_restore)
        training.native.data_layout = getattr(getattr(trainer, "dataloader", None), "dp_world_size", None)
        patches = training.patches
        if manager is None:
            patches.wrap(engine, "load_checkpoint", self._load_without_manager)
        else:
            patches.wrap(manager, "load", self._load)
            patches.wrap(manager, "save", self._own.save)
            self._own.guard_purges(patches)
        patches.wrap(trainer, "should_continue_training", self._continues)
        for name in ("forward_backward_step", "forward_backward"):
            if hasattr(engine, name):
                patches.before(engine, name, training.phases.progress)
        if validator := getattr(trainer, "validator", None):
            patches.inside(validator, "validate", training.phases.evaluating)
        if training.saves or training.resumes:
            self._follow_state(config)

    def _follow_state(self, config: Any) -> None:
        training = self._training
        trainer = self._trainer
        sizes = config.training
        self._loader = StreamShards(trainer.dataloader)
        self._batch = GlobalBatch(
            trainer.gradient_accumulation_steps,
            adjustable=getattr(sizes, "global_batch_size", 0) < 0,
            replicas=self._loader.replicas,
            batch_size=getattr(sizes, "local_batch_size", None),
        )
        self._changes: FrameworkChanges
        training.patches.wrap(trainer, "microbatch_generator" if self._has_engine else "batch_generator", self._batches)
        update = self._optim.optimizers
        if type(update).__name__ == "OptimizersInBackwardContainer":
            training.forgo_rescue("optimizer.early_step_in_backward updates the parameters during the backward pass")
        for option in GRAPH_OPTIONS:
            if self._has_engine and getattr(config.optim, option, False):
                training.forgo_rescue(f"optim.{option} replays the update together with its collectives")
                update = self._optim
        # The engine counts a step when it is finished, and the trainer when it begins.
        training.patches.before(update, "step", lambda: training.begin_update(self._step() + self._has_engine, self))

    def _step(self) -> int:
        return self._engine.num_completed_steps if self._has_engine else self._trainer.step

    def state(self) -> dict[str, Any]:
        return self._state(self._engine.model_parts, self._others(), RecordedState(self._data_state()))

    def parts(self) -> StateParts:
        # With the optimizers themselves in the parts, a rescue rewinds them, and their container then reads them.
        objects = {
            "models": list(self._engine.model_parts),
            "optimizers": list(self._optim.optimizers),
            "others": self._others(),
        }
        return StateParts(objects, {"loader": self._data_state()}, {})

    def assemble(self, parts: StateParts, random: RandomStates) -> dict[str, Any]:
        state = self._state(parts.objects["models"], parts.objects["others"], RecordedState(parts.own["loader"]))
        state[ADDED]["random"] = RecordedState({"generators": random})
        return state

    def work_after(self, step: int) -> LongWork:
        validator = getattr(self._trainer, "validator", None)
        if validator is not None and validator.should_validate(step + 1):
            return LongWork.EVALUATION
        if self._own.is_due(step + 1, last_step=step + 1 == self._last_step):
            return LongWork.SAVE
        return LongWork.NONE

    def _data_state(self) -> dict[str, Any]:
        return self._loader.state_dict() | self._batch.state_dict()

    def _restore(self) -> None:
        trainer = self._trainer
        round = self._training.round
        data = RecordedState({})
        assert round.resume is not None
        if self._has_engine and (size := round.resume.world_size) != round.world_size:
            raise WorldSizeMismatch(f"torchtitan's data loader cannot change its number of ranks: resume on {size}")
        self._changes.read_record()
        with self._changes.loading():
            round.checkpointer.restore(self._state(self._engine.model_parts, self._others(), data))
        self._changes.complete()
        saved = data.state_dict()
        replicas = self._loader.resume(saved, round.resume.world_size, _read_position, self._build_loader)
        self._batch.resume(saved if "sizes" in saved else None, replicas)
        trainer.gradient_accumulation_steps = self._batch.accumulation
        if replicas:
            trainer.ntokens_seen = trainer.ntokens_seen * replicas // self._loader.replicas  # each rank counts its own
            # torchtitan then refuses the position in its own checkpoints, instead of starting the data again.
            getattr(self._manager, "states", {})["dataloader"] = next(iter(self._loader.loaders.values()))

    def _build_loader(self, number: int, total: int) -> Any:
        trainer = self._trainer
        with preserved_random():
            return trainer.train_spec.build_dataloader_fn(
                dp_world_size=total, dp_rank=number, tokenizer=trainer.tokenizer, job_config=trainer.job_config
            )

    def _others(self) -> dict[str, Any]:
        """Return the small states, including those that a subclass has added to the manager."""
        added = getattr(self._manager, "states", {})
        others = {name: each for name, each in added.items() if name not in ("model", "optimizer", "dataloader")}
        if (average := getattr(self._optim, "ema", None)) is not None:
            others["ema"] = average
        return others | {"lr_scheduler": self._optim.lr_schedulers, "train_state": self._engine, ENTRY: self._changes}

    def _watch_objects(self) -> None:
        """Take the objects as built. The trainer and its engine are left to their state dicts."""
        models = {f"model_parts[{number}]": part for number, part in enumerate(self._engine.model_parts)}
        optimizers = {f"optimizers[{number}]": inner for number, inner in enumerate(self._optim.optimizers)}
        owners = (self._trainer, self._engine, self._optim, self._manager, self._trainer.dataloader)
        local: LocalFields = dict.fromkeys(owner.__class__ for owner in owners if owner is not None)
        self._changes = FrameworkChanges(self._training.round, models | optimizers, local)
        others = self._others()
        self._changes.watch_others({name: others[name] for name in others if name not in ("train_state", ENTRY)})

    def _state(self, models: list[Any], others: dict[str, Any], loader: Any) -> dict[str, Any]:
        # Names are unique over the pipeline stages, so the checkpoint also fits another layout.
        model = {name: each for part in models for name, each in part.state_dict().items()}
        return state_with({"model": model, "optimizer": self._optim.optimizers, "dataloader": loader, **others}, None)

    def save_natively(self) -> None:
        self._own.save_now(self._step())

    def _load(self, original: Any, step: int = -1) -> bool:
        training = self._training
        if training.saves or training.resumes:
            self._watch_objects()
        if training.resumes:
            if step != -1:
                training.note_ignored(f"load_step={step}")
            with timed_restore():
                self._restore()
            loaded = True
        else:
            with timed_restore():
                loaded = self._own.load(original, step)
        training.begin_steps(self._step)
        if training.saves:
            training.save_hooks.watch([*self._engine.model_parts, *self._optim.optimizers])
        training.plan_steps(self._last_step)
        return loaded

    def _load_without_manager(self, original: Any) -> bool:
        def load(step: int) -> bool:
            return original()

        return self._load(load)

    def _batches(self, original: Any, loader: Any) -> Any:
        batches = original(self._loader if loader is self._trainer.dataloader else loader)
        if not isgenerator(batches):  # a subclass may rely on the methods of its own iterator
            return batches
        return (self._noted(batch) for batch in batches)

    def _noted(self, batch: Any) -> Any:
        self._training.note_batch(batch)
        return batch

    def _continues(self, original: Any) -> bool:
        training = self._training
        step = self._step()
        if not original():
            training.end_last_step(step, self if training.saves else None)
            return False
        try:
            training.end_step(step, self)
        except SystemExit:
            self.has_stopped = True
            with training.phases.saving():
                self._own.wait()
            raise
        return True
