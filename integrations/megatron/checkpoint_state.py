"""Builds and restores the state that perdure's writer saves for Megatron Bridge.

It is Bridge's own sharded state dict with Bridge's small files, so every durable checkpoint loads in Bridge without
perdure. Building it needs no collective, so a rescue saves the same as a periodic checkpoint of its step.
"""

import io
import tempfile
from copy import copy
from dataclasses import replace
from importlib import import_module
from pathlib import Path
from typing import Any, cast

import torch

from ... import Round
from ...checkpoint_io.api.checkpointer import read_resumed
from ...checkpoint_io.api.early_check import check_savable
from ...checkpoint_io.format.extra_files import EXTRA_FILES, TRAIN_STATE, pack_files
from ...checkpoint_io.state.flatten import OneValue
from ...checkpoint_io.state.sharded import ShardedState
from ..common.updates import RecordedState, StateParts
from .checkpoint_directory import RUN_CONFIG
from .checkpoint_option import CHECKPOINTING
from .checkpoint_origin import ORIGIN, ORIGIN_FILE, Origin
from .checkpoint_ranks import first_of_any_rank, gathered
from .checkpoint_versions import is_tested_version, unknown_state
from .checkpoint_weights import OwnWeights

STATE_SEAMS = (
    "generate_state_dict(iteration, optim_sd_kwargs, model_sd_kwargs, pg_collection)",
    "get_rng_state(data_parallel_random_init, pg_collection)",
    "_build_sharded_state_dict_metadata(use_distributed_optimizer, cfg)",
    *("_checkpoint_dp_cp_group", "_checkpoint_has_gtp_remat", "_get_model_glu_interleave_sizes"),
    *("apply_peft_adapter_filter_to_state_dict", "get_pg_collection", "save_tokenizer_assets"),
)
OPTIONAL_INTERNALS = ("_modelopt_state",)
COUNTERS = "train_state_metadata"
"""The entry in which Bridge looks for the `TrainState` of a local checkpoint."""


def layout_of(config: Any) -> str:
    """Describe what must stay the same for perdure to restore a checkpoint. Bridge's reader handles other changes."""
    kinds = ("tensor_model", "pipeline_model", "virtual_pipeline_model", "expert_model", "expert_tensor")
    sizes = "x".join(str(getattr(config.model, f"{kind}_parallel_size", None) or 1) for kind in kinds)
    is_bucketed = config.optimizer.use_distributed_optimizer and not config.checkpoint.dist_ckpt_optim_fully_reshardable
    return f"{sizes} {config.checkpoint.ckpt_format} {'dp_reshardable' if is_bucketed else 'other'}"


