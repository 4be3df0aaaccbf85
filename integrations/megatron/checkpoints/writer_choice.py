"""Chooses between perdure's writer and Megatron's, as far as options decide that.

The state that a job really has decides the rest (`MegatronState.find_obstacle`). The options here show in no state.
"""

import os
from collections.abc import Mapping
from enum import Enum, auto
from functools import partial
from importlib import import_module
from types import SimpleNamespace
from typing import Any

from ....protocol.control.script_requests import MEGATRON_UNTESTED
from ....protocol.patching.patches import PERMANENT, ignored, imported_value
from ..protocols import CheckpointOptions, Config
from .perdure_writer.earlier_bridge import LM_MANAGERS, is_bridges
from .perdure_writer.version_checks import CHECKPOINTING

MANAGER = "perdure.megatron.CheckpointManager"
BRIDGES_MANAGER = f"{CHECKPOINTING}.DefaultCheckpointManager"
DEFAULT_MANAGERS = (BRIDGES_MANAGER, f"{LM_MANAGERS}.DefaultCheckpointManager")
"""The values of `custom_manager_class` that opt out of perdure's writer."""
_ALLOWLISTS = {
    "megatron.bridge.utils.instantiate_utils": "register_allowed_target_prefix",
    "megatron.training.config.instantiate_utils": "target_allowlist.add_prefix",
}
CONSENT = f'; to use that writer anyway, set checkpoint.custom_manager_class = "{MANAGER}"'

_OFF = (None, False)
REQUIRED: dict[str, tuple[object, ...]] = {
    "checkpoint.ckpt_format": ("torch_dist",),
    "checkpoint.save_optim": (True,),
    "checkpoint.save_rng": (True,),
    "checkpoint.non_persistent_ckpt_type": (None, "local"),
    "checkpoint.dist_ckpt_optim_fully_reshardable": _OFF,
    "checkpoint.also_save_hf_checkpoint": _OFF,
    "dataset.dataloader_type": (None, "single", "cyclic", "batch"),
    "dataset.dataloader_save": _OFF,
    "ddp.fp4_param_gather": _OFF,
    "ddp.use_megatron_fsdp": _OFF,
    "dist.use_torch_fsdp2": _OFF,
    "ddp.reshard_after_forward": (None,),  # a recipe chooses FSDP2 by a class with this field
    "model.fp16": _OFF,
    "model.gtp_weight_remat_size": (None, 1),
    "model.expert_gtp_weight_remat_size": (None, 1),
    "model.moe_mlp_glu_interleave_size": _OFF,
    "optimizer.chunked_optimizer_state_offload": _OFF,
    "optimizer.optimizer_cuda_graph": _OFF,
    "train.freeze_all_layers": _OFF,
    "train.vision_pretraining_type": (None, "classify", "inpaint"),
}
"""The values that perdure's writer needs, by field of Bridge's configuration. With other values, Megatron's save does
more than write the state dict or needs a collective, or tensors change outside the update that perdure sees."""
TESTED: dict[str, tuple[object, ...]] = {
    "ddp.num_distributed_optimizer_instances": (1,),
    "dist.use_decentralized_pg": _OFF,
    "model.bf16": (True,),
    "model.fp8": _OFF,
    "model.fp4": _OFF,
    "model.qk_clip": _OFF,
    "model.cuda_graph_impl": (None, "none", "local", "full_iteration"),
    "optimizer.optimizer": ("adam", "muon", "dist_muon"),
    "optimizer.optimizer_cpu_offload": _OFF,
}
"""The values with which perdure's writer is fully tested. Other values need the setting `megatron_untested`."""
TUNING = (
    *("fully_parallel_save", "storage_writers_per_rank", "async_ckpt_cpu_priority", "async_ckpt_io_priority"),
    *("ckpt_pg_tensors_cache_path", "ckpt_drop_redundant_extra_state"),
)
"""The fields of `CheckpointConfig` that only Megatron's own writer obeys."""
FLEX_BACKENDS = {"deepep": "DeepEP", "deepepv2": "DeepEP", "hybridep": "HybridEP", "ncclep": "NCCL EP"}


class WriterChoice(Enum):
    """Which writer a script asks for."""

    DEFAULT = auto()
    """None in particular. perdure's is used where it overrides nothing."""
    ASKED_FOR = auto()
    """perdure's, by naming `CheckpointManager`."""
    OTHER = auto()
    """The framework's or its own, or the script only evaluates."""


