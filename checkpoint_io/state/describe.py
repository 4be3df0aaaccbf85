"""Describes a flattened state as the tree that its sidecar stores (`format/structure.py`)."""

from typing import TYPE_CHECKING, Any

import torch
import xxhash
from msgspec.structs import replace

from ..format.structure import ListNode, MappingNode, Node, Sharding, TensorNode, ValueNode
from .dtensors import is_dtensor
from .flatten import Container, Flat, Path, part_name
from .values import dump

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh
    from torch.distributed.tensor import DTensor

_INT_LIMIT = 1 << 63


def describe(flat: Flat) -> MappingNode:
    return _Describer(flat).mapping((), flat.containers[()])


class _Describer:
    def __init__(self, flat: Flat) -> None:
        self._flat = flat
        self._names = {path: name for name, path in flat.paths.items()}
        self._meshes: dict[int, bytes] = {}

    def mapping(self, path: Path, container: Container) -> MappingNode:
        factory = container.factory
        return MappingNode(
            entries={str(key): self._node((*path, str(key))) for key in container.keys},
            keys={str(key): _encode_key(key) for key in container.keys if type(key) is not str},
            kind=kind_of(container.kind),
            factory=factory.__name__ if factory is not None and factory.__module__ == "builtins" else "",
        )

    def _node(self, path: Path) -> Node:
        container = self._flat.containers.get(path)
        if container is not None and container.kind is list:
            return ListNode([self._node((*path, number)) for number in container.keys])
        if container is not None:
            return self.mapping(path, container)
        tensors = self._flat.tensors
        if path in self._flat.wrappers:
            name, parts = self._flat.wrappers[path]
            assert parts.whole is not None
            inside = {key: self._tensor(part_name(name, key), each) for key, each in parts.tensors.items()}
            return replace(self._tensor(name, parts.whole), parts=inside)
        name = self._names[path]
        return self._tensor(name, tensors[name]) if name in tensors else ValueNode()

    def _tensor(self, name: str, tensor: torch.Tensor) -> TensorNode:
        return TensorNode(
            dtype=str(tensor.dtype).removeprefix("torch."),
            shape=tuple(tensor.shape),
            device=tensor.device.type,
            sharding=sharding_of(tensor, self._meshes) if is_dtensor(tensor) else None,
            tied_to=self._flat.ties.get(name, ""),
            requires_grad=tensor.requires_grad,
            is_parameter=isinstance(tensor, torch.nn.Parameter),
        )


def kind_of(kind: type) -> str:
    return "" if kind is dict else f"{kind.__module__}:{kind.__qualname__}"


def _encode_key(key: object) -> int | bytes:
    if type(key) is int and -_INT_LIMIT <= key < _INT_LIMIT:
        return key
    try:
        return dump(key)[0]
    except Exception:
        return b""  # still restorable into a state that already has the key


def sharding_of(tensor: "DTensor", meshes: dict[int, bytes]) -> Sharding:
    """Describe how a DTensor is distributed. meshes: a cache of `mesh_digest` by the `id` of the mesh."""
    mesh = tensor.device_mesh
    if id(mesh) not in meshes:
        meshes[id(mesh)] = mesh_digest(mesh)
    return Sharding(meshes[id(mesh)], tuple(mesh.mesh_dim_names or ()), tuple(map(_placement, tensor.placements)))


def mesh_digest(mesh: "DeviceMesh") -> bytes:
    ranks: Any = mesh.mesh
    return xxhash.xxh3_64_digest(repr(ranks.tolist()).encode())


def _placement(placement: Any) -> int | str:
    if placement.is_replicate():
        return -1
    return placement.dim if type(placement).__name__ == "Shard" else repr(placement)
