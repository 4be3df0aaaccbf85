"""Fault tolerance for torchtitan's `Trainer` and its subclasses. See docs/torchtitan.md.

The step boundary is the call of `should_continue_training`, which follows the framework's save and its validation.
"""

import os
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any, TypeVar

import torch.distributed as dist

from ..protocol.patching.declared import TORCHTITAN
from ..protocol.patching.patches import Patches, attribute
from .common.training import FrameworkRound, resilient_main
from .common.updates import RecordedState, StateParts
from .pytorch.random_state import RandomSnapshot, preserved_random
from .pytorch.resizing import GlobalBatch, WorldSizeMismatch, read_entry
from .pytorch.state import ADDED, exact_state
from .pytorch.stream_shards import StreamShards

__all__ = ["resilient"]

Main = TypeVar("Main", bound=Callable[..., Any])

WATCHDOG_VARIABLES = ("TORCH_NCCL_ASYNC_ERROR_HANDLING", "TORCH_NCCL_DUMP_ON_TIMEOUT")
"""The variables that perdure sets to 0 and torchtitan overwrites."""
SIZE_ERRORS = ("global batch size must be", "Invalid parallel dims")
MARKERS = (".metadata", "model.safetensors.index.json")
"""torchtitan takes a directory with one of these files for a complete checkpoint."""


def resilient(function: Main | None = None, /, *, rescue: bool = True, **hooks: Any) -> Main:
    """Decorate torchtitan's `main`, or a function that builds a `Trainer` and trains, so that it survives faults.

    Args:
        function: Must create the trainer. It receives the `Round` only if it has a parameter `round`.
        rescue: Save the last finished step at a fault. This adds a small collective to every step, and on a GPU two
            waits for the current stream.
        **hooks: The keyword arguments of `perdure.resilient`.

    Returns:
        The decorated function. Without `perdure run`, it runs once and the trainer is unchanged.

    Example:
        ```python
        from torchtitan.train import Trainer, main

        perdure.torchtitan.resilient(main)(Trainer)
        ```
    """
    return resilient_main(function, hooks, "torchtitan", _attach, rescue=rescue)


def _attach(training: FrameworkRound) -> None:
    def train(original: Any, trainer: Any) -> Any:
        training.begin_training()
        adapter = _TitanAdapter(training, trainer)
        try:
            result = original(trainer)
            if adapter.has_stopped:  # torch's `record`, which decorates `train`, swallows the exit
                raise SystemExit(0)
            return result
        except BaseException as error:
            if not isinstance(error, Exception):  # torchtitan's main would leave the trainer's threads running
                trainer.close()
            raise

    kind = attribute(import_module("torchtitan.train"), "Trainer")
    TORCHTITAN.require()
    training.patches.wrap(kind, "train", train)
    training.patches.wrap(kind, "__init__", partial(_create_trainer, training))
    if kept := tuple(name for name in WATCHDOG_VARIABLES if os.environ.get(name) == "0"):
        training.patches.wrap(dist, "init_process_group", partial(_init_process_group, training, kept=kept))


def _create_trainer(training: FrameworkRound, original: Any, *args: Any, **kwargs: Any) -> None:
    """Let the job return to the saved world size if the configuration fits no other."""
    resume, size = training.round.resume, training.round.world_size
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


def _init_process_group(
    training: FrameworkRound, original: Any, *args: Any, kept: tuple[str, ...] = WATCHDOG_VARIABLES, **kwargs: Any
) -> Any:
    """Undo torchtitan's setting for the NCCL watchdog, which would end healthy processes after another rank's fault."""
    for name in kept:
        if os.environ.get(name) != "0":
            os.environ[name] = "0"
            training.log(f"{name} stays 0, because torchtitan's value would end healthy ranks")
    return original(*args, **kwargs)


