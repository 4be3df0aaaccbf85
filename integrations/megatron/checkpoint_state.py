"""Builds and restores the state that perdure's writer saves for Bridge or Megatron-LM.

It is the framework's own sharded state dict with the framework's small files, so every durable checkpoint loads without
perdure. Building it needs no collective, so a rescue saves the same as a periodic checkpoint of its step.
"""

import io
import tempfile
from abc import ABC, abstractmethod
from collections.abc import Mapping
from copy import copy
from dataclasses import replace
from importlib import import_module
from pathlib import Path
from typing import Any

import torch

from ...checkpoint_io.api.early_check import check_savable
from ...checkpoint_io.format.extra_files import EXTRA_FILES, TRAIN_STATE, pack_files
from ...checkpoint_io.state.flatten import OneValue
from ...checkpoint_io.state.sharded import ShardedState
from ...worker_runtime import Round
from ...worker_runtime.training.boundary.updates import RecordedState, StateParts
from ...worker_runtime.training.checkpointer import checkpointer_of
from .checkpoint_origin import ORIGIN, ORIGIN_FILE, Origin
from .checkpoint_ranks import first_of_any_rank, gathered
from .checkpoint_weights import OwnWeights

OPTIONAL_INTERNALS = ("_modelopt_state",)
COUNTERS = "train_state_metadata"
"""The entry in which Megatron looks for the `TrainState` of a local checkpoint."""
GROUP = "dp_cp_group"
"""The entry of a sharded state dict's metadata that is not saved."""


def layout_of(config: Any) -> str:
    """Describe what must stay the same for perdure to restore a checkpoint. Megatron's reader handles other changes."""
    kinds = ("tensor_model", "pipeline_model", "virtual_pipeline_model", "expert_model", "expert_tensor")
    sizes = "x".join(str(getattr(config.model, f"{kind}_parallel_size", None) or 1) for kind in kinds)
    is_bucketed = config.optimizer.use_distributed_optimizer and not config.checkpoint.dist_ckpt_optim_fully_reshardable
    return f"{sizes} {config.checkpoint.ckpt_format} {'dp_reshardable' if is_bucketed else 'other'}"


