"""Examines whether a version of Megatron Bridge that perdure's writer is not tested with saves only what that knows.

perdure's writer takes the place of Bridge's `save_checkpoint`. Whatever a newer one adds would be missing from the
writer's checkpoints, so any addition leaves the checkpoints to Bridge. The writer's names are checked elsewhere.
"""

import dataclasses
import inspect
import io
import sys
import tempfile
from collections.abc import Callable, Collection
from contextlib import redirect_stdout
from importlib import import_module
from pathlib import Path
from typing import Any

import torch

from ...checkpoint_io.format.extra_files import TRAIN_STATE, TRAIN_STATE_TRACKER
from ...checkpoint_io.format.names import TRACKER, committed_name
from ...protocol.patching.patches import Call, Patches, ignored

CHECKPOINTING = "megatron.bridge.training.checkpointing"
TESTED_VERSION = "0.8.0"

MANAGER_METHODS = {"checkpointing_context", "save", "load", "finalize_async_saves"}
SAVE_CONTEXT = {
    *("state", "model", "optimizer", "opt_param_scheduler", "num_floating_point_operations_so_far"),
    *("train_data_iterator", "non_persistent_ckpt", "pg_collection", "module_name"),
}
STATE_ARGUMENTS = {
    *("ckpt_cfg", "model", "optimizer", "opt_param_scheduler", "rng_state", "iteration"),
    *("optim_sd_kwargs", "model_sd_kwargs", "rerun_state", "pg_collection"),
}
"""The parameters of Bridge's `generate_state_dict`."""
ENTRIES = {
    *("checkpoint_version", "iteration", "model", "optimizer", "opt_param_scheduler", "rng_state"),
    "rerun_state_machine",
}
OPTIONS = """
    also_save_hf_checkpoint async_ckpt_cpu_priority async_ckpt_io_priority async_ckpt_use_cpu_shm async_save
    async_strategy async_write_results_mp_mode auto_detect_ckpt_format ckpt_assume_constant_structure
    ckpt_convert_format ckpt_convert_save ckpt_convert_update_legacy_dist_opt_format ckpt_drop_redundant_extra_state
    ckpt_format ckpt_fully_parallel_load_exchange_algo ckpt_fully_parallel_load_per_rank_objects
    ckpt_fully_parallel_load_process_group ckpt_fully_parallel_save_process_group
    ckpt_load_validate_sharding_integrity ckpt_pg_tensors_cache_create ckpt_pg_tensors_cache_path ckpt_step
    custom_manager_class dist_ckpt_optim_fully_reshardable dist_ckpt_save_pre_mcore_014 dist_ckpt_strictness
    dist_ckpt_workers distrib_optim_fully_reshardable_mem_efficient exit_on_missing_checkpoint finetune
    fully_parallel_load fully_parallel_save hf_distributed_save hf_save_every_n_ranks hf_source_path
    hf_trust_remote_code load load_main_params_from_ckpt load_optim load_rng most_recent_k
    non_persistent_ckpt_type non_persistent_global_ckpt_dir non_persistent_local_ckpt_algo
    non_persistent_local_ckpt_dir non_persistent_save_interval override_ckpt_iteration pretrained_checkpoint
    replication replication_factor replication_jump save save_activations_interval save_dgrads_interval save_interval
    save_optim save_params_interval save_retain_interval save_rng save_rng_state_per_dp_rank save_tokenizer_assets
    save_tokens_per_expert_interval save_wgrads_interval stage_precision_aware_optimizer_state_on_cpu
    storage_writers_per_rank stream_ckpt_dequant strict_fsdp_dtensor_load use_checkpoint_args
    use_mp_args_from_checkpoint_args use_persistent_ckpt_worker use_tokenizer_model_from_checkpoint_args
    verify_integrity
"""
"""The fields of the tested version's `CheckpointConfig`."""


def installed_version() -> str:
    return import_module("megatron.bridge.package_info").__version__.partition("+")[0]


def is_tested_version() -> bool:
    return installed_version() == TESTED_VERSION


def _reason(what: str, names: Collection[str]) -> str:
    if not names:
        return ""
    return f"Bridge {installed_version()} {what} that perdure's writer does not know: {', '.join(sorted(names))}"


def unknown_interface() -> str:
    """Describe what Bridge expects of a checkpoint manager beyond what perdure's writer does, if anything."""
    bridge: Any = sys.modules.get(CHECKPOINTING)
    manager = getattr(bridge, "DefaultCheckpointManager", object)
    methods = {name for name in dir(manager) if not name.startswith("_")}
    fields: Collection[str] = getattr(getattr(bridge, "CheckpointSaveContext", None), "__dataclass_fields__", ())
    unknown_methods = _reason("has methods in its checkpoint manager", methods - MANAGER_METHODS)
    return unknown_methods or _reason("passes values to a save", set(fields) - SAVE_CONTEXT)


