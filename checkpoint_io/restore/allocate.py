"""Creates the tensors, mappings and keys that a checkpoint has and a freshly built state does not have yet."""

import builtins
import copy
from collections import defaultdict
from collections.abc import Iterable, Mapping
from functools import cached_property
from itertools import chain
from typing import TYPE_CHECKING, Any, cast

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.device_mesh import DeviceMesh
from torch.nn.parameter import is_lazy

from ..deepspeed_engines import is_engine
from ..format.structure import MappingNode, Sharding, TensorNode
from ..state.describe import kind_of, mesh_digest, sharding_of
from ..state.dtensors import is_dtensor, local_of
from ..state.engines import partitions_of
from ..state.kinds import entries_of, find_definition, objects_in
from ..state.subclasses import address_of, distributed_like, is_wrapper, new_like
from ..state.values import NotData, NoValue, as_data
from .locate import dtype_of
from .unrequested_tensors import is_alone

if TYPE_CHECKING:
    from torch.distributed.tensor import DTensor

_CPU = torch.device("cpu")
_FACTORIES = ("bool", "dict", "float", "int", "list", "set", "str", "tuple")


class CannotCreate(Exception):
    """The entry cannot be created as it was saved. The message continues a sentence that starts with its name."""


def new_key(node: MappingNode, name: str, *, numbered: bool) -> object:
    """Return the original key for `name`. numbered: this is an optimizer's `state`, whose keys are ints."""
    if node.keys is None:
        if name.isdecimal() and not numbered:
            raise CannotCreate(
                "is missing from the state, and this checkpoint does not record whether its key is an int"
            )
        return int(name) if name.isdecimal() else name
    key = node.keys.get(name, name)
    try:
        return as_data(key) if isinstance(key, bytes) else key
    except (NotData, NoValue) as error:
        raise CannotCreate(f"is missing from the state, and its key cannot be recreated ({error})") from error


def new_mapping(node: MappingNode, fresh: Mapping[Any, Any]) -> dict[Any, Any]:
    """Return an empty mapping of the saved class, copied from the trainer's mapping `fresh` if the classes match."""
    if isinstance(fresh, dict) and (node.keys is None or node.kind == kind_of(type(fresh))):
        made = copy.copy(fresh)  # keeps attributes, such as the `_metadata` of a module's state dict
        made.clear()
        return made
    # The checkpoint may be untrusted, so nothing is imported and no constructor runs.
    module, _, name = node.kind.partition(":")
    kind = find_definition(module, name)
    create: Any = vars(dict)["__new__"]
    made: dict[Any, Any] = create(kind) if isinstance(kind, type) and cast("Any", kind).__new__ is create else {}
    if isinstance(made, defaultdict) and node.factory in _FACTORIES:
        made.default_factory = getattr(builtins, node.factory)
    return made