class MegatronState(ABC):
    """The state of one round's training, as an `UpdateSource`. Each framework has a subclass.

    Args:
        context: The framework's context of `on_train_start`.
        config: See `Framework.config`.
        counters: The framework's live `TrainState`.
    """

    def __init__(self, context: Any, config: Any, counters: Any, origin: Origin, rank: int) -> None:
        self._context = context
        self._config = config
        self._counters = counters
        self._origin = origin
        self._rank = rank
        self._model = import_module("megatron.core.utils").unwrap_model(context.model)
        self._groups = _groups_of(self._model[0])
        self._optimizers: list[Any] = getattr(context.optimizer, "chained_optimizers", [context.optimizer])
        self._weights = OwnWeights(context.model)
        self._watched = _WatchedTensors(self._model, self._optimizers, self._weights)
        self._files: dict[str, str] = {}
        if rank == 0:
            self._files = pack_files(self._constant_files())
        entries = self._sharded(None, None, None, counters).get("model", {})
        self._ranges = self._weights.ranges(entries)
        if self._ranges is not None:
            check_savable(ShardedState({"model": self._weights.cut(entries)}).flatten(rank))

    # ---- the framework's part -------------------------------------------------------------------------------------

    @abstractmethod
    def _sharded(self, optimizer: object, scheduler: object, generators: object, counters: Any) -> dict[str, Any]:
        """Return the sharded state dict that the framework would write, with the entry `content_metadata`."""

    @abstractmethod
    def _generators(self) -> Any:
        """Return the `ShardedObject` with this rank's random state, without a collective."""

    @abstractmethod
    def _indexes_generators(self) -> bool:
        """Whether the framework's load looks up the random state by the data-parallel rank."""

    @abstractmethod
    def _write_constant_files(self, directory: str) -> None:
        """Write run_config.yaml and the tokenizer's files."""

    @abstractmethod
    def _uncovered_features(self) -> Mapping[str, bool]:
        """Return the descriptions of features that perdure's writer does not cover, each with whether it is used."""

    @abstractmethod
    def _unknown_state(self) -> str:
        """Describe what this version of the framework saves beyond perdure's writer. This is a collective call."""

    # ---- the common part ------------------------------------------------------------------------------------------

    def objection(self) -> str:
        """Return why this model cannot be saved exactly, or an empty string. This is a collective call."""
        ranges = self._ranges
        stages = [stage or {} for stage in gathered(ranges, self._groups.mp)]
        kinds = {"stub" if each.is_stub_optimizer else type(each).__name__ for each in self._optimizers}
        uncovered = {
            f"the optimizers {', '.join(sorted(kinds))}": kinds != {"DistributedOptimizer"},
            **self._uncovered_features(),
            "ModelOpt": any(hasattr(module, "_modelopt_state") for module in self._model[0].modules()),
            "modules that save extra state": any(map(_has_extra_state, self._model[0].modules())),
            "weights that are converted for a checkpoint": ranges is None,
            "shared weights that ranks split differently": any(
                other.get(piece, own) != own for other in stages for piece, own in (ranges or {}).items()
            ),
        }
        found = first_of_any_rank(next((what for what, is_used in uncovered.items() if is_used), ""))
        if found:
            return f"perdure's writer is not tested with {found}"
        return self._unknown_state()

    def has_optimizer_state(self) -> bool:
        """Whether an update has run. Megatron may skip the first ones."""
        return any(each.optimizer.state for each in self._optimizers)

    def parts(self) -> StateParts:
        own = {
            "counters": copy(self._counters),
            "scheduler": self._context.scheduler.state_dict(),
            "groups": [{key: group[key] for key in group if key != "params"} for group in self._param_groups()],
            "random": self._generators(),
        }
        return StateParts({"tensors": self._watched}, own, {})

    def assemble(self, parts: StateParts, random: object = None) -> dict[str, Any]:
        own = parts.own
        for group, recorded in zip(self._param_groups(), own["groups"], strict=True):
            group.update(recorded)
        generators = own["random"]
        if self._indexes_generators():
            generators = replace(generators, data=generators.data * generators.global_shape[-1])
        state = self._sharded(self._context.optimizer, RecordedState(own["scheduler"]), generators, own["counters"])
        state["model"] = self._weights.cut(state["model"])
        state[COUNTERS] = own["counters"].state_dict()
        if self._rank == 0:
            version = state["checkpoint_version"]
            state[ORIGIN] = self._origin.stamped(layout=layout_of(self._config), checkpoint_version=version)
            torch.save(state[COUNTERS], counters := io.BytesIO())
            files = {TRAIN_STATE: counters.getvalue(), ORIGIN_FILE: state[ORIGIN].encode()}
            state[EXTRA_FILES] = OneValue(self._files | pack_files(files))
        return state

    def _param_groups(self) -> list[dict[str, Any]]:
        return [group for each in self._optimizers for group in each.param_groups]

    def _constant_files(self) -> dict[str, bytes]:
        with tempfile.TemporaryDirectory() as scratch:
            self._write_constant_files(scratch)
            paths = filter(Path.is_file, Path(scratch).rglob("*"))
            return {str(path.relative_to(scratch)): path.read_bytes() for path in paths}


def _groups_of(model: Any) -> Any:
    """Return the model's `ProcessGroupCollection`."""
    groups = getattr(model, "pg_collection", None)
    if groups is None:
        return import_module("megatron.core.process_groups_config").ProcessGroupCollection.use_mpu_process_groups()
    return groups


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
    """`round.resume` in the format of perdure's writer, with the interface of Megatron's local checkpoints.

    Args:
        common: The entries that the framework reads before it builds its sharded state dict.
        counters: The state dict of a new `TrainState`.
    """

    def __init__(self, round: Round, model: list[Any], common: dict[str, Any], counters: dict[str, Any]) -> None:
        self._round = round
        self._model = model
        self._counters = counters
        self.common_state_dict = common
        self.sharded_state_dict: dict[str, Any] = {}

    def to_state_dict(self, state: dict[str, Any] | None, **unused: object) -> dict[str, Any]:
        """Fill Megatron's sharded state dict, and return it with its data. Without one, return the common entries."""
        if state is None:
            return dict(self.common_state_dict)
        round = self._round
        assert round.resume is not None
        weights = OwnWeights(self._model)
        if weights.ranges(state["model"]) is not None:
            state["model"] = weights.cut(state["model"])
        for name in self.common_state_dict:
            state.pop(name, None)
        state[COUNTERS] = self._counters
        fresh = None
        if round.resume.world_size != round.world_size:
            fresh = state.pop("rng_state", None)
            if round.rank == 0:
                round.log("the random generators start from their seeds, because the world size has changed", "warning")
        checkpointer_of(round).restorer.read(state)
        if fresh is not None:
            state["rng_state"] = fresh.data
        elif "rng_state" in state:
            state["rng_state"] = state["rng_state"][:1] * round.world_size
        weights.gather()
        return state | self.common_state_dict
