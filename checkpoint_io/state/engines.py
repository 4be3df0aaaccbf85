"""Saves a DeepSpeed engine as each rank's own part of it. See docs/state.md#deepspeed.

An engine's `state_dict` has only the module, which under ZeRO-3 has empty parameters. Its ZeRO optimizer cannot load
its own state dict, and the optimizer inside that lacks the master weights. So:

- An engine is replaced by an `EngineState`, which holds all of these.
- Those parts are not saved again if the state has them too. Without their engine they are refused.
- A feature whose state is not known to be complete here is refused.
"""

import json
import sys
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from xxhash import xxh3_64_hexdigest

from ..deepspeed_engines import ENGINE_MODULE, ROUND_ENGINES, is_engine, is_wrapping_optimizer, members_of
from .in_place import CannotUpdate
from .kinds import OptionalState, UnsavableState, objects_in

LAYOUT = "deepspeed_engine_v1"
WHOLE_SHAPES = "whole_shapes"
"""The entry with the shapes of the parameters that ZeRO-3 has partitioned, as JSON. Only an export reads it."""
OPTIONAL_INTERNALS = ("_config", "_is_gradient_accumulation_boundary", "_unmanaged_backward_count")

_COUNTERS = ("global_steps", "global_samples", "skipped_steps", "micro_steps")
_PARTITIONED = ("DeepSpeedZeroOptimizer", "DeepSpeedZeroOptimizer_Stage3", "BF16_Optimizer")
_UNPARTITIONED = ("FP16_Optimizer", "FP16_UnfusedOptimizer")
_MASTERS = ("single_partition_of_fp32_groups", "fp32_partitioned_groups_flat", "fp32_groups_flat_partition")
_GROUPS = ("round_robin_bit16_groups", "bf16_groups", "fp16_groups")
"""Where an optimizer lists the model's parameters in the order of its flat partitions."""
_NOT_SAVED = (
    *("clip_grad", "ds_version", "dynamic_loss_scale", "loss_scaler", "param_slice_mappings"),
    *("universal_checkpoint_info", "zero_stage"),
)
"""The entries of an optimizer's state dict that follow from the configuration, or that are saved as safe data."""
_SCALER_PROGRESS = ("cur_scale", "cur_iter", "last_overflow_iter", "cur_hysteresis")
_USE_OWN = "leave the engine out of the state, and use its save_checkpoint and load_checkpoint"


def stand_in(value: Any, name: str, others: Callable[[], Mapping[str, Any]]) -> Any:
    """Return what is saved and restored in place of the stateful object `value`, which is usually `value` itself.

    others: returns all stateful objects and layers of the state. Raises UnsavableState.
    """
    if ENGINE_MODULE not in sys.modules:
        return value
    if is_engine(value):
        return EngineState(value, name)
    if not isinstance(value, nn.Module | Optimizer) and not is_wrapping_optimizer(value):
        return value
    saved = [each for each in others().values() if is_engine(each) and not _is_layer(each, others())]
    if any(_is_part(value, engine) for engine in saved):
        return _SavedWithEngine()
    if _needs_engine(value) or any(_is_part(value, engine) for engine in ROUND_ENGINES):
        raise UnsavableState(
            f"{name!r} ({type(value).__name__}) holds only a part of the state of DeepSpeed, so a restore would be "
            "wrong: pass the engine that deepspeed.initialize returns as an entry of its own"
        )
    return value


def _is_layer(engine: Any, objects: Mapping[str, Any]) -> bool:
    return any(isinstance(each, nn.Module) and engine in each.children() for each in objects.values())


def _is_part(value: Any, engine: Any) -> bool:
    """Whether `value` belongs to `engine`, and is incomplete without it."""
    if isinstance(value, nn.Module):
        return _needs_engine(value) and any(value is each for each in engine.modules())
    if not is_wrapping_optimizer(engine.__dict__.get("optimizer")):
        return False
    inside = getattr(value, "optimizer", value)  # accelerate adds a further wrapper
    return any(each is value or each is inside for each in members_of(engine).values())


