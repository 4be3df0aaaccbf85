"""Builds and restores the state that perdure's writer saves for Bridge or Megatron-LM.

It is the framework's own sharded state dict with the framework's small files, so every durable checkpoint loads without
perdure. Building it needs no collective, so a rescue saves the same as a periodic checkpoint of its step.
"""

import io
import tempfile
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from contextlib import suppress
from copy import copy
from dataclasses import replace
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any, cast

import torch

from .....checkpoint_io.api.early_check import check_savable
from .....checkpoint_io.format.extra_files import EXTRA_FILES, TRAIN_STATE, pack_files
from .....checkpoint_io.state.flatten import OneValue
from .....checkpoint_io.state.kinds import UnsavableState
from .....checkpoint_io.state.sharded import ShardedState
from .....protocol.patching.patches import Patches
from .....worker_runtime import Round
from .....worker_runtime.training.boundary.updates import RecordedState, SourceState, StateParts
from .....worker_runtime.training.checkpointer import checkpointer_of
from ...autograd_graphs import RoundGraphs
from ...protocols import Config, TrainContext
from ..collectives import first_of_any_rank, gathered
from ..kept_plan import KeptPlan, has_extra_state
from ..origin import ORIGIN, ORIGIN_FILE, Origin
from ..state_layout import COUNTERS, layout_of, unchained
from .own_weights import OwnWeights

OPTIONAL_INTERNALS = ("_modelopt_state", "_all_gather_param_group_metadata")
LAYER_WISE = "megatron.core.optimizer.layer_wise_optimizer"
INTEGRITY = {"integrity.json": b'{"algorithm": "sha256", "files": {}}'}
"""With `verify_integrity`, Megatron's load needs this file. It lists nothing, because perdure has its own checksums,
and a commit that hashed all shards again would take one process hours for a large model."""
GROUP = "dp_cp_group"
"""The entry of a sharded state dict's metadata that is not saved."""


class MegatronState(ABC):
    """The state of one round's training, as an `UpdateSource`. Each framework has a subclass.

    Args:
        context: The framework's context of `on_train_start`.
        config: See `Framework.config`.
        counters: The framework's live `TrainState`.
    """

    def __init__(self, context: TrainContext, config: Config, counters: Any, origin: Origin, rank: int) -> None:
        self._context = context
        self._config = config
        self._counters = counters
        self._origin = origin
        self._rank = rank
        self._model = import_module("megatron.core.utils").unwrap_model(context.model)
        self._groups = _groups_of(self._model[0])
        self._optimizers = unchained(context.optimizer)
        self._weights = OwnWeights(context.model)
        # The last tensor keeps any rank from counting as a replica, because `assemble` serves only its own rank.
        self._watched = _WatchedTensors(self._model, self._optimizers, [*self._weights.live, torch.tensor(rank)])
        self._plan = KeptPlan(self._model, self._optimizers)
        self._files: dict[str, str] = {}
        if rank == 0:
            self._files = pack_files(self._constant_files())
        if config.checkpoint.verify_integrity:
            self._files |= pack_files(INTEGRITY)
        state = self._sharded(None, None, None, counters)
        self._ranges = self._weights.ranges(state)
        if self._ranges is not None:
            self._weights.cut(state)
            sharded = ShardedState(state)
            if any(type(piece.data.detach()) is not torch.Tensor for piece, *_ in sharded.pieces.values()):
                raise UnsavableState("it has quantized weights without main weights in the distributed optimizer")
            check_savable(sharded.flatten(rank))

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
    def _interleaves_weights(self) -> bool:
        """Whether the framework's save reorders the weights of gated linear units."""

    @abstractmethod
    def _unknown_state(self) -> str | None:
        """Describe what this version of the framework saves beyond perdure's writer. This is a collective call."""

    # ---- the common part ------------------------------------------------------------------------------------------

    def find_obstacle(self) -> str | None:
        """Return why this model cannot be saved exactly, or None. This is a collective call."""
        ranges = {each for stage in gathered(self._ranges, self._groups.mp) for each in stage or ()}
        ddp = self._config.ddp
        uncovered = {
            "an optimizer from outside Megatron": not all(map(_is_megatrons, self._optimizers)),
            "interleaved GLU weights": self._interleaves_weights(),
            "ModelOpt": any(hasattr(module, "_modelopt_state") for module in self._model[0].modules()),
            "reuse_grad_buf_for_mxfp8_param_ag without fp8_param_gather": (
                ddp.reuse_grad_buf_for_mxfp8_param_ag and not ddp.fp8_param_gather
            ),
            "weights that are converted for a checkpoint": self._ranges is None,
            "shared weights that ranks split differently": len(dict(ranges)) < len(ranges),
        }
        found = first_of_any_rank(next((what for what, is_used in uncovered.items() if is_used), None))
        if found:
            return f"perdure's writer does not support {found}"
        return self._unknown_state()

    def check_extra_state(self) -> None:
        """Raise UnsavableState if a module has extra state. FP8's delayed scaling creates it in the first step."""
        for chunk in self._model:
            for name, module in chunk.named_modules():
                if has_extra_state(module):
                    raise UnsavableState(f"{name} has extra state, which a forward pass may change")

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

    def for_save(self) -> dict[str, Any]:
        """Return the state at a step boundary. It is that of `assemble`, but is built faster, and can only be saved."""
        parts = self.parts()
        return self._plan.state(partial(self.assemble, parts))

    def assemble(self, parts: StateParts, random: object = None) -> dict[str, Any]:
        own = parts.own
        for group, recorded in zip(self._param_groups(), own["groups"], strict=True):
            group.update(recorded)
        generators = own["random"]
        if self._indexes_generators():
            generators = replace(generators, data=generators.data * generators.global_shape[-1])
        scheduler = RecordedState(own["scheduler"])
        with Patches() as patches:
            if self._config.optimizer.optimizer != "adam":
                # Muon would gather the hyperparameters, which the scheduler keeps equal on all ranks.
                patches.replace(import_module(LAYER_WISE), "_all_gather_param_group_metadata", _only_own)
            state = self._sharded(self._context.optimizer, scheduler, generators, own["counters"])
        self._weights.cut(state)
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


