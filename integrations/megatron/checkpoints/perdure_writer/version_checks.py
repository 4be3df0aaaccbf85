"""Examines whether a version of Bridge or Megatron-LM saves only what perdure's writer knows.

perdure's writer takes the place of the framework's `save_checkpoint`. Whatever a newer one adds would be missing from
the writer's checkpoints, so any addition leaves the checkpoints to the framework. Names are checked elsewhere.
"""

import dataclasses
import inspect
import io
import sys
import tempfile
from collections.abc import Callable, Collection, Mapping
from contextlib import redirect_stdout
from importlib import import_module
from pathlib import Path
from typing import Any

from .....checkpoint_io.format.extra_files import TRAIN_STATE, TRAIN_STATE_TRACKER
from .....checkpoint_io.format.names import TRACKER, committed_name
from .....protocol.patching.patches import Call, Patches, ignored
from ...tested_versions import NEWEST

CHECKPOINTING = "megatron.bridge.training.checkpointing"

MANAGER_METHODS = {"checkpointing_context", "save", "load", "finalize_async_saves"}
SAVE_CONTEXT = {
    *("state", "model", "optimizer", "opt_param_scheduler", "num_floating_point_operations_so_far"),
    *("train_data_iterator", "non_persistent_ckpt", "pg_collection", "module_name"),
}
STATE_ARGUMENTS = {
    *("model", "optimizer", "opt_param_scheduler", "rng_state", "iteration"),
    *("optim_sd_kwargs", "model_sd_kwargs", "rerun_state"),
}
"""The parameters of `generate_state_dict` in both frameworks."""
ENTRIES = {"checkpoint_version", "iteration", "optimizer", "opt_param_scheduler", "rng_state", "rerun_state_machine"}
"""The entries of the state dict in both frameworks, besides the model's chunks."""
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
"""The fields of `CheckpointConfig` in the tested versions. Bridge's class extends that of Megatron-LM."""


def chunk_names(state: Mapping[str, Any]) -> list[str]:
    """Return the keys of the model in a state dict: `model`, or with virtual stages `model0`, `model1` and so on."""
    return [name for name in state if name.rstrip("0123456789") == "model"]


def bridge_version() -> str:
    return import_module("megatron.bridge.package_info").__version__.partition("+")[0]


def bridge_release() -> str:
    return f"Bridge {bridge_version()}"


def is_tested_version() -> bool:
    return bridge_version() == NEWEST.bridge


def _reason(release: str, what: str, names: Collection[str]) -> str | None:
    if not names:
        return None
    return f"{release} {what} that perdure's writer does not know: {', '.join(sorted(names))}"


def unknown_interface() -> str | None:
    """Describe what Bridge expects of a checkpoint manager beyond what perdure's writer does, if anything."""
    bridge: Any = sys.modules.get(CHECKPOINTING)
    manager = getattr(bridge, "DefaultCheckpointManager", object)
    methods = {name for name in dir(manager) if not name.startswith("_")}
    fields: Collection[str] = getattr(getattr(bridge, "CheckpointSaveContext", None), "__dataclass_fields__", ())
    release = bridge_release()
    unknown_methods = _reason(release, "has methods in its checkpoint manager", methods - MANAGER_METHODS)
    return unknown_methods or _reason(release, "passes values to a save", set(fields) - SAVE_CONTEXT)


def unknown_option(release: str, checkpoint: Any) -> str | None:
    """Describe the new fields of a `CheckpointConfig` that differ from their defaults, or return None."""
    if not dataclasses.is_dataclass(checkpoint):
        return None
    changed: list[str] = []
    for field in dataclasses.fields(checkpoint):
        default = field.default
        if field.default_factory is not dataclasses.MISSING:
            default = field.default_factory()
        value = getattr(checkpoint, field.name, default)
        if field.init and field.name not in OPTIONS.split() and value != default:
            changed.append(f"checkpoint.{field.name} = {value}")
    return _reason(release, "has options", changed)


