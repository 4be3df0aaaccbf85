"""The option that puts perdure's writer behind Megatron Bridge, and the configurations that it covers."""

from collections.abc import Callable
from importlib import import_module
from typing import Any, ClassVar

from ...protocol.patching.patches import PERMANENT

MANAGER = "perdure.megatron.CheckpointManager"
CHECKPOINTING = "megatron.bridge.training.checkpointing"
_ALLOWLIST = "megatron.bridge.utils.instantiate_utils"

_OFF = (None, False)
COVERED: dict[str, tuple[object, ...]] = {
    "checkpoint.ckpt_format": ("torch_dist",),
    "checkpoint.save_optim": (True,),
    "checkpoint.save_rng": (True,),
    "checkpoint.save_retain_interval": _OFF,
    "checkpoint.non_persistent_ckpt_type": (None, "local"),
    "checkpoint.dist_ckpt_optim_fully_reshardable": _OFF,
    "checkpoint.also_save_hf_checkpoint": _OFF,
    "checkpoint.verify_integrity": _OFF,
    "dataset.dataloader_type": (None, "single", "cyclic", "batch"),
    "dataset.dataloader_save": _OFF,
    "ddp.use_megatron_fsdp": _OFF,
    "ddp.num_distributed_optimizer_instances": (1,),
    "dist.use_torch_fsdp2": _OFF,
    "dist.use_decentralized_pg": _OFF,
    "model.bf16": (True,),
    "model.fp8": _OFF,
    "model.fp4": _OFF,
    "model.qk_clip": _OFF,
    "model.cuda_graph_impl": (None, "none"),
    "model.context_parallel_size": (1,),
    "model.virtual_pipeline_model_parallel_size": (None, 1),
    "model.restore_modelopt_state": _OFF,
    "optimizer.optimizer": ("adam",),
    "optimizer.use_distributed_optimizer": (True,),
    "optimizer.use_precision_aware_optimizer": _OFF,
    "optimizer.optimizer_cpu_offload": _OFF,
    "optimizer.chunked_optimizer_state_offload": _OFF,
    "optimizer.optimizer_cuda_graph": _OFF,
    "rng.te_rng_tracker": _OFF,
}
"""The values with which perdure's writer is used, by field of Bridge's configuration."""


class CheckpointManager:
    """Makes perdure write Megatron Bridge's checkpoints, and save the last finished step at a fault.

    Name this class in Bridge's configuration; see docs/megatron-checkpoints.md. Without `perdure run`, and in a
    configuration that perdure's writer does not cover, Bridge's default manager takes its place.

    Args:
        checkpoint_config: Bridge's `CheckpointConfig`. Bridge passes it.

    Example:
        ```python
        perdure.megatron.enable()
        config.checkpoint.custom_manager_class = "perdure.megatron.CheckpointManager"
        pretrain(config, forward_step)
        ```
    """

    def __new__(cls, checkpoint_config: Any) -> Any:
        default = import_module(CHECKPOINTING).DefaultCheckpointManager(checkpoint_config)
        return default if RoundManager.create is None else RoundManager.create(default)


class RoundManager:
    """Holds the function that returns the current round's manager, given Bridge's default one."""

    create: ClassVar[Callable[[Any], Any] | None] = None


def allow_manager() -> None:
    """Add `MANAGER` to the classes that Bridge's configuration may name."""

    def register(module: object) -> None:
        if allow := getattr(module, "register_allowed_target_prefix", None):
            allow("perdure.megatron.")

    PERMANENT.when_imported(_ALLOWLIST, register)


def has_foreign_manager(checkpoint: Any) -> bool:
    return getattr(checkpoint, "custom_manager_class", None) not in (None, MANAGER)


def uncovered_field(config: Any) -> str:
    """Return why perdure's writer does not cover Bridge's finalized configuration, or an empty string."""
    for path, values in COVERED.items():
        block, name = path.split(".")
        if (value := getattr(getattr(config, block, None), name, values[0])) not in values:
            return f"perdure's writer is not tested with {path} = {value}"
    return ""