class RescuedState(SourceState):
    """The state of one step, which only a rescue assembles. The failed step may have left the GPU full.

    So the rescue first frees that step's activations, which a layer's attribute may keep alive. Transformer Engine's
    `FusedAdam` expands compressed moments to fp32 for a state dict. Here each goes to the host before the next one.
    """

    def __init__(self, source: MegatronState, optimizer: Any) -> None:
        super().__init__(source)
        self._optimizer = optimizer
        self._has_freed = False
        self._expanded: dict[tuple[int, str], torch.Tensor] = {}
        """By the parameter's ID and the moment's name. A rescue asks for each moment several times."""

    def assemble(self, entries: Mapping[str, Any]) -> Mapping[str, Any]:
        if not self._has_freed and RoundGraphs.latest is not None:
            self._has_freed = True
            with suppress(RuntimeError):  # the state may fit anyway
                RoundGraphs.latest.release()
        with Patches() as patches:
            for wrapper in unchained(self._optimizer):
                if hasattr(wrapper.optimizer, "get_unscaled_state"):
                    patches.wrap(wrapper.optimizer, "get_unscaled_state", partial(self._expand, wrapper.optimizer))
            return super().assemble(entries)

    def _expand(self, adam: Any, original: Callable[..., Any], param: Any, name: str, *args: Any, **kwargs: Any) -> Any:
        key = id(param), name
        if key not in self._expanded:
            tensor = original(param, name, *args, **kwargs)
            if tensor is adam.state[param][name]:
                return tensor
            self._expanded[key] = tensor.cpu()
        return self._expanded[key]


def _groups_of(model: Any) -> Any:
    """Return the model's `ProcessGroupCollection`."""
    groups = getattr(model, "pg_collection", None)
    if groups is None:
        return import_module("megatron.core.process_groups_config").ProcessGroupCollection.use_mpu_process_groups()
    return groups


def _is_megatrons(optimizer: object) -> bool:
    return type(optimizer).__module__.startswith("megatron.core.optimizer.")


def _only_own(group: object, *unused: object) -> list[object]:
    return [group]


def _add_missing(state: Any, saved: Any) -> None:
    """Add the entries that an optimizer creates only in its first update, such as its step count."""
    if isinstance(saved, dict) and isinstance(state, dict):
        for key, each in cast("Any", saved).items():
            _add_missing(cast("Any", state).setdefault(key, each), each)
    elif isinstance(saved, list) and isinstance(state, list):
        for own, each in zip(cast("Any", state), cast("Any", saved), strict=False):
            _add_missing(own, each)


class _WatchedTensors(torch.nn.Module):
    """Presents to `Round.update` what a rescue depends on, without the cost of a state dict in every step.

    Its parameters are the tensors that must change only in an update. Its buffers are those of the model, such as the
    experts' bias, which a rescue sets back to their values at the step boundary.
    """

    def __init__(self, model: list[Any], optimizers: list[Any], weights: list[torch.Tensor]) -> None:
        super().__init__()
        self._sources = optimizers, weights
        for number, owner in enumerate(each for chunk in model for each in chunk.modules() if each._buffers):
            view = torch.nn.Module()
            vars(view).update(_buffers=owner._buffers, _non_persistent_buffers_set=owner._non_persistent_buffers_set)
            self.add_module(f"{type(owner).__name__}{number}", view)

    def parameters(self, recurse: bool = True) -> Any:
        optimizers, weights = self._sources
        main = [tensor for each in optimizers for tensor in each.get_parameters()]
        return iter([*weights, *(each.data for each in main)])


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
        if weights.ranges(state) is not None:
            weights.cut(state)
        for name in self.common_state_dict:
            state.pop(name, None)
        state[COUNTERS] = self._counters
        fresh = None
        if round.resume.world_size != round.world_size:
            fresh = state.pop("rng_state", None)
            if round.rank == 0:
                round.log("the random generators start from their seeds, because the world size has changed", "warning")
        restorer = checkpointer_of(round).restorer
        if "optimizer" in state:
            unsharded = RecordedState({})
            restorer.read({"optimizer": unsharded}, partial=True)
            _add_missing(state["optimizer"], unsharded.state_dict())
        restorer.read(state)
        if fresh is not None:
            state["rng_state"] = fresh.data
        elif "rng_state" in state:
            state["rng_state"] = state["rng_state"][:1] * round.world_size
        weights.gather()
        return state | self.common_state_dict