def unknown_option(checkpoint: Any) -> str:
    """Describe the new fields of a `CheckpointConfig` that differ from their defaults, or return an empty string."""
    if not dataclasses.is_dataclass(checkpoint) or is_tested_version():
        return ""
    changed: list[str] = []
    for field in dataclasses.fields(checkpoint):
        default = field.default
        if field.default_factory is not dataclasses.MISSING:
            default = field.default_factory()
        value = getattr(checkpoint, field.name, default)
        if field.init and field.name not in OPTIONS.split() and value != default:
            changed.append(f"checkpoint.{field.name} = {value}")
    return _reason("has options", changed)


def unknown_state(context: Any, constant_files: Collection[str]) -> str:
    """Describe what Bridge's own save has beyond the writer's, or return an empty string. All ranks must call this.

    context: Bridge's context of `on_train_start`.
    constant_files: the files that this rank adds to each checkpoint, besides the `TrainState`.
    """
    trial = _TrialSave()
    with tempfile.TemporaryDirectory() as scratch:
        try:
            trial.run(context, scratch)
        except Exception as error:
            return f"perdure's writer cannot examine the save of Bridge {installed_version()}: {error!r}"
        files = {str(path.relative_to(scratch)) for path in Path(scratch).rglob("*") if path.is_file()}
    if trial.entries is None:
        return (
            f"Bridge {installed_version()} does not save through dist_checkpointing.save, as perdure's writer expects"
        )
    checkpoint = committed_name(context.state.train_state.step)
    known_files = {TRACKER, TRAIN_STATE_TRACKER, *(f"{checkpoint}/{name}" for name in (TRAIN_STATE, *constant_files))}
    return (
        unknown_interface()
        or _reason("saves state", trial.entries - ENTRIES)
        or _reason("saves state", trial.arguments - STATE_ARGUMENTS)
        or _reason("converts weights in a way", trial.converted[:3])
        or _reason("saves files", [Path(name).name for name in files - known_files])
    )


class _TrialSave:
    """A call of Bridge's `save_checkpoint` that writes only the small files, and has no effect on the training.

    Attributes:
        arguments: The names of the values from which Bridge has built its state dict.
        entries: The keys of the state dict that Bridge would have written; None if it has not come to that.
        converted: The weights that Bridge has added or replaced in between.
    """

    def __init__(self) -> None:
        self.arguments: set[str] = set()
        self.entries: set[str] | None = None
        self.converted: list[str] = []
        self._weights: dict[str, object] = {}

    def run(self, context: Any, directory: str) -> None:
        bridge: Any = import_module(CHECKPOINTING)
        checkpoint = context.state.cfg.checkpoint
        with Patches() as patches, redirect_stdout(io.StringIO()):  # Bridge would print that it has saved
            patches.replace(checkpoint, "save", directory)
            patches.replace(checkpoint, "async_save", value=False)
            patches.replace(checkpoint, "most_recent_k", -1)
            patches.wrap(bridge, "generate_state_dict", self._generate)
            patches.wrap(bridge.dist_checkpointing, "save", self._save)
            patches.replace(torch.distributed, "barrier", ignored)  # an error of one rank must not strand the others
            for name in ("on_checkpointing_start", "on_checkpointing_end"):
                patches.replace(bridge.fault_tolerance, name, ignored)
            for logger in (bridge.wandb_utils, bridge.mlflow_utils, bridge.comet_utils):
                patches.replace(logger, "on_save_checkpoint_success", ignored)
            save = inspect.unwrap(bridge.save_checkpoint)
            save(context.state, context.model, context.optimizer, context.scheduler, 0, checkpointing_context={})

    def _generate(self, original: Callable[..., dict[str, Any]], *args: Any, **kwargs: Any) -> dict[str, Any]:
        """Return Bridge's state dict with placeholders for the weights, and without the optimizer.

        The optimizer has no state before its first update.
        """
        given = inspect.signature(original).bind(*args, **kwargs).arguments
        self.arguments = {name for name, value in given.items() if value is not None}
        state = original(**given | {"optimizer": None})
        self._weights = {name: object() for name in state["model"]}
        return state | {"model": dict(self._weights)}

    def _save(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> None:
        state: dict[str, Any] = Call(original, list(args), kwargs).get(0, "sharded_state_dict")
        self.entries = set(state)
        self.converted = [name for name, value in state["model"].items() if value is not self._weights.get(name)]
