"""The parts of a checkpoint's state that are particular to Megatron Bridge."""

import inspect
from copy import copy
from dataclasses import replace
from importlib import import_module
from typing import Any

from ....protocol.patching.patches import Patches, ignored
from ..checkpoints.collectives import first_of_any_rank
from ..checkpoints.directory import RUN_CONFIG
from ..checkpoints.origin import Origin
from ..checkpoints.perdure_writer.earlier_bridge import version_obstacle
from ..checkpoints.perdure_writer.saved_state import GROUP, MegatronState
from ..checkpoints.perdure_writer.version_checks import (
    CHECKPOINTING,
    TrialSave,
    bridge_release,
    is_tested_version,
    unknown_interface,
)
from .router_buffers import add_router_buffers

STATE_SEAMS = (
    "generate_state_dict(iteration, optim_sd_kwargs, model_sd_kwargs, pg_collection)",
    "get_rng_state(data_parallel_random_init, pg_collection)",
    "_build_sharded_state_dict_metadata(use_distributed_optimizer, cfg)",
    *("_get_model_glu_interleave_sizes", "apply_peft_adapter_filter_to_state_dict", "save_tokenizer_assets"),
)
OPTIONAL_INTERNALS = ("_checkpoint_dp_cp_group", "_uses_distributed_optimizer")
"""Bridge 0.6 lacks these. See `checkpoints/perdure_writer/earlier_bridge.py`."""
STATE_ARGUMENTS = {"ckpt_cfg", "pg_collection"}
"""The parameters of Bridge's `generate_state_dict` that Megatron-LM's lacks."""


class BridgeState(MegatronState):
    """The state of one round of Bridge."""

    _config: Any
    _context: Any
    """This class needs more of both than their protocols describe."""

    def __init__(self, context: Any, origin: Origin, rank: int) -> None:
        self._bridge: Any = import_module(CHECKPOINTING)
        super().__init__(context, context.state.cfg, context.state.train_state, origin, rank)

    def _sharded(self, optimizer: object, scheduler: object, generators: object, counters: Any) -> dict[str, Any]:
        bridge = self._bridge
        config = self._config
        is_distributed = self._is_distributed(optimizer)
        content = bridge._build_sharded_state_dict_metadata(is_distributed, config.checkpoint)
        arguments = {"metadata": content | {GROUP: self._replica_group()}}
        state = bridge.generate_state_dict(
            *(config.checkpoint, self._model, optimizer, scheduler, generators),
            iteration=counters.step,
            optim_sd_kwargs=arguments,
            model_sd_kwargs=arguments,
            pg_collection=self._groups,
        )
        if config.peft is not None:
            whole = state
            state = bridge.apply_peft_adapter_filter_to_state_dict(whole, config.peft)
            add_router_buffers(whole, state)
        return state | {"content_metadata": content}

    def _is_distributed(self, optimizer: object) -> bool:
        if hasattr(self._bridge, "_uses_distributed_optimizer"):
            return self._bridge._uses_distributed_optimizer(self._config.optimizer, optimizer)
        return self._config.optimizer.use_distributed_optimizer

    def _replica_group(self) -> Any:
        if hasattr(self._bridge, "_checkpoint_dp_cp_group"):
            return self._bridge._checkpoint_dp_cp_group(self._groups)
        return self._groups.dp_cp

    def _generators(self) -> Any:
        return self._bridge.get_rng_state(data_parallel_random_init=False, pg_collection=self._groups)

    def _indexes_generators(self) -> bool:
        is_per_rank = getattr(self._config.checkpoint, "save_rng_state_per_dp_rank", False)  # absent from Bridge 0.6
        return self._config.rng.data_parallel_random_init or is_per_rank

    def _write_constant_files(self, directory: str) -> None:
        config = copy(self._config)
        config.checkpoint = replace(config.checkpoint, custom_manager_class=None)  # it must load without perdure
        config.__class__.to_yaml(config, f"{directory}/{RUN_CONFIG}")
        tokenizer = getattr(config.dataset, "tokenizer", None)
        if config.checkpoint.save_tokenizer_assets and tokenizer is not None:
            self._bridge.save_tokenizer_assets(tokenizer, config.tokenizer, directory)

    def _interleaves_weights(self) -> bool:
        return any(self._bridge._get_model_glu_interleave_sizes(self._model, self._config))

    def _unknown_state(self) -> str | None:
        if obstacle := version_obstacle(self._config):
            return obstacle
        if is_tested_version():
            return None
        trial = TrialSave(bridge_release(), self._bridge, self._config.checkpoint, arguments=STATE_ARGUMENTS)
        unknown = trial.run(self._save_for_trial, self._counters.step, self._files)
        return first_of_any_rank(unknown_interface() or unknown)

    def _save_for_trial(self, patches: Patches) -> None:
        bridge = self._bridge
        context = self._context
        for name in ("on_checkpointing_start", "on_checkpointing_end"):
            patches.replace(bridge.fault_tolerance, name, ignored)
        for logger in (bridge.wandb_utils, bridge.mlflow_utils, bridge.comet_utils):
            patches.replace(logger, "on_save_checkpoint_success", ignored)
        save = inspect.unwrap(bridge.save_checkpoint)
        save(context.state, context.model, context.optimizer, context.scheduler, 0, checkpointing_context={})
