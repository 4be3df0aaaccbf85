"""What `perdure rehearse` needs to know about Hugging Face's `Trainer`."""

import os
from typing import Any

from ...protocol.patching.patches import Call, Patches
from ...protocol.rehearsal import CheckpointRedirect, FrameworkFunction, RehearsalAdapter


class TrainerRehearsal(RehearsalAdapter):
    """Redirects `output_dir`, and ignores `push_to_hub` and the user's `resume_from_checkpoint`."""

    def __init__(self, module: Any, paths: CheckpointRedirect) -> None:
        super().__init__(module, paths)
        self.training = FrameworkFunction(module.Trainer, "train")
        self.forward = FrameworkFunction(module.Trainer, "training_step")

    def install(self, patches: Patches) -> None:
        patches.wrap(self._module.TrainingArguments, "__post_init__", self._create_arguments)

    def redirect(self, call: Call) -> None:
        trainer = call.args[0]
        self._redirect_arguments(trainer.args)  # the script may have changed them
        if not self._paths.is_redirected(call.get(1, "resume_from_checkpoint")):
            call.set(1, "resume_from_checkpoint", None)

    def trained_objects(self, call: Call) -> dict[str, Any]:
        trainer = call.args[0]
        return {"model": trainer.model, "optimizer": trainer.optimizer, "lr_scheduler": trainer.lr_scheduler}

    def _create_arguments(self, original: Any, arguments: Any) -> None:
        original(arguments)
        self._redirect_arguments(arguments)

    def _redirect_arguments(self, arguments: Any) -> None:
        arguments.output_dir = self._paths.path_to_save(arguments.output_dir)
        arguments.push_to_hub = False
        os.makedirs(arguments.output_dir, exist_ok=True)
