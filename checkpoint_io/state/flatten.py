"""Flattens a nested state dict into named tensors, named values, and a signature of its structure.

Names and paths match the flattening of `torch.distributed.checkpoint`, so that `dcp.load` finds what perdure saved:
- A mapping is traversed. Its keys become strings, which are joined by dots. An empty mapping produces no name.
- A list is traversed if it contains a tensor or a mapping, directly or in a nested list. Otherwise it is one value.
  With `packs_records`, so is a long list of plain dicts, such as a history of metrics.
- A tensor subclass that wraps other tensors becomes those tensors and one value (`subclasses.py`).
- A sparse COO tensor is one value, because its size changes in each step, which would need a new layout.
- Everything else, including a tuple, is one value.

This runs on the training thread at every save, so each tensor is visited once, and values are inspected only as far as
needed to refuse what could not be restored. The signature references no tensor, mesh or process group, because it may
outlive a round.
"""

import sys
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor
from torch.distributed.device_mesh import DeviceMesh
from torch.nn.parameter import is_lazy

from ...protocol.errors import PerdureError
from ..format.structure import RECIPE
from .comparing import is_same_view
from .dtensors import is_dtensor, is_dtensor_class
from .kinds import SCALARS, UnsavableState, is_data
from .subclasses import Parts, is_sparse, is_wrapper, split

Path = tuple[str | int, ...]

MEGATRON = "megatron.core.dist_checkpointing.mapping"
"""The module that defines the entries of Megatron's sharded state dicts."""

LONG_LIST = 200
"""From this length on, `packs_records` applies. Each value costs a pickle, and each new name another layout."""

_AS_THEY_ARE = frozenset({Tensor, torch.nn.Parameter})
_HIGH = 1 << 40
"""The data_ptr of a tensor without memory is just its offset. Higher addresses need no check of the storage."""
_LEAVES = SCALARS | {torch.dtype, torch.device, torch.Size}


class Uninitialized(PerdureError, TypeError):
    """The state has a parameter or buffer of a lazy module that has not run yet."""


class OneValue(NamedTuple):
    """Marks a mapping or list that is pickled whole instead of being traversed."""

    value: object


class Container(NamedTuple):
    """A mapping or list that was traversed.

    kind: its class.
    keys: the keys of a mapping with their original types, or the indices of a list.
    factory: the `default_factory` of a `defaultdict`, if that is a class.
    """

    kind: type
    keys: tuple[Any, ...]
    factory: type | None = None


@dataclass(frozen=True, slots=True)
class Flat:
    """A flattened state.

    local: this rank's shard of each DTensor, by name.
    paths: the keys that lead to each tensor and value, by name.
    containers: every mapping and list that was traversed, by path.
    ties: for a tensor that is the same view of memory as an earlier one, the earlier one's name.
    signature: equal for two states if and only if they can share a layout.
    wrappers: the name and the parts of each tensor subclass that was taken apart, by path.
    packs_records: see `flatten`.
    """

    tensors: dict[str, Tensor]
    local: dict[str, Tensor]
    values: dict[str, object]
    paths: dict[str, Path]
    containers: dict[Path, Container]
    ties: dict[str, str]
    signature: Hashable
    wrappers: dict[Path, tuple[str, Parts]] = field(default_factory=dict[Path, tuple[str, Parts]])
    packs_records: bool = False


def _add_mapping(flat: Flat, prefix: str, path: Path, value: Mapping[Any, object]) -> None:
    factory = value.default_factory if isinstance(value, defaultdict) else None
    flat.containers[path] = Container(type(value), tuple(value), factory if isinstance(factory, type) else None)
    for key, each in value.items():
        name = key if type(key) is str else _name_of_key(prefix, key)
        _add(flat, prefix + name, (*path, name), each)


def _add_parts(flat: Flat, fqn: str, path: Path, parts: Parts) -> None:
    flat.wrappers[path] = fqn, parts
    for name, tensor in parts.tensors.items():
        _add(flat, part_name(fqn, name), (*path, name) if name else path, tensor)
    _add(flat, part_name(fqn, RECIPE), (RECIPE, fqn), OneValue(parts.recipe))


