"""Chooses between perdure's writer and Megatron's, and lists the configurations that perdure's covers."""

import os
from collections.abc import Callable, Generator, Mapping
from contextlib import contextmanager
from enum import Enum, auto
from importlib import import_module
from typing import Any, ClassVar

from ...protocol.control.script_requests import OPTIONAL_SAVE, SCRIPT_SAVE, TRAINING_FIELDS
from ...protocol.patching.patches import PERMANENT
from .checkpoint_versions import CHECKPOINTING

MANAGER = "perdure.megatron.CheckpointManager"
BRIDGES_MANAGER = f"{CHECKPOINTING}.DefaultCheckpointManager"
"""The value of `custom_manager_class` that opts out of perdure's writer."""
AS_DEFAULT = {OPTIONAL_SAVE: True}
"""The addition to `perdure.configure` that lets the job run without `save`."""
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
    "model.gtp_weight_remat_size": (None, 1),
    "model.expert_gtp_weight_remat_size": (None, 1),
    "model.restore_modelopt_state": _OFF,
    "optimizer.optimizer": ("adam",),
    "optimizer.use_distributed_optimizer": (True,),
    "optimizer.use_precision_aware_optimizer": _OFF,
    "optimizer.optimizer_cpu_offload": _OFF,
    "optimizer.chunked_optimizer_state_offload": _OFF,
    "optimizer.optimizer_cuda_graph": _OFF,
    "rng.te_rng_tracker": _OFF,
    "train.freeze_all_layers": _OFF,
    "train.vision_pretraining_type": (None, "classify", "inpaint"),
}
"""The values with which perdure's writer is used, by field of Bridge's configuration."""
TUNING = (
    *("fully_parallel_save", "storage_writers_per_rank", "async_ckpt_cpu_priority", "async_ckpt_io_priority"),
    *("ckpt_pg_tensors_cache_path", "ckpt_drop_redundant_extra_state"),
)
"""The fields of `CheckpointConfig` that only Megatron's own writer obeys."""


class WriterChoice(Enum):
    """Which writer a script asks for."""

    DEFAULT = auto()
    """None in particular. perdure's is used where it overrides nothing."""
    ASKED_FOR = auto()
    """perdure's, by naming `CheckpointManager`."""
    OTHER = auto()
    """The framework's or its own, or the script only evaluates."""


class CheckpointManager:
    """Makes perdure write Megatron Bridge's checkpoints, and save the last finished step at a fault.

    That is the default wherever it overrides nothing. Name this class in Bridge's configuration to use it in the other
    cases too; see docs/megatron-checkpoints.md. Without `perdure run`, and in a configuration that perdure's writer
    does not cover, Bridge's default manager takes its place.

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

    @classmethod
    @contextmanager
    def created_by(cls, create: Callable[[Any], Any]) -> Generator[None]:
        """Make `CheckpointManager` return the result of `create` while the block runs."""
        cls.create = create
        try:
            yield
        finally:
            cls.create = None


def allow_manager() -> None:
    """Add `MANAGER` to the classes that Bridge's configuration may name."""

    def register(module: object) -> None:
        if allow := getattr(module, "register_allowed_target_prefix", None):
            allow("perdure.megatron.")

    PERMANENT.when_imported(_ALLOWLIST, register)


def is_scripts_save() -> bool:
    """Whether the current round's `save` comes from the script, and not from the launcher."""
    return SCRIPT_SAVE in os.environ


def as_training_fields(text: str) -> dict[str, str]:
    """Return the addition to `perdure.configure` that offers `text` as the job's training fields."""
    return {TRAINING_FIELDS: text}


def jobs_training_fields() -> str:
    """Return the job's training fields; empty if the round has begun before the script's settings have arrived."""
    return os.environ.get(TRAINING_FIELDS, "")


def has_foreign_manager(checkpoint: Any) -> bool:
    return getattr(checkpoint, "custom_manager_class", None) not in (None, MANAGER, BRIDGES_MANAGER)


def objection_to_default(
    config: Any,
    checkpoint: Any,
    *,
    new_option: str,
    callback: str,
    derived: Mapping[str, object] = {},
    consent: str = "",
) -> str:
    """Return why perdure's writer needs the user's consent or cannot be used, before `config` is finalized.

    checkpoint: the framework's `CheckpointConfig`.
    new_option: the result of `unknown_option`.
    callback: the name of the script's callback for checkpoints, if it has one. It may save state of its own.
    derived: see `uncovered_field`.
    consent: the end of a message that says how to use the writer anyway.
    """
    if checkpoint.save_interval == 0:
        return "checkpoint.save_interval is 0"
    if why := uncovered_field(config, derived):
        return why
    for name in TUNING:
        if (value := getattr(checkpoint, name, None)) != getattr(checkpoint.__class__, name, value):
            return f"perdure's writer would ignore checkpoint.{name} = {value}{consent}"
    if new_option:
        return f"{new_option}{consent}"
    if callback:
        return f"perdure's writer saves at a fault without the script's {callback}{consent}"
    return ""


def uncovered_field(config: Any, derived: Mapping[str, object] = {}) -> str:
    """Return why perdure's writer does not cover `config` with the `derived` fields, or an empty string."""
    for path, values in COVERED.items():
        block, name = path.split(".")
        if (value := derived.get(path, getattr(getattr(config, block, None), name, values[0]))) not in values:
            return f"perdure's writer is not tested with {path} = {value}"
    return ""
