"""What `perdure rehearse` needs to know about Megatron Bridge and Megatron-LM."""

from typing import Any

from ...protocol.host.paths import is_same_directory
from ...protocol.patching.patches import Call
from ...protocol.rehearsal import CheckpointRedirect, FrameworkFunction, RehearsalAdapter, active_redirect
from .protocols import CheckpointOptions


class BridgeRehearsal(RehearsalAdapter):
    """The adapter for Megatron Bridge. Its directories are redirected by `redirect_in_rehearsal`."""

    scheduler_parameter = "scheduler"

    def __init__(self, module: Any, paths: CheckpointRedirect) -> None:
        super().__init__(module, paths)
        self.training = FrameworkFunction(module, "train_step")
        self.own_save = FrameworkFunction(module, "save_checkpoint_and_time")

    def trained_objects(self, call: Call) -> dict[str, Any]:
        optimizer = call.argument("optimizer")
        wrappers = getattr(optimizer, "chained_optimizers", [optimizer])
        return {
            "model": call.argument("model"),
            "optimizer": [getattr(wrapper, "optimizer", None) for wrapper in wrappers],
            self.scheduler_parameter: call.argument(self.scheduler_parameter),
        }


class MegatronLMRehearsal(BridgeRehearsal):
    """The adapter for Megatron-LM, whose functions have the same names as those of Bridge."""

    scheduler_parameter = "opt_param_scheduler"


def redirect_in_rehearsal(checkpoint: CheckpointOptions, loader: object) -> None:
    """In a rehearsal, keep the checkpoint configuration from loading or writing the user's checkpoints.

    Call this before the job's `save`, which a rehearsal has redirected, replaces the script's. `load` remains only if
    it is the source of the initial weights.

    loader: the block with the directories for a data loader's state.
    """
    paths = active_redirect()
    if paths is None:
        return
    if is_same_directory(checkpoint.load, checkpoint.save) or not checkpoint.finetune:
        checkpoint.load = None
        checkpoint.ckpt_step = None
    directories = (
        (checkpoint, "non_persistent_global_ckpt_dir"),
        (loader, "dataloader_save"),
        (loader, "dataloader_load"),
    )
    for block, name in directories:
        if directory := getattr(block, name, None):
            setattr(block, name, paths.path_to_save(directory))
