"""The parts of a checkpoint's state that are particular to Megatron-LM."""

import inspect
from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from typing import Any

from ....checkpoint_io.format.extra_files import EXTRA_FILES, TRAIN_STATE, unpack_files
from ....checkpoint_io.format.names import committed_step
from ....protocol.patching.patches import Call, Patches, ignored
from ....worker_runtime import Round
from ....worker_runtime.training.boundary.updates import RecordedState
from ....worker_runtime.training.checkpointer import checkpointer_of
from ..checkpoints.collectives import first_of_any_rank
from ..checkpoints.directory import RUN_CONFIG
from ..checkpoints.origin import Origin
from ..checkpoints.perdure_writer.saved_state import GROUP, MegatronState
from ..checkpoints.perdure_writer.version_checks import TrialSave
from ..protocols import Config
from .options import TRAINING

CHECKPOINTING = f"{TRAINING}.checkpointing"
GLU = f"{TRAINING}.ckpt.glu_checkpointing"
STATE_SEAMS = (
    "generate_state_dict(args, iteration, optim_sd_kwargs, model_sd_kwargs)",
    "get_rng_state(ckpt_format, tp_group, pp_group, dp_cp_group, dp_group, key_prefix)",
    "_build_sharded_state_dict_metadata(dp_cp_group)",
    *("save_tokenizer_assets", "append_to_progress_log"),
    *("get_args", "get_run_config", "get_tokenizer", "on_save_checkpoint_start", "on_save_checkpoint_success"),
)
ARGUMENTS = "args"
"""The entry with the command-line arguments."""
SIZES = "parallel_state"
"""The entry with the world size, in the unified version. The arguments have it in the earlier ones."""
OPERATIONS = "num_floating_point_operations_so_far"
STATE_ARGUMENTS = {ARGUMENTS, "ckpt_format", "save", "verify_integrity"}
"""The parameters of Megatron-LM's `generate_state_dict` that Bridge's lacks."""


def lm_version() -> str:
    return import_module("megatron.core.package_info").__version__


def lm_release() -> str:
    return f"Megatron-LM {lm_version()}"


def adapter_arguments(model: list[Any], config: Config) -> dict[str, Any]:
    """Return the arguments with which `save_checkpoint` saves only the adapters, if the model has any."""
    if config.peft is None:
        return {}
    container = import_module(CHECKPOINTING).get_run_config()
    return import_module(f"{TRAINING}.peft.utils").checkpoint_kwargs(model, container)


def read_true_counts(original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Replace `read_train_state`. Without a result, Megatron-LM takes the counts from the checkpoint's arguments."""
    state = original(*args, **kwargs)
    path = Path(Call(original, list(args), kwargs).get(0, "train_state_filename"))
    step = committed_step(path.parent.name)
    if path.name == TRAIN_STATE and step is not None and state.iteration < step:
        return None  # version 0.20 has counted only the steps of its last job
    return state


class MegatronLMState(MegatronState):
    """The state of one round of Megatron-LM."""

    def __init__(self, context: Any, config: Config, origin: Origin, rank: int) -> None:
        self._megatron: Any = import_module(CHECKPOINTING)
        self._has_rank_seeds = config.rng.data_parallel_random_init
        self._is_adapters = adapter_arguments(context.model, config).get("adapter_key_filter")
        super().__init__(context, config, context.train_state, origin, rank)

    def _sharded(self, optimizer: object, scheduler: object, generators: object, counters: Any) -> dict[str, Any]:
        megatron = self._megatron
        metadata = megatron._build_sharded_state_dict_metadata(dp_cp_group=self._groups.dp_cp)
        content = {name: value for name, value in metadata.items() if name != GROUP}
        state = megatron.generate_state_dict(
            *(megatron.get_args(), self._model, optimizer, scheduler, generators),
            iteration=counters.iteration,
            optim_sd_kwargs={"metadata": metadata},
            model_sd_kwargs={"metadata": metadata},
        )
        if self._is_adapters is not None:
            state = megatron.apply_peft_adapter_filter_to_state_dict(state, self._is_adapters)
        if self._rank != 0:
            state.pop(ARGUMENTS, None)
        return state | {OPERATIONS: getattr(counters, OPERATIONS), "content_metadata": content}

    def _generators(self) -> Any:
        groups = self._groups
        container = self._megatron.get_run_config()
        with Patches() as patches:  # either option would gather the states
            patches.replace(container.rng, "data_parallel_random_init", value=False)
            if hasattr(container.checkpoint, "save_rng_state_per_dp_rank"):
                patches.replace(container.checkpoint, "save_rng_state_per_dp_rank", value=False)
            return self._megatron.get_rng_state(
                "torch_dist",
                groups.tp,
                groups.pp,
                dp_cp_group=groups.dp_cp,
                dp_group=groups.dp,
                key_prefix=getattr(self._model[0], "rng_state_key_prefix", ""),
            )

    def _indexes_generators(self) -> bool:
        return self._has_rank_seeds

    def _write_constant_files(self, directory: str) -> None:
        megatron = self._megatron
        container = megatron.get_run_config()
        with Patches() as patches:
            if hasattr(container.checkpoint, "custom_manager_class"):  # it must load without perdure
                patches.replace(container.checkpoint, "custom_manager_class", None)
            container.to_yaml(f"{directory}/{RUN_CONFIG}")
        if self._config.checkpoint.save_tokenizer_assets:
            megatron.save_tokenizer_assets(megatron.get_tokenizer(), container.tokenizer, directory)

    def _interleaves_weights(self) -> bool:
        return any(import_module(GLU)._interleave_sizes(self._config.model).values())

    def _unknown_state(self) -> str | None:
        """Every version gets the trial, because most users run a checkout whose version number says little."""
        checkpoint = self._megatron.get_run_config().checkpoint
        entries = {ARGUMENTS, OPERATIONS, SIZES}
        trial = TrialSave(lm_release(), self._megatron, checkpoint, arguments=STATE_ARGUMENTS, entries=entries)
        return first_of_any_rank(trial.run(self._save_for_trial, self._counters.iteration, self._files))

    def _save_for_trial(self, patches: Patches) -> None:
        megatron = self._megatron
        context = self._context
        for name in ("on_checkpointing_start", "on_checkpointing_end"):
            patches.replace(megatron.ft_integration, name, ignored)
        for name in ("on_save_checkpoint_start", "on_save_checkpoint_success"):
            patches.replace(megatron, name, ignored)
        save = inspect.unwrap(megatron.save_checkpoint)
        save(self._counters.iteration, context.model, context.optimizer, context.scheduler, 0, checkpointing_context={})


def saved_configuration(round: Round) -> dict[str, Any]:
    """On rank 0, return the arguments and the configuration of `round.resume`, as entries of a local checkpoint.

    Megatron-LM compares them with its own before it loads anything.
    """
    entries: dict[str, Any] = {ARGUMENTS: None, SIZES: RecordedState({}), EXTRA_FILES: None}
    checkpointer_of(round).restorer.read(entries, partial=True)
    run_config = import_module("yaml").safe_load(unpack_files(entries[EXTRA_FILES])[RUN_CONFIG])
    return {ARGUMENTS: entries[ARGUMENTS], SIZES: entries[SIZES].state_dict(), "run_config": run_config}