class CheckpointManager:
    """Makes perdure write Megatron's checkpoints, and save the last finished step at a fault.

    That is the default wherever it overrides nothing. Name this class in the configuration to use it in the other
    cases too; see docs/megatron.md#checkpoints. Without `perdure run`, and in a configuration that perdure's writer
    does not cover, Megatron's default manager takes its place.

    Args:
        checkpoint_config: The `CheckpointConfig`. Megatron passes it.

    Example:
        ```python
        perdure.megatron.enable()
        config.checkpoint.custom_manager_class = "perdure.megatron.CheckpointManager"
        pretrain(config, forward_step)
        ```
    """

    def __new__(cls, checkpoint_config: Any) -> Any:
        module = CHECKPOINTING if is_bridges(checkpoint_config) else LM_MANAGERS
        return import_module(module).DefaultCheckpointManager(checkpoint_config)  # a round wraps it

    # Megatron-LM examines the class before it calls it.
    save = ignored
    load = ignored
    finalize_async_saves = ignored


def allow_manager() -> None:
    """Add `MANAGER` to the classes that a configuration may name."""

    def register(name: str, module: object) -> None:
        if allow := imported_value(name, _ALLOWLISTS[name]):
            allow("perdure.megatron.")

    for name in _ALLOWLISTS:
        PERMANENT.when_imported(name, partial(register, name))


def has_foreign_manager(checkpoint: CheckpointOptions) -> bool:
    return getattr(checkpoint, "custom_manager_class", None) not in (None, MANAGER, *DEFAULT_MANAGERS)


def with_precision(config: Any, precisions: str) -> Any:
    """Return a view of `config` whose model has the precision that Megatron sets when it finalizes the configuration.

    precisions: the framework's module with the named precisions.
    """
    precision = config.mixed_precision or config.model
    if isinstance(precision, str):
        precision = import_module(precisions).get_mixed_precision_config(precision)
    fields = [path.split(".") for path in (*REQUIRED, *TESTED, "model.fp8_recipe")]
    # A model may keep its options in a nested configuration, so its attributes are read one by one.
    names = [name for block, name in fields if block == "model"]
    model = {name: getattr(each, name) for each in (config.model, precision) for name in names if hasattr(each, name)}
    blocks = {block: getattr(config, block, None) for block, _ in fields}
    return SimpleNamespace(**blocks | {"model": SimpleNamespace(**model)})


def objection_to_default(
    config: Config, checkpoint: CheckpointOptions, *, new_option: str | None, callback: str | None, consent: str = ""
) -> str | None:
    """Return why perdure's writer needs the user's consent or cannot be used, before `config` is finalized.

    checkpoint: the framework's `CheckpointConfig`.
    new_option: the result of `unknown_option`.
    callback: the name of the script's callback for checkpoints, if it has one. It may save state of its own.
    consent: the end of a message that says how to use the writer anyway.
    """
    if checkpoint.save_interval == 0:
        return "checkpoint.save_interval is 0"
    if why := uncovered_field(config):
        return why
    for name in TUNING:
        if (value := getattr(checkpoint, name, None)) != getattr(checkpoint.__class__, name, value):
            return f"perdure's writer would ignore checkpoint.{name} = {value}{consent}"
    if new_option:
        return f"{new_option}{consent}"
    if callback:
        return f"perdure's writer saves at a fault without the script's {callback}{consent}"
    return None


def uncovered_field(config: Config) -> str | None:
    """Return why an option of `config` rules out perdure's writer, or None."""
    if field := other_value(config, REQUIRED):
        return f"perdure's writer does not support {field}"
    if MEGATRON_UNTESTED not in os.environ and (field := other_value(config, TESTED)):
        if has_delayed_scaling(config.model):
            return f"perdure's writer does not support model.fp8 = {config.model.fp8} with delayed scaling"
        fix = "to use it anyway, pass --megatron-untested to perdure run"
        return f"perdure's writer is not fully tested with {field}; {fix}"
    return None


def has_delayed_scaling(options: Any) -> bool:
    return bool(getattr(options, "fp8", None)) and getattr(options, "fp8_recipe", "delayed") == "delayed"


def blocking_features(model: Any) -> tuple[str, ...]:
    """Return `Protection.blocking_features` for the final options of a model."""
    features: list[str] = []
    if getattr(model, "tp_comm_overlap", False):
        features.append("TP overlap (tp_comm_overlap)")
    has_experts = getattr(model, "num_moe_experts", None) or getattr(model, "num_experts", None)
    if has_experts and (megakernel := getattr(model, "moe_megakernel_backend", None)):
        features.append(f"moe_megakernel_backend = {megakernel}")
    elif has_experts and getattr(model, "moe_token_dispatcher_type", None) == "flex":
        backend = getattr(model, "moe_flex_dispatcher_backend", None) or "deepep"
        features.append(f"{FLEX_BACKENDS.get(backend, backend)} (moe_token_dispatcher_type = flex)")
    return tuple(features)


def other_value(config: Config, expected: Mapping[str, tuple[object, ...]]) -> str | None:
    """Return the first field of `config` that has none of its expected values, as `block.name = value`."""
    for path, values in expected.items():
        block, name = path.split(".")
        if (value := getattr(getattr(config, block, None), name, values[0])) not in values:
            return f"{path} = {value}"
    return None
