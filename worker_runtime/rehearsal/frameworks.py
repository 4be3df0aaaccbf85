"""Keeps the frameworks away from the user's checkpoints during a rehearsal, and finds the objects that they train.

These patches lie beneath those of the integrations, and last as long as the process.
"""

import os
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from ...protocol.patching.patches import PERMANENT, Around, argument


class RehearsedFrameworks:
    """The frameworks of one process.

    Attributes:
        state: Returns the objects that a framework trains in this round. None if no framework trains.
        batch: The arguments of the framework's latest forward pass.
    """

    def __init__(self, scratch: str, timed_save: Around) -> None:
        self.state: Callable[[], dict[str, Any]] | None = None
        self.batch: Any = None
        self._scratch, self._timed_save = scratch, timed_save

    def install(self) -> None:
        for module, action in {
            "transformers.trainer": self._patch_transformers,
            "lightning.pytorch": self._patch_lightning,
            "pytorch_lightning": self._patch_lightning,
            "torchtitan.train": self._patch_torchtitan,
            "megatron.bridge.training.train": partial(self._patch_megatron, "scheduler"),
            "megatron.training.training": partial(self._patch_megatron, "opt_param_scheduler"),
            "perdure.integrations.megatron.settings": self._patch_megatron_settings,
            "perdure.checkpoint_io.api.drop_in": self._patch_drop_in,
        }.items():
            PERMANENT.when_imported(module, action)

    def _is_scratch(self, path: object) -> bool:
        return Path(str(path)).is_relative_to(self._scratch)

    def _redirected(self, path: object) -> str:
        """Return the path in scratch space that stands for a path or URL."""
        return str(path) if self._is_scratch(path) else self._scratch + os.path.abspath(str(path))

    def _record_batch(self, original: Any, *args: Any, **kwargs: Any) -> Any:
        self.batch = [*args, kwargs]
        return original(*args, **kwargs)

    def _patch_transformers(self, module: Any) -> None:
        def redirect(arguments: Any) -> None:
            arguments.output_dir, arguments.push_to_hub = self._redirected(arguments.output_dir), False
            os.makedirs(arguments.output_dir, exist_ok=True)

        def create_arguments(original: Any, arguments: Any) -> None:
            original(arguments)
            redirect(arguments)

        def train(original: Any, trainer: Any, resume_from_checkpoint: Any = None, *args: Any, **kwargs: Any) -> Any:
            redirect(trainer.args)  # the script may have changed them
            self.state = lambda: {name: getattr(trainer, name) for name in ("model", "optimizer", "lr_scheduler")}
            checkpoint = resume_from_checkpoint if self._is_scratch(resume_from_checkpoint) else None
            return original(trainer, checkpoint, *args, **kwargs)

        PERMANENT.wrap(module.TrainingArguments, "__post_init__", create_arguments)
        PERMANENT.wrap(module.Trainer, "train", train)
        PERMANENT.wrap(module.Trainer, "training_step", self._record_batch)

    def _patch_lightning(self, package: Any) -> None:
        def fit(original: Any, trainer: Any, *args: Any, ckpt_path: object = None, **kwargs: Any) -> Any:
            self.state = lambda: {
                "model": trainer.lightning_module,
                "optimizers": trainer.optimizers,
                "schedulers": [each.scheduler for each in trainer.lr_scheduler_configs],
            }
            trainer.ckpt_path = None
            return original(trainer, *args[:4], **kwargs)  # the fifth argument is `ckpt_path`

        def set_up(original: Any, callback: Any, *args: Any, **kwargs: Any) -> None:
            original(callback, *args, **kwargs)  # this resolves the directory, which may be a logger's
            callback.dirpath = self._redirected(callback.dirpath)
            original(callback, *args, **kwargs)

        def save(original: Any, trainer: Any, filepath: Any, *args: Any, **kwargs: Any) -> None:
            is_fitting = trainer.state.fn == "fit" and not trainer.state.finished
            original(trainer, self._redirected(filepath) if is_fitting else filepath, *args, **kwargs)

        root = package.Trainer.default_root_dir.fget
        PERMANENT.replace(package.Trainer, "default_root_dir", property(lambda each: self._redirected(root(each))))
        PERMANENT.wrap(package.Trainer, "fit", fit)
        PERMANENT.wrap(package.Trainer, "save_checkpoint", save)
        PERMANENT.wrap(package.callbacks.ModelCheckpoint, "setup", set_up)
        PERMANENT.wrap(package.strategies.Strategy, "training_step", self._record_batch)

    def _patch_torchtitan(self, module: Any) -> None:
        def train(original: Any, trainer: Any) -> Any:
            names = ("model_parts", "optimizers", "lr_schedulers")
            engine = getattr(trainer, "engine", trainer)  # since version 0.4
            owners = engine, *[getattr(engine, "optim", engine)] * 2
            self.state = lambda: {name: getattr(owner, name) for name, owner in zip(names, owners, strict=True)}
            config = getattr(trainer, "job_config", None) or trainer.config
            if options := getattr(config, "checkpoint", None) or config.checkpointer:
                options.load_step = -1
            return original(trainer)

        def create_manager(original: Any, manager: Any, *args: Any, **kwargs: Any) -> None:
            original(manager, *args, **kwargs)
            if hasattr(manager, "folder"):
                manager.folder = self._redirected(manager.folder)

        home = sys.modules.get("torchtitan.training_engine") or sys.modules[module.Trainer.__module__]
        PERMANENT.wrap(home.CheckpointManager, "__init__", create_manager)
        PERMANENT.wrap(module.Trainer, "train", train)
        if hasattr(home, "TrainingEngine"):
            PERMANENT.wrap(home.TrainingEngine, "forward_backward", self._record_batch)
        else:
            PERMANENT.wrap(module.Trainer, "forward_backward_step", self._record_batch)

    def _patch_megatron(self, scheduler: str, module: Any) -> None:
        def train_step(original: Any, *args: Any, **kwargs: Any) -> Any:
            state = {name: argument(original, name, args, kwargs) for name in ("model", "optimizer", scheduler)}
            chained = getattr(state["optimizer"], "chained_optimizers", [state["optimizer"]])
            self.state = lambda: state | {"optimizer": [getattr(each, "optimizer", None) for each in chained]}
            return original(*args, **kwargs)

        PERMANENT.wrap(module, "train_step", train_step)
        PERMANENT.wrap(module, "save_checkpoint_and_time", self._timed_save)

    def _patch_megatron_settings(self, module: Any) -> None:
        def adopt(original: Any, blocks: Any, round: Any) -> None:
            """The integration replaces `save` by the launcher's. Keep `load` only as a source of initial weights."""
            checkpoint = blocks["checkpoint"]
            is_own = os.path.realpath(str(checkpoint.load)) == os.path.realpath(str(checkpoint.save))
            if is_own or not checkpoint.finetune:
                checkpoint.load = checkpoint.ckpt_step = None
            for name in ("non_persistent_global_ckpt_dir", "dataloader_save"):
                if directory := getattr(checkpoint, name, None):
                    setattr(checkpoint, name, self._redirected(directory))
            original(blocks, round)

        PERMANENT.wrap(module, "adopt_job_settings", adopt, also_in=("perdure",))

    def _patch_drop_in(self, module: Any) -> None:
        def to_save(original: Any, *args: Any) -> tuple[Path, bool]:
            return Path(self._redirected(original(*args)[0])), True

        def load(original: Any, path: Any, *args: Any, **kwargs: Any) -> Any:
            saved = Path(self._redirected(path))
            return original(saved if saved.exists() else path, *args, **kwargs)

        PERMANENT.wrap(module, "folder_to_save", to_save)
        PERMANENT.wrap(module.published, "load", load)
        PERMANENT.wrap(module.published, "load_from", load)
