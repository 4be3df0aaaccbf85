"""What `perdure rehearse` needs to know about torchtitan's `Trainer`.

Since version 0.4, the trainer's `engine` has the model, the optimizers and the checkpoint manager.
"""

import sys
from typing import Any

from ...protocol.patching.patches import Call, Patches
from ...protocol.rehearsal import CheckpointRedirect, FrameworkFunction, RehearsalAdapter


class TitanRehearsal(RehearsalAdapter):
    """Redirects the directory of the checkpoint manager, and ignores `load_step`."""

    def __init__(self, module: Any, paths: CheckpointRedirect) -> None:
        super().__init__(module, paths)
        self._engine_module = sys.modules.get("torchtitan.training_engine") or sys.modules[module.Trainer.__module__]
        self.training = FrameworkFunction(module.Trainer, "train")
        if hasattr(self._engine_module, "TrainingEngine"):
            self.forward = FrameworkFunction(self._engine_module.TrainingEngine, "forward_backward")
        else:
            self.forward = FrameworkFunction(module.Trainer, "forward_backward_step")

    def install(self, patches: Patches) -> None:
        patches.wrap(self._engine_module.CheckpointManager, "__init__", self._create_manager)

    def redirect(self, call: Call) -> None:
        trainer = call.args[0]
        config = getattr(trainer, "job_config", None) or trainer.config
        options = getattr(config, "checkpoint", None) or config.checkpointer
        if options:
            options.load_step = -1

    def trained_objects(self, call: Call) -> dict[str, Any]:
        trainer = call.args[0]
        engine = getattr(trainer, "engine", trainer)
        optim = getattr(engine, "optim", engine)
        return {"model_parts": engine.model_parts, "optimizers": optim.optimizers, "lr_schedulers": optim.lr_schedulers}

    def _create_manager(self, original: Any, manager: Any, *args: Any, **kwargs: Any) -> None:
        original(manager, *args, **kwargs)
        if hasattr(manager, "folder"):  # torchtitan's name; a disabled manager lacks it
            manager.folder = self._paths.path_to_save(manager.folder)