def _add_tensor(flat: Flat, fqn: str, path: Path, tensor: Tensor) -> None:
    _add_name(flat, fqn, path)
    _refuse_tensor(fqn, tensor)
    flat.tensors[fqn] = tensor


def _add(flat: Flat, fqn: str, path: Path, value: Any) -> None:
    # Almost all entries are of the first two kinds.
    if type(value) in _AS_THEY_ARE and not value.is_sparse:
        _add_tensor(flat, fqn, path, value)
    elif type(value) is dict:
        _add_mapping(flat, f"{fqn}.", path, cast("Mapping[Any, object]", value))
    elif isinstance(value, Parts):
        _add_parts(flat, fqn, path, value)
    elif isinstance(value, Tensor) and is_wrapper(value):
        _add_parts(flat, fqn, path, split(value))
    elif isinstance(value, Tensor) and not is_sparse(value):
        _add_tensor(flat, fqn, path, value)
    elif isinstance(value, Mapping):
        _add_mapping(flat, f"{fqn}.", path, cast("Mapping[Any, object]", value))
    elif flat.packs_records and _is_long_list_of_records(path, value):
        _add(flat, fqn, path, OneValue(value))
    elif isinstance(value, list) and not is_one_value(cast("list[object]", value)):
        flat.containers[path] = Container(list, tuple(range(len(cast("list[object]", value)))))
        for number, each in enumerate(cast("list[object]", value)):
            _add(flat, f"{fqn}.{number}", (*path, number), each)
    else:
        _add_name(flat, fqn, path)
        if isinstance(value, OneValue):
            flat.values[fqn] = value.value
        else:
            _refuse_hidden(fqn, cast("object", value))
            flat.values[fqn] = value


def part_name(fqn: str, part: str) -> str:
    """Return the flattened name of a part of the tensor subclass `fqn`."""
    return f"{fqn}.{part}" if part else fqn


def _name_of_key(prefix: str, key: object) -> str:
    if isinstance(key, Tensor):
        raise UnsavableState(
            f"{prefix.removesuffix('.') or 'the state'!r} has tensors as keys, which a restore cannot match to the"
            " tensors of a new model; use names as keys, pass a list of the values, or save the optimizer instead of"
            " optimizer.state"
        )
    return str(key)


def _add_name(flat: Flat, fqn: str, path: Path) -> None:
    if fqn in flat.paths:
        raise UnsavableState(
            f"two entries of the state have the flattened name {fqn!r}: {flat.paths[fqn]} and {path}; a checkpoint"
            " could hold only one of them, so rename a key"
        )
    flat.paths[fqn] = path


def is_one_value(values: list[object]) -> bool:
    """Whether a list is saved as one value, because neither it nor a nested list contains a tensor or a mapping."""
    # By type first: long lists of numbers are common (samplers, generators), and have one type.
    for kind in set(map(type, values)):
        if issubclass(kind, Tensor | Mapping | Parts):
            return False
        if issubclass(kind, list) and not all(
            is_one_value(cast("list[object]", each)) for each in values if isinstance(each, list)
        ):
            return False
    return True


def _is_long_list_of_records(path: Path, value: Any) -> bool:
    if type(value) is not list or path[-1] == "param_groups":
        return False
    records = cast("list[object]", value)
    return len(records) >= LONG_LIST and set(map(type, records)) == {dict} and is_data(records)


def _refuse_tensor(fqn: str, tensor: Tensor) -> None:
    """Refuse a tensor whose data cannot be copied as raw bytes."""
    kind = type(tensor)
    if kind not in _AS_THEY_ARE and not is_dtensor_class(kind):
        _refuse_kind(fqn, kind)
    if kind not in _AS_THEY_ARE and is_lazy(tensor):
        raise Uninitialized(f"{fqn!r} belongs to a lazy module and has no data yet; run a forward pass before saving")
    if tensor.layout is not torch.strided:
        raise UnsavableState(
            f"{fqn!r} is a tensor of layout {tensor.layout}; to save it, use to_dense() or to_sparse_coo()"
        )
    if tensor.dtype in UNSAVED:
        raise UnsavableState(
            f"{fqn!r} has the dtype {tensor.dtype}, which torch.save does not write as plain numbers: convert it"
        )
    if tensor.is_nested or _is_wrapped(tensor):
        raise UnsavableState(f"{fqn!r} is a nested tensor, or one inside of torch.func; save plain tensors or DTensors")
    if tensor.is_meta:
        raise UnsavableState(f"{fqn!r} is on the meta device and has no data to save; materialize it first")