class _TitanAdapter:
    """Connects one call of `Trainer.train` to the round."""

    def __init__(self, training: FrameworkRound, trainer: Any) -> None:
        self._training, self._trainer, self._manager = training, trainer, attribute(trainer, "checkpointer")
        self._loader = StreamShards(trainer.dataloader)
        sizes = trainer.job_config.training
        self._batch = GlobalBatch(
            trainer.gradient_accumulation_steps,
            adjustable=sizes.global_batch_size < 0,
            replicas=self._loader.replicas,
            batch_size=sizes.local_batch_size,
        )
        self.has_stopped = False
        patches, phases = training.patches, training.phases
        patches.wrap(self._manager, "load", self._load)
        patches.wrap(self._manager, "save", self._save)
        patches.wrap(trainer, "batch_generator", self._batches)
        patches.wrap(trainer, "should_continue_training", self._continues)
        patches.before(trainer, "forward_backward_step", phases.progress)
        if type(trainer.optimizers).__name__ == "OptimizersInBackwardContainer":
            training.forgo_rescue("optimizer.early_step_in_backward updates the parameters during the backward pass")
        patches.before(trainer.optimizers, "step", lambda: training.begin_update(trainer.step, self))
        if validator := getattr(trainer, "validator", None):
            patches.inside(validator, "validate", phases.evaluating)

    def state(self) -> dict[str, Any]:
        return self._state(self._trainer.model_parts, self._others(), RecordedState(self._data_state()))

    def parts(self, *, is_updated: bool) -> StateParts:
        trainer = self._trainer
        # With the optimizers themselves in the parts, a rescue rewinds them, and their container then reads them.
        objects = {
            "models": list(trainer.model_parts),
            "optimizers": list(trainer.optimizers),
            "others": self._others(),
        }
        return StateParts(objects, {"loader": self._data_state()}, {})

    def assemble(self, parts: StateParts, random: RandomSnapshot) -> dict[str, Any]:
        state = self._state(parts.objects["models"], parts.objects["others"], RecordedState(parts.own["loader"]))
        state[ADDED]["random"] = RecordedState({"generators": random})
        return state

    def _data_state(self) -> dict[str, Any]:
        return self._loader.state_dict() | self._batch.state_dict()

    def _restore(self) -> None:
        trainer, round, data = self._trainer, self._training.round, RecordedState({})
        assert round.resume is not None
        round.checkpointer.restore(self._state(trainer.model_parts, self._others(), data))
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
        return others | {"lr_scheduler": self._trainer.lr_schedulers, "train_state": self._trainer}

    def _state(self, models: list[Any], others: dict[str, Any], loader: Any) -> dict[str, Any]:
        # Names are unique over the pipeline stages, so the checkpoint also fits another layout.
        model = {name: each for part in models for name, each in part.state_dict().items()}
        return exact_state(model=model, optimizer=self._trainer.optimizers, dataloader=loader, **others)

    def save_natively(self) -> None:
        manager = self._manager
        if manager.enable:
            with Patches() as patches:
                patches.replace(manager, "interval", 1)
                manager.save(self._trainer.step)

    def _load(self, original: Any, step: int = -1) -> bool:
        training, manager = self._training, self._manager
        if training.resumes:
            if step != -1:
                training.note_ignored(f"checkpoint.load_step={step}")
            self._restore()
            loaded = True
        else:
            with Patches() as patches:
                # Version 0.2 ignores initial_load_path once the folder exists, even with only an unfinished checkpoint.
                if manager.enable and step == -1 and manager._find_load_step() == -1:
                    patches.replace(manager, "folder", os.path.join(manager.folder, "none"))
                loaded = original(step=step)
        training.begin_steps(lambda: self._trainer.step)
        return loaded

    def _save(self, original: Any, curr_step: int, last_step: bool = False) -> Any:
        training, manager = self._training, self._manager
        if not manager.enable or not manager._should_save(curr_step, last_step):
            return original(curr_step, last_step=last_step)
        with training.phases.saving():
            # After a restart, torchtitan may overwrite a checkpoint, which must not look complete meanwhile.
            for name in MARKERS if training.round.rank == 0 else ():
                with suppress(FileNotFoundError):
                    Path(manager._create_checkpoint_id(curr_step), name).unlink()
            dist.barrier()  # pyright: ignore[reportUnknownMemberType]
            training.framework_saved = True
            return original(curr_step, last_step=last_step)

    def _batches(self, original: Any, loader: Any) -> Any:
        return original(self._loader if loader is self._trainer.dataloader else loader)

    def _continues(self, original: Any) -> bool:
        training, step = self._training, self._trainer.step
        if not original():
            training.end_last_step(step, self)
            return False
        try:
            training.end_step(step, self)
        except SystemExit:
            self.has_stopped = True
            if (future := getattr(self._manager, "save_future", None)) is not None:
                with training.phases.saving():
                    future.result()
            raise
        return True