class BridgeState:
    """The state of one round's training, as an `UpdateSource`. `context` is Bridge's context of `on_train_start`."""

    def __init__(self, context: Any, origin: Origin, rank: int) -> None:
        self._bridge: Any = import_module(CHECKPOINTING)
        self._context = context
        self._config = context.state.cfg
        self._origin = origin
        self._rank = rank
        self._model = self._bridge.unwrap_model(context.model)
        self._groups = self._bridge.get_pg_collection(self._model)
        self._optimizers: list[Any] = getattr(context.optimizer, "chained_optimizers", [context.optimizer])
        self._weights = OwnWeights(context.model)
        self._watched = _WatchedTensors(self._model, self._optimizers, self._weights)
        self._files = pack_files(self._constant_files()) if rank == 0 else {}
        entries = self._sharded(None, None, None, 0).get("model", {})
        self._ranges = self._weights.ranges(entries)
        if self._ranges is not None:
            check_savable(ShardedState({"model": self._weights.cut(entries)}).flatten(rank))

    def objection(self) -> str:
        """Return why this model cannot be saved exactly, or an empty string. This is a collective call."""
        bridge = self._bridge
        ranges = self._ranges
        stages = [each or {} for each in gathered(ranges, self._groups.mp)]
        kinds = {"stub" if each.is_stub_optimizer else type(each).__name__ for each in self._optimizers}
        uncovered = {
            f"the optimizers {', '.join(sorted(kinds))}": kinds != {"DistributedOptimizer"},
            "interleaved GLU weights": any(bridge._get_model_glu_interleave_sizes(self._model, self._config)),
            "rematerialized weights": bridge._checkpoint_has_gtp_remat(self._groups),
            "ModelOpt": any(hasattr(each, "_modelopt_state") for each in self._model[0].modules()),
            "modules that save extra state": any(map(_has_extra_state, self._model[0].modules())),
            "weights that are converted for a checkpoint": ranges is None,
            "shared weights that ranks split differently": any(
                other.get(piece, own) != own for other in stages for piece, own in (ranges or {}).items()
            ),
        }
        found = first_of_any_rank(next((what for what, is_used in uncovered.items() if is_used), ""))
        if found:
            return f"perdure's writer is not tested with {found}"
        if is_tested_version():
            return ""
        return first_of_any_rank(unknown_state(self._context, self._files))

    def has_optimizer_state(self) -> bool:
        """Whether an update has run. Megatron may skip the first ones."""
        return any(each.optimizer.state for each in self._optimizers)

    def parts(self, *, is_updated: bool = True) -> StateParts:
        """A rank's share of the optimizer has no replica, so nothing from before the update is ever needed."""
        if not is_updated:
            return StateParts({"tensors": self._watched}, {}, {})
        own = {
            "counters": copy(self._context.state.train_state),
            "scheduler": self._context.scheduler.state_dict(),
            "groups": [{key: each[key] for key in each if key != "params"} for each in self._param_groups()],
            "random": self._bridge.get_rng_state(data_parallel_random_init=False, pg_collection=self._groups),
        }
        return StateParts({"tensors": self._watched}, own, {})

    def assemble(self, parts: StateParts, random: object = None) -> dict[str, Any]:
        own = parts.own
        config = self._config
        for group, recorded in zip(self._param_groups(), own["groups"], strict=True):
            group.update(recorded)
        generators = own["random"]
        if config.rng.data_parallel_random_init or config.checkpoint.save_rng_state_per_dp_rank:
            generators = replace(generators, data=generators.data * generators.global_shape[-1])  # indexed by rank
        state = self._sharded(
            self._context.optimizer, RecordedState(own["scheduler"]), generators, own["counters"].step
        )
        state["model"] = self._weights.cut(state["model"])
        state[COUNTERS] = own["counters"].state_dict()
        if self._rank == 0:
            version = state["checkpoint_version"]
            state[ORIGIN] = self._origin.stamped(layout=layout_of(config), checkpoint_version=version)
            torch.save(state[COUNTERS], counters := io.BytesIO())
            files = {TRAIN_STATE: counters.getvalue(), ORIGIN_FILE: state[ORIGIN].encode()}
            state[EXTRA_FILES] = OneValue(self._files | pack_files(files))
        return state

    def _param_groups(self) -> list[dict[str, Any]]:
        return [group for each in self._optimizers for group in each.param_groups]

    def _sharded(self, optimizer: object, scheduler: object, generators: object, step: int) -> dict[str, Any]:
        bridge = self._bridge
        config = self._config
        content = bridge._build_sharded_state_dict_metadata(use_distributed_optimizer=True, cfg=config.checkpoint)
        arguments = {"metadata": content | {"dp_cp_group": bridge._checkpoint_dp_cp_group(self._groups)}}
        state = bridge.generate_state_dict(
            *(config.checkpoint, self._model, optimizer, scheduler, generators),
            iteration=step,
            optim_sd_kwargs=arguments,
            model_sd_kwargs=arguments,
            pg_collection=self._groups,
        )
        if config.peft is not None:
            state = bridge.apply_peft_adapter_filter_to_state_dict(state, config.peft)
        return state | {"content_metadata": content}

    def _constant_files(self) -> dict[str, bytes]:
        """Return run_config.yaml and the tokenizer's files. The configuration in them does not depend on perdure."""
        config = copy(self._config)
        config.checkpoint = replace(config.checkpoint, custom_manager_class=None)
        with tempfile.TemporaryDirectory() as scratch:
            config.__class__.to_yaml(config, f"{scratch}/{RUN_CONFIG}")
            tokenizer = getattr(config.dataset, "tokenizer", None)
            if config.checkpoint.save_tokenizer_assets and tokenizer is not None:
                self._bridge.save_tokenizer_assets(tokenizer, config.tokenizer, scratch)
            paths = filter(Path.is_file, Path(scratch).rglob("*"))
            return {str(each.relative_to(scratch)): each.read_bytes() for each in paths}


def _has_extra_state(module: torch.nn.Module) -> bool:
    """Such state may change in a forward pass. That of Megatron's and Transformer Engine's layers is only for FP8."""
    return not type(module).get_extra_state.__module__.startswith(("torch.", "megatron.core.", "transformer_engine."))


class _WatchedTensors(torch.nn.Module):
    """Presents to `Round.update` what a rescue depends on, without the cost of a state dict in every step.

    Its parameters are the tensors that must change only in an update. Its buffers are those of the model, such as the
    experts' bias, which a rescue sets back to their values at the step boundary.
    """

    def __init__(self, model: list[Any], optimizers: list[Any], weights: OwnWeights) -> None:
        super().__init__()
        self._sources = optimizers, weights
        for number, owner in enumerate(each for chunk in model for each in chunk.modules() if each._buffers):
            view = torch.nn.Module()
            vars(view).update(_buffers=owner._buffers, _non_persistent_buffers_set=owner._non_persistent_buffers_set)
            self.add_module(f"{type(owner).__name__}{number}", view)

    def parameters(self, recurse: bool = True) -> Any:
        optimizers, weights = self._sources
        main = [tensor for each in optimizers for tensor in each.get_parameters()]
        return iter([*weights.tensors(), *(each.data for each in main)])


class WrittenState:
    """`round.resume` in the format of perdure's writer, with the interface of Bridge's local checkpoints."""

    def __init__(self, round: Round, origin: Origin, model: list[Any]) -> None:
        self._round = round
        self._model = model
        self.common_state_dict = {"checkpoint_version": origin.checkpoint_version}
        self.sharded_state_dict: dict[str, Any] = {}

    def to_state_dict(self, state: dict[str, Any], **unused: object) -> dict[str, Any]:
        """Fill Bridge's sharded state dict, and return it with its data."""
        round = self._round
        weights = OwnWeights(self._model)
        assert round.resume is not None
        if weights.ranges(state["model"]) is not None:
            state["model"] = weights.cut(state["model"])
        state[COUNTERS] = import_module(CHECKPOINTING).TrainState().state_dict()
        fresh = None if round.resume.world_size == round.world_size else state.pop("rng_state").data
        read_resumed(cast(Any, round.checkpointer), state)
        if fresh is not None and round.rank == 0:
            round.log("the random generators start from their seeds, because the world size has changed", "warning")
        state["rng_state"] = fresh or state["rng_state"][:1] * round.world_size
        for chunk in self._model:
            chunk.start_param_sync(force_sync=True)
        return state