def _needs_engine(value: Any) -> bool:
    if isinstance(value, nn.Module):
        return any(map(is_engine, value.modules())) or any(hasattr(each, "ds_tensor") for each in value.parameters())
    return is_wrapping_optimizer(value) or is_wrapping_optimizer(getattr(value, "optimizer", None))


class _SavedWithEngine(OptionalState):
    def state_dict(self) -> dict[str, Any]:
        return {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        pass


class EngineState:
    """This rank's part of an engine, as a stateful object. Only `load_state_dict` communicates."""

    def __init__(self, engine: Any, name: str) -> None:
        self._engine = engine
        self._name = name
        if feature := _unsupported(engine):
            raise UnsavableState(f"{name!r} is a DeepSpeed engine with {feature}, which cannot be restored: {_USE_OWN}")

    def state_dict(self) -> dict[str, Any]:
        engine = self._engine
        members = members_of(self._engine)
        module = engine.module.state_dict(keep_vars=True)
        state = {
            LAYOUT: self._layout(),
            WHOLE_SHAPES: json.dumps(
                {key: each.ds_shape for key, each in module.items() if hasattr(each, "ds_tensor")}
            ),
            "module": {key: _stored(each) for key, each in module.items()},
            "counters": {name: getattr(engine, name) for name in _COUNTERS},
            "is_accumulating": _is_accumulating(engine),
            **{role: each.state_dict() for role, each in self._small_parts().items()},
        }
        if "optimizer" in members:
            state["optimizer"] = {k: v for k, v in engine.optimizer.state_dict().items() if k not in _NOT_SAVED}
        if (scaler := getattr(engine.optimizer, "loss_scaler", None)) is not None:
            state["loss_scaler"] = {name: getattr(scaler, name) for name in _SCALER_PROGRESS if hasattr(scaler, name)}
        return state

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        engine = self._engine
        optimizer = self._engine.optimizer
        if (saved := state.get(LAYOUT, "another object")) != self._layout():
            raise CannotUpdate(
                f"{self._name!r} is saved as each rank's part of a DeepSpeed engine. The checkpoint has {saved}, and "
                f"this job has {self._layout()}; resume with the world size, model and configuration that saved it"
            )
        # ZeRO-3 keeps gathered copies of small parameters, which must be gathered again.
        for release in ("checkpoint_event_prologue", "partition_all_parameters"):
            getattr(optimizer, release, lambda: None)()
        if "optimizer" in state:
            self._load_optimizer(state["optimizer"])
        self._load_module(state["module"])
        getattr(optimizer, "checkpoint_event_epilogue", lambda: None)()
        for role, each in self._small_parts().items():
            each.load_state_dict(state[role])
        for owner, values in ((engine, "counters"), (getattr(optimizer, "loss_scaler", None), "loss_scaler")):
            for name, value in state.get(values, {}).items():
                setattr(owner, name, value)
        if state["is_accumulating"]:  # only the last step of a training is saved in that condition
            engine.step = _refuse_step

    def _load_optimizer(self, saved: Mapping[str, Any]) -> None:
        optimizer = self._engine.optimizer
        state = {**optimizer.state_dict(), **saved}
        if type(optimizer).__name__ in _PARTITIONED:  # it takes a list for all ranks, and reads only its own entry
            optimizer.load_state_dict([state] * self._engine.seq_dp_world_size, load_from_fp32_weights=True)
        else:
            optimizer.load_state_dict(state)

    def _load_module(self, saved: Mapping[str, Any]) -> None:
        module = self._engine.module
        partitions = {k: v.ds_tensor for k, v in module.state_dict(keep_vars=True).items() if hasattr(v, "ds_tensor")}
        with torch.no_grad():
            for key, each in partitions.items():
                each.copy_(saved[key])
        module.load_state_dict({k: v for k, v in saved.items() if k not in partitions}, strict=not partitions)

    def _small_parts(self) -> dict[str, Any]:
        engine = self._engine
        parts = {
            "scheduler": engine.lr_scheduler,
            "autocast_scaler": engine.__dict__.get("torch_autocast_z0_gradscaler")
            or getattr(engine.optimizer, "torch_autocast_gradscaler", None),
        }
        return {role: each for role, each in parts.items() if each is not None}

    def _layout(self) -> str:
        """Describe what decides the meaning of the flat partitions, whose sizes alone would not show a change."""
        engine = self._engine
        optimizer = self._engine.optimizer
        names = {id(each): name for name, each in engine.module.named_parameters()}
        groups: Any = next(
            (optimizer.__dict__[each] for each in _GROUPS if each in getattr(optimizer, "__dict__", ())), ()
        )
        order = [[(names.get(id(p)), list(getattr(p, "ds_shape", p.shape))) for p in group] for group in groups]
        parts = sorted(members_of(engine).keys() & {"optimizer"} | self._small_parts().keys())
        digest = xxh3_64_hexdigest(repr((order, parts)).encode())[:8]
        place = f"rank {engine.global_rank} of {engine.world_size}"
        return f"ZeRO stage {int(engine.zero_optimization_stage())} on {place} with layout {digest}"


def _stored(entry: Any) -> Any:
    return getattr(entry, "ds_tensor", entry).detach() if isinstance(entry, Tensor) else entry


def partitions_of(engine: Any) -> Iterator[Tensor]:
    """Yield the tensors of an engine that its module's parameters do not show, so that a restore reads into them."""
    yield from map(_stored, engine.module.parameters())
    for name in _MASTERS:
        yield from getattr(engine.optimizer, name, ())


def _unsupported(engine: Any) -> str | None:
    """Name a feature of `engine` whose state `EngineState` would miss, if there is one."""
    kinds = [each.__name__ for each in type(engine).__mro__ if each.__module__.startswith("deepspeed.")]
    optimizer = type(engine.optimizer).__name__
    zero = engine._config.zero_config
    devices = [getattr(each, "device", None) for each in (zero.offload_optimizer, zero.offload_param)]
    features = {
        f"the class {kinds[0]}": kinds[0] != "DeepSpeedEngine",
        f"the optimizer {optimizer}": is_wrapping_optimizer(engine.optimizer)
        and optimizer not in (*_PARTITIONED, *_UNPARTITIONED),
        "offloading to NVMe": "nvme" in devices,
        "data_efficiency": engine.data_efficiency_enabled(),
        "progressive_layer_drop": engine.__dict__.get("progressive_layer_drop") is not None,
        **{
            name: getattr(zero, name, None)
            for name in ("elastic_checkpoint", "zero_quantized_nontrainable_weights", "zeropp_loco_param")
        },
    }
    return next((name for name, is_used in features.items() if is_used), None)


def _is_accumulating(engine: Any) -> bool:
    if not getattr(engine, "managed_gradient_accumulation", lambda: True)():
        return bool(engine._unmanaged_backward_count)
    if engine._is_gradient_accumulation_boundary is not None:  # set by the trainer, as accelerate does
        return not engine._is_gradient_accumulation_boundary
    return bool(engine.micro_steps % engine.gradient_accumulation_steps())


def refuse_accumulating(state: Mapping[str, Any]) -> None:
    """Raise UnsavableState if an engine in `state` has gradients that it has not applied yet."""
    for name, each in objects_in(state) if ENGINE_MODULE in sys.modules else ():
        if is_engine(each) and _is_accumulating(each):
            raise UnsavableState(
                f"{name!r} is a DeepSpeed engine that is accumulating gradients, which no checkpoint holds: count a "
                "step only when engine.step() has updated the model, and save only then, or use perdure.steps"
            )


def _refuse_step(*args: object, **kwargs: object) -> None:
    raise UnsavableState(
        "the restored training has ended while DeepSpeed was accumulating gradients, which its checkpoint lacks: to "
        "train on, set ckpt_step to an earlier checkpoint"
    )