class TrialSave:
    """A call of the framework's `save_checkpoint` that writes only the small files, and has no effect on the training.

    Args:
        release: The framework's name and version.
        module: The framework's module with `save_checkpoint`.
        checkpoint: Its `CheckpointConfig`.
        arguments: The known parameters of its `generate_state_dict`, besides `STATE_ARGUMENTS`.
        entries: The known entries of its state dict, besides `ENTRIES`.
    """

    def __init__(
        self, release: str, module: Any, checkpoint: Any, *, arguments: Collection[str], entries: Collection[str] = ()
    ) -> None:
        self._release = release
        self._module = module
        self._checkpoint = checkpoint
        self._known_arguments = STATE_ARGUMENTS | set(arguments)
        self._known_entries = ENTRIES | set(entries)
        self._arguments: set[str] = set()
        """The names of the values from which the framework has built its state dict."""
        self._entries: set[str] | None = None
        """The keys of the state dict that the framework would have written; None if it has not come to that."""
        self._converted: list[str] = []
        """The weights that the framework has added or replaced in between."""
        self._weights: dict[str, dict[str, object]] = {}

    def run(self, save: Callable[[Patches], None], step: int, constant_files: Collection[str]) -> str | None:
        """Describe what the framework's save has beyond the writer's, or return None. All ranks call this.

        save: calls the unpatched `save_checkpoint`, after it has switched off that function's reports.
        constant_files: the files that this rank adds to each checkpoint, besides the `TrainState`.
        """
        release = self._release
        with tempfile.TemporaryDirectory() as scratch:
            try:
                self._save_into(scratch, save)
            except Exception as error:
                return f"perdure's writer cannot examine the save of {release}: {error!r}"
            files = {str(path.relative_to(scratch)) for path in Path(scratch).rglob("*") if path.is_file()}
        if self._entries is None:
            return f"{release} does not save through dist_checkpointing.save, as perdure's writer expects"
        inside = {f"{committed_name(step)}/{name}" for name in (TRAIN_STATE, *constant_files)}
        unknown_files = files - inside - {TRACKER, TRAIN_STATE_TRACKER}
        return (
            _reason(release, "saves state", self._entries - self._known_entries)
            or _reason(release, "saves state", self._arguments - self._known_arguments)
            or _reason(release, "converts weights in a way", self._converted[:3])
            or _reason(release, "saves files", [Path(name).name for name in unknown_files])
        )

    def _save_into(self, directory: str, save: Callable[[Patches], None]) -> None:
        with Patches() as patches, redirect_stdout(io.StringIO()):  # Megatron would print that it has saved
            patches.replace(self._checkpoint, "save", directory)
            patches.replace(self._checkpoint, "async_save", value=False)
            patches.replace(self._checkpoint, "most_recent_k", -1)
            patches.wrap(self._module, "generate_state_dict", self._generate)
            patches.wrap(self._module.dist_checkpointing, "save", self._save)
            # An error of one rank must not strand the others.
            patches.replace(import_module("torch.distributed"), "barrier", ignored)
            save(patches)

    def _generate(self, original: Callable[..., dict[str, Any]], *args: Any, **kwargs: Any) -> dict[str, Any]:
        """Return the framework's state dict with placeholders for the weights, and without the optimizer.

        The optimizer has no state before its first update.
        """
        given = inspect.signature(original).bind(*args, **kwargs).arguments
        self._arguments = {name for name, value in given.items() if value is not None}
        state = original(**given | {"optimizer": None})
        for chunk in chunk_names(state):
            self._weights[chunk] = {name: object() for name in state[chunk]}
            state[chunk] = dict(self._weights[chunk])
        return state

    def _save(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> None:
        state: dict[str, Any] = Call(original, list(args), kwargs).get(0, "sharded_state_dict")
        self._entries = state.keys() - self._weights
        for chunk, weights in self._weights.items():
            self._converted += [name for name, value in state[chunk].items() if value is not weights.get(name)]