def _unsavable_dtypes() -> frozenset[torch.dtype]:
    """Return the dtypes that cannot be saved: quantized ones need extra data, and sub-byte ones have no storage."""
    names = [f"{sign}int{bits}" for sign in ("", "u") for bits in range(1, 8)]
    names += ["quint8", "qint8", "qint32", "quint4x2", "quint2x4"]
    return frozenset(dtype for name in names if isinstance(dtype := getattr(torch, name, None), torch.dtype))


UNSAVED = _unsavable_dtypes()

_is_wrapped: Callable[[Tensor], bool] = getattr(
    sys.modules.get("torch._C._functorch"), "is_functorch_wrapped_tensor", lambda _: False
)
"""Whether a tensor is a wrapper that torch.func uses for tracing."""


def _refuse_kind(fqn: str, kind: type[Tensor]) -> None:
    if any(base.__name__ == "ShardedTensorBase" for base in kind.__mro__):
        raise UnsavableState(
            f"{fqn!r} is a ShardedTensor, which perdure does not save; use DTensor (with FSDP: fully_shard, or"
            " a state dict of torch.distributed.checkpoint.state_dict.get_state_dict)"
        )
    # A subclass that overrides __torch_dispatch__ may keep its data elsewhere.
    if getattr(kind, "__torch_dispatch__", None) is not getattr(Tensor, "__torch_dispatch__", None):
        raise UnsavableState(
            f"{fqn!r} is a {kind.__name__}, a tensor subclass that wraps its data and has no __tensor_flatten__;"
            " implement that method and __tensor_unflatten__, or save plain tensors or DTensors"
        )


def _refuse_sharded(fqn: str, value: object) -> None:
    """Refuse an entry of Megatron's sharded state dict that `ShardedState` could not take out of the state."""
    if isinstance(value, getattr(sys.modules.get(MEGATRON), "ShardedBase", ())):
        raise UnsavableState(
            f"{fqn!r} has a {type(value).__name__} of Megatron inside a tuple or an object's state_dict(), where a"
            " restore would not fill it; put the sharded state dict into the state directly"
        )


def _refuse_hidden(fqn: str, value: object) -> None:
    """Refuse tensors nested in a value that could not be restored correctly, because a value is pickled whole."""
    if type(value) in _LEAVES:
        return
    holder = type(value).__name__
    _refuse_sharded(fqn, value)
    inside: Iterable[object]
    if isinstance(value, Mapping):
        inside = cast("Mapping[object, object]", value).values()
    elif isinstance(value, tuple | list | set | frozenset):
        inside = cast("Iterable[object]", value)
    else:
        return
    in_set = isinstance(value, set | frozenset)
    kinds = set(map(type, inside))
    if kinds <= _LEAVES:
        return
    for kind in kinds:
        if not issubclass(kind, Tensor):
            continue
        if in_set:
            raise UnsavableState(
                f"{fqn!r} has tensors in a set, which has no order to load them by; use a list or a dict"
            )
        if kind not in _AS_THEY_ARE:
            raise UnsavableState(f"{fqn!r} has a {kind.__name__} in a {holder}; put it in a list or a dict")
    for each in inside:
        _refuse_hidden(fqn, each)


