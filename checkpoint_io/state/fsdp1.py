"""Saves and loads a model in `FullyShardedDataParallel` (FSDP1) as DTensors, whatever its own state dict type is.

FSDP1's default state dict holds the whole model on every GPU, for which a model that needs sharding has no room. Its
other types hold ShardedTensors, or nothing on most ranks. The DTensors have the names and shapes of the full state
dict, so a checkpoint of either loads into the other, and into a model without FSDP.
"""

import sys
from collections.abc import Mapping
from typing import Any

from torch import nn
from torch.distributed.device_mesh import DeviceMesh

from ...protocol.patching.patches import Patches
from .dtensors import is_dtensor

_PACKAGE = "torch.distributed.fsdp"
OPTIONAL_INTERNALS = ("_device_mesh", "_fsdp_extension", "_state_dict_config", "_state_dict_type")


def sharded_units(model: object) -> list[Any]:
    """Return the FSDP1 modules in `model` that shard their parameters."""
    kind = getattr(sys.modules.get(_PACKAGE), "FullyShardedDataParallel", None)
    if kind is None or not isinstance(model, nn.Module):
        return []
    units: list[Any] = [layer for layer in model.modules() if isinstance(layer, kind)]
    return [unit for unit in units if unit.sharding_strategy.name != "NO_SHARD"]


def with_sharded_state_dict(stateful: Any) -> Any:
    """Return the object to save and load for `stateful`, which is itself unless FSDP1 shards it."""
    units = sharded_units(stateful)
    if units and all(map(_is_supported, units)):
        return _ShardedModel(stateful, units)
    return stateful


def _is_supported(unit: Any) -> bool:
    """With tensor parallelism, an extension converts the parameters, and the model's own state dict is used."""
    return all(name in vars(unit) for name in OPTIONAL_INTERNALS) and unit._fsdp_extension is None


class _ShardedModel:
    """Both methods are collectives, and gather one unit at a time."""

    def __init__(self, model: Any, units: list[Any]) -> None:
        self._model = model
        self._units = units

    def state_dict(self) -> dict[str, Any]:
        fsdp = sys.modules[_PACKAGE]
        with Patches() as patches:
            for unit in self._units:
                patches.replace(unit, "_state_dict_type", fsdp.StateDictType.SHARDED_STATE_DICT)
                patches.replace(unit, "_state_dict_config", fsdp.ShardedStateDictConfig())
                if unit._device_mesh is None:  # FSDP1 would create ShardedTensors
                    mesh = DeviceMesh.from_group(unit.process_group, unit.compute_device.type)
                    patches.replace(unit, "_device_mesh", mesh)
            return self._model.state_dict()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Load whole tensors, because FSDP1's sharded load supports neither tied weights nor a slice of a mesh."""
        fsdp = sys.modules[_PACKAGE]
        with Patches() as patches:
            for unit in self._units:
                patches.replace(unit, "_state_dict_type", fsdp.StateDictType.FULL_STATE_DICT)
                patches.replace(unit, "_state_dict_config", fsdp.FullStateDictConfig())
            for layer in self._model.modules():
                patches.enter_context(layer.register_load_state_dict_pre_hook(_gather_weights))
            self._model.load_state_dict(state)


def _gather_weights(layer: Any, state: dict[str, Any], prefix: str, *_: object) -> None:
    """torch gives each layer a dict of its own, so the gathered tensors are freed once the layer is loaded."""
    for name, parameter in layer._parameters.items():
        saved: Any = state.get(prefix + name)
        if is_dtensor(saved) and not is_dtensor(parameter):
            state[prefix + name] = saved.full_tensor()