class TensorFactory:
    """Allocates tensors like the saved ones, on the devices and meshes that the rest of the state uses."""

    def __init__(self, state: object, *, same_world: bool) -> None:
        self._state = state
        self._same_world = same_world
        self._meshes: dict[int, bytes] = {}

    def empty(self, node: TensorNode, parameter: Tensor | None) -> Tensor:
        """parameter: for optimizer state, the parameter that it belongs to. Raises CannotCreate."""
        dtype = dtype_of(node.dtype)
        if parameter is not None and is_lazy(parameter):  # it has no shape until its module is loaded
            parameter = None
        like = parameter if parameter is not None and parameter.shape == node.shape and node.shape else None
        if like is not None and is_dtensor(like):
            made = plain_like(like, dtype=dtype)
        elif like is None and node.sharding is not None:
            made = self._dtensor(node, node.sharding)
        else:
            made = torch.empty(node.shape, dtype=dtype, device=self._device(node.device, like))
        return with_saved_flags(made, node)

    def is_parameter(self, tensor: Tensor) -> bool:
        """Whether `tensor` has the memory of a parameter of a model or optimizer in the state."""
        return address_of(tensor) in self._parameters

    def is_model_state(self, tensor: Tensor) -> bool:
        """Whether `tensor` has the memory of a parameter, a buffer or an optimizer's state."""
        return address_of(tensor) in self._model_state

    @cached_property
    def _objects(self) -> list[Any]:
        return [each for _, each in objects_in(self._state)]

    @cached_property
    def _parameters(self) -> set[int]:
        return {address_of(each) for each in self._found if isinstance(each, torch.nn.Parameter)} - {0}

    @cached_property
    def _model_state(self) -> set[int]:
        owners = (each for each in self._objects if not isinstance(each, Tensor | DeviceMesh))
        return {address_of(tensor) for each in owners for tensor in _tensors_of(each)} - {0}

    def _device(self, kind: str, like: Tensor | None) -> torch.device:
        if kind == "cpu":
            return _CPU
        for tensor in chain([like], self._found):
            if isinstance(tensor, Tensor) and tensor.device.type == kind:
                return tensor.device
        return torch.device("cuda" if kind == "cuda" and torch.cuda.is_available() else "cpu")

    def _dtensor(self, node: TensorNode, saved: Sharding) -> Tensor:
        dtype = dtype_of(node.dtype)
        alike = self._by_shape.get(node.shape, {})
        for sharding, tensor in alike.items():
            if sharding == saved:
                return plain_like(tensor, dtype=dtype)
        if self._same_world and (made := self._on_saved_mesh(node, saved)) is not None:
            return made
        # The tensor is resharded: place it like the tensors of its shape, provided that this is unambiguous.
        matching = [each for sharding, each in alike.items() if sharding.placements == saved.placements]
        for candidates in (matching, list(alike.values())):
            if len(candidates) == 1:
                return plain_like(candidates[0], dtype=dtype)
        if (made := self._on_saved_mesh(node, saved)) is not None:
            return made
        if not self._by_shape and (is_alone() or self._parameters):  # the model is not sharded any more
            return torch.empty(node.shape, dtype=dtype, device=self._device(node.device, None))
        raise CannotCreate(
            "was saved as a DTensor and is missing from the state, and no other tensor of the state shows how to shard"
            " it; create the tensor before the restore (for an optimizer: pass the optimizer itself, or use"
            " torch.distributed.checkpoint.state_dict.get_state_dict)"
        )

    def _on_saved_mesh(self, node: TensorNode, saved: Sharding) -> Tensor | None:
        """Allocate with the saved placements, on the saved mesh or in another world on the mesh with its names."""
        from torch.distributed import tensor as dtensor

        dims = [each for each in saved.placements if isinstance(each, int)]
        if not dims or len(dims) != len(saved.placements):
            return None
        meshes = self._all_meshes
        if self._same_world:
            meshes = [each for each in meshes if mesh_digest(each) == saved.mesh][:1] or self._whole_world(node, saved)
        else:
            meshes = [each for each in meshes if (each.ndim, each.mesh_dim_names or ()) == (len(dims), saved.dim_names)]
        if len(meshes) != 1:
            return None
        placements = [dtensor.Replicate() if dim < 0 else dtensor.Shard(dim) for dim in dims]
        empty: Any = vars(dtensor)["empty"]
        return empty(node.shape, dtype=dtype_of(node.dtype), device_mesh=meshes[0], placements=placements)

    def _whole_world(self, node: TensorNode, saved: Sharding) -> list[DeviceMesh]:
        """The one-dimensional mesh of all ranks, if that was the saved one. Creating it needs no collective."""
        if not dist.is_initialized() or len(saved.placements) != 1:
            return []
        mesh = DeviceMesh.from_group(cast("Any", dist.group.WORLD), node.device, mesh_dim_names=saved.dim_names or None)
        return [mesh] if mesh_digest(mesh) == saved.mesh else []

    @cached_property
    def _found(self) -> list[Tensor]:
        return [tensor for each in self._objects for tensor in _tensors_of(each)]

    @cached_property
    def _all_meshes(self) -> list[DeviceMesh]:
        meshes: list[Any] = [each.device_mesh for each in self._found if is_dtensor(each)]
        return list(dict.fromkeys(each for each in chain(meshes, self._objects) if isinstance(each, DeviceMesh)))

    @cached_property
    def _by_shape(self) -> "dict[tuple[int, ...], dict[Sharding, DTensor]]":
        found: dict[tuple[int, ...], dict[Sharding, DTensor]] = {}
        for each in self._found:
            if is_dtensor(each):
                found.setdefault(tuple(each.shape), {}).setdefault(sharding_of(each, self._meshes), each)
        return found


def with_saved_flags(tensor: Tensor, node: TensorNode) -> Tensor:
    """Make a new tensor a parameter, and make it require gradients, if the saved one did."""
    if node.is_parameter:
        return torch.nn.Parameter(tensor, requires_grad=node.requires_grad)
    if tensor.requires_grad == node.requires_grad:
        return tensor
    return tensor.requires_grad_(node.requires_grad)


def plain_like(tensor: Tensor, dtype: torch.dtype) -> Tensor:
    """Like `torch.empty_like`, but without a subclass that wraps the data. A DTensor stays a DTensor."""
    if is_wrapper(tensor):
        local = local_of(tensor)
        tensor = distributed_like(tensor)(torch.empty(local.shape, dtype=local.dtype, device=local.device))
    if dtype == tensor.dtype:
        return new_like(tensor)
    return torch.empty_like(tensor, dtype=dtype)


def tensors_held_by(stateful: object) -> Iterable[Tensor]:
    return (tensor for _, each in objects_in(stateful) for tensor in _tensors_of(each))


def _tensors_of(found: Any) -> Iterable[Tensor]:
    if isinstance(found, torch.nn.Module):
        return *found.parameters(), *found.buffers(), *(partitions_of(found) if is_engine(found) else ())
    if isinstance(found, torch.optim.Optimizer):
        by_parameter = getattr(found, "state", {})  # a wrapper may have none
        states = (each for state in by_parameter.values() for each in entries_of(state).values())
        parameters = (each for group in found.param_groups for each in group["params"])
        return *parameters, *(each for each in states if isinstance(each, Tensor))
    return [found] if isinstance(found, Tensor) else []