def _signature(flat: Flat) -> Hashable:
    """Return the signature of a state's structure. Record local shards and ties, and refuse tensors without memory."""
    meshes: dict[int, Hashable] = {}
    first_names: dict[int, str] = {}
    views: dict[int, list[str]] = {}  # only for the addresses that several tensors have
    paths = flat.paths
    entries: list[Hashable] = []
    for fqn, tensor in flat.tensors.items():
        if type(tensor) not in _AS_THEY_ARE and is_dtensor(tensor):
            mesh = tensor.device_mesh
            placed = meshes.get(id(mesh))
            if placed is None:
                placed = meshes[id(mesh)] = _mesh_key(mesh)
            local = flat.local[fqn] = _settled(fqn, tensor.to_local())
            entries.append((paths[fqn], tensor.dtype, tensor.shape, local.shape, placed, tensor.placements))
        else:
            local = tensor
            entries.append((paths[fqn], tensor.dtype, tensor.shape))
        address = local.data_ptr()
        if address < _HIGH and local.numel() and not local.untyped_storage().nbytes():
            raise UnsavableState(
                f"{fqn!r} has no memory: its storage was freed, as FSDP does with the parameters that it has gathered;"
                " take the state from state_dict(), between two steps"
            )
        first = first_names.setdefault(address, fqn)
        if address and first != fqn:
            _note_tie(flat, fqn, local, views.setdefault(address, [first]))
    wholes = ((path, parts.whole) for path, (_, parts) in flat.wrappers.items())
    entries += [(path, whole.dtype, whole.shape) for path, whole in wholes if whole is not None]
    values = tuple(paths[fqn] for fqn in flat.values)
    return tuple(entries), values, tuple(flat.containers.items()), tuple(flat.ties.items())


def _note_tie(flat: Flat, fqn: str, local: Tensor, views: list[str]) -> None:
    """Tie a tensor to one of the earlier `views` of its address, or else add it to them."""
    for name in views:
        if name and is_same_view(local, flat.local.get(name, flat.tensors[name])):
            flat.ties[fqn] = name
            return
    views.append(fqn)


def _settled(fqn: str, local: Tensor) -> Tensor:
    """Return a DTensor's local shard, first waiting for the collective that produces it if one is pending."""
    if type(local) in _AS_THEY_ARE:
        return local
    # `redistribute(async_op=True)` returns a placeholder for a pending collective.
    wait = getattr(local, "trigger_wait", None)
    if callable(wait):
        return cast("Tensor", wait())
    _refuse_kind(fqn, type(local))
    return local


def _mesh_key(mesh: DeviceMesh) -> Hashable:
    ranks = mesh.mesh
    return (tuple(ranks.shape), tuple(cast("list[int]", ranks.flatten().tolist())))  # pyright: ignore[reportUnknownMemberType]


def joined(first: Flat, second: Flat) -> Flat:
    """Return the result of `flatten` for the entries of two states that have no key and no memory in common."""
    root = first.containers[()]
    root = root._replace(keys=root.keys + second.containers[()].keys)
    containers = first.containers | second.containers | {(): root}
    entries, values, _, ties = (
        own + other for own, other in zip(cast("Any", first.signature), cast("Any", second.signature), strict=True)
    )
    return Flat(
        tensors=first.tensors | second.tensors,
        local=first.local | second.local,
        values=first.values | second.values,
        paths=first.paths | second.paths,
        containers=containers,
        ties=first.ties | second.ties,
        signature=(entries, values, tuple(containers.items()), ties),
        wrappers=first.wrappers | second.wrappers,
    )


def flatten(state: Mapping[Any, object], *, packs_records: bool = False) -> Flat:
    """Flatten a state. Raises UnsavableState for unsupported entries, duplicate names and cycles.

    packs_records: make each long list of plain dicts one value. `dcp.load` would not find their entries.
    """
    # Any object may arrive here: users call it through `save`.
    if not isinstance(cast("object", state), Mapping):
        raise TypeError(f"the state must be a mapping (a dict) of names to values, not a {type(state).__name__}")
    flat = Flat(tensors={}, local={}, values={}, paths={}, containers={}, ties={}, signature=None)
    flat = replace(flat, packs_records=packs_records)
    try:
        # Under no_grad, `to_local` returns the shard itself and is a hundred times faster.
        with torch.no_grad():
            _add_mapping(flat, "", (), state)
            return replace(flat, signature=_signature(flat))
    except RecursionError as error:
        raise UnsavableState("the state is nested too deeply: check whether it contains itself") from error
