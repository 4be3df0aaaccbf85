"""Turns the state dict of Megatron's local save into one that perdure stages, and gives it back to Megatron's load.

A *packed* state belongs to one rank, and fits only the same layout. It takes the place of Megatron's
`MCoreTensorAwareStateDict`, which would not do for a large job:

- That class gathers the metadata of all ranks at each save. Here the replicas divide their tensors once per round.
- It keeps quantized tensors as they are. Here they are dequantized, as for Megatron's durable checkpoints.
- Its load needs a second copy of the state on the GPU. Here the tensors are restored in place.
"""

import io
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial, reduce
from importlib import import_module
from itertools import chain
from math import prod
from operator import or_  # pyright: ignore[reportUnknownVariableType]
from typing import Any, NamedTuple, cast
from weakref import WeakKeyDictionary

import torch
from torch import Tensor

from .....checkpoint_io.state.sharded import KeptEntries
from .....protocol.patching.internals import Internals
from .....worker_runtime import Round
from .....worker_runtime.training.checkpointer import checkpointer_of
from ...tested_versions import CORES
from ..collectives import distributed, gathered

CORE = "megatron.core.dist_checkpointing"
PACKING_INTERNALS = Internals(
    "standby checkpoints",
    "megatron-core",
    {
        f"{CORE}.tensor_aware_state_dict": ("MCoreTensorAwareStateDict.from_state_dict",),
        f"{CORE}.state_dict_utils": ("save_preprocess(validate_access_integrity)", "load_preprocess"),
        f"{CORE}.dict_utils": ("nested_values", "dict_list_map_inplace", "dict_list_map_outplace", "merge"),
        f"{CORE}.mapping": ("ShardedTensor", "apply_factory_merges"),
        f"{CORE}.utils": ("extract_sharded_base",),
    },
    f"Use a version that they are tested with ({CORES})",
)

Shapes = Mapping[str, tuple[tuple[int, ...], torch.dtype]]
"""The shape and the dtype of a rank's tensors, by name."""


class SharedTensor(NamedTuple):
    """A tensor that several ranks of a data-parallel group have. owner: the group rank that saves it."""

    owner: int
    shape: tuple[int, ...]
    dtype: torch.dtype


def core_module(name: str) -> Any:
    return import_module(f"{CORE}.{name}")


def dequantized(tensor: Tensor) -> Tensor:
    """Return the values of one of Transformer Engine's quantized tensors, or else `tensor` itself."""
    if type(tensor).dequantize is Tensor.dequantize:
        return tensor
    with torch.no_grad():
        return tensor.dequantize()


def _as_plain(tensor: Tensor) -> Tensor:
    if type(tensor) is Tensor and not tensor.requires_grad:
        return tensor
    return dequantized(tensor).detach()


def divide(ranks: Sequence[Shapes]) -> dict[str, SharedTensor]:
    """Give each tensor that several of these ranks have to one of them, so that all save about the same amount."""
    holders: dict[str, list[int]] = {}
    for rank, shapes in enumerate(ranks):
        for name in shapes:
            holders.setdefault(name, []).append(rank)

    def nbytes(name: str) -> int:
        shape, dtype = ranks[holders[name][0]][name]
        return prod(shape) * dtype.itemsize

    loads = [0] * len(ranks)
    shared: dict[str, SharedTensor] = {}
    for name in sorted(holders, key=lambda name: (len(holders[name]), -nbytes(name), name)):
        owner = min(holders[name], key=loads.__getitem__)
        loads[owner] += nbytes(name)
        if len(holders[name]) > 1:
            shared[name] = SharedTensor(owner, *ranks[owner][name])
    return shared


class _Serialized:
    """Unpickles to the value that it was created from. Small tensors in there go to the CPU, as in Megatron's load."""

    def __init__(self, value: object) -> None:
        self._file = io.BytesIO()
        torch.save(value, self._file)
        self._file.seek(0)

    def __reduce__(self) -> tuple[object, tuple[io.BytesIO]]:
        return partial(torch.load, map_location="cpu", weights_only=False), (self._file,)


def _merged[T](parts: Iterable[Mapping[str, T]]) -> dict[str, T]:
    return {name: value for part in parts for name, value in part.items()}


class _Merged:
    """Unpickles to one dict with the entries of several, so that a constant one is serialized only once."""

    def __init__(self, parts: list[_Serialized]) -> None:
        self._parts = parts

    def __reduce__(self) -> tuple[object, tuple[object, ...]]:
        return cast("Any", (reduce, (or_, self._parts)))


def _is_tensor(piece: Any) -> bool:
    return isinstance(piece, core_module("mapping").ShardedTensor)


def _name_of(piece: Any) -> str:
    """Return a name for a `ShardedTensor` that only its replicas have too."""
    name = f"{piece.key}@{list(map(int, piece.global_offset))}{list(piece.local_shape)}"
    if flat := getattr(piece, "flattened_range", None):
        name += f"[{flat.start}:{flat.stop}]"
    return name


class _Named(NamedTuple):
    """The data of `ShardedTensor`s, and the `ShardedObject`s, each by name."""

    tensors: dict[str, Tensor]
    objects: _Serialized

    @classmethod
    def of(cls, pieces: Iterable[Any]) -> "_Named":
        kind = core_module("mapping").ShardedTensor
        tensors: dict[str, Tensor] = {}
        objects: dict[str, Any] = {}
        for piece in pieces:
            if isinstance(piece, kind):
                tensors[_name_of(piece)] = piece.data
            else:
                objects[piece.unique_key] = piece
        return cls(tensors, _Serialized(objects))


_NAMED = WeakKeyDictionary[KeptEntries, _Named]()


def _named(kept: KeptEntries) -> _Named:
    if kept not in _NAMED:
        named = _Named.of(chain(*kept.pieces.values(), kept.objects.values()))
        _NAMED[kept] = named._replace(tensors={name: tensor.detach() for name, tensor in named.tensors.items()})
    return _NAMED[kept]


def _take_kept(nested: Any) -> Iterator[KeptEntries]:
    """Remove the kept entries from a state, and yield them."""
    if isinstance(nested, dict):
        for key, each in list(cast("Any", nested).items()):
            if isinstance(each, KeptEntries):
                del nested[key]
                yield each
            elif isinstance(each, dict | list):
                yield from _take_kept(each)
    elif isinstance(nested, list):
        for each in cast("Any", nested):
            yield from _take_kept(each)


def _of_rank(rank: int, entries: dict[str, Any]) -> dict[str, Any]:
    """Return top-level entries that only this rank has. A restore can read each of them alone."""
    return {f"megatron_{name}_{rank}": value for name, value in entries.items()}


@dataclass(frozen=True)
class LocalSave:
    """What Megatron's local save has built on this rank.

    tensors: these share their memory with the training, unless Megatron has converted them.
    values: the entries without shards, and the `ShardedObject`s.
    group: the ranks that may have replicas of the tensors.
    loader: the state of this rank's external loader, or None without one. Bridge would write it to `save`.
    """

    tensors: dict[str, Tensor]
    values: tuple[_Serialized, _Merged]
    group: Any
    loader: _Serialized | None

    @classmethod
    def of(cls, state: dict[str, Any], group: Any, loader: Any | None) -> "LocalSave":
        """Take a sharded state dict apart, without a collective. The loader may wait for its workers."""
        parts = list(map(_named, _take_kept(state)))
        sharded, common = core_module("state_dict_utils").save_preprocess(state, validate_access_integrity=False)
        parts.append(_Named.of(core_module("dict_utils").nested_values(sharded)))
        tensors = _merged([part.tensors for part in parts])
        objects = _Merged([part.objects for part in parts])
        loader_state = None if loader is None else _Serialized(loader.save_state())
        return cls(tensors, (_Serialized(common), objects), group, loader_state)


class Packer:
    """Packs the local saves of one round. Creating it from the first one is a collective call."""

    def __init__(self, first: LocalSave, rank: int) -> None:
        shapes = {name: (tuple(tensor.shape), tensor.dtype) for name, tensor in first.tensors.items()}
        shared = divide(gathered(shapes, first.group))
        group_rank = distributed.get_rank(first.group)
        self._rank = rank
        self._left_to_others = {name for name, tensor in shared.items() if tensor.owner != group_rank}
        self._shared = _Serialized({name: tuple(tensor) for name, tensor in shared.items()})
        self._order = dict.fromkeys(first.tensors)

    def pack(self, save: LocalSave) -> dict[str, Any]:
        # Another order of the same tensors would need another layout of the staging buffers.
        if save.tensors.keys() != self._order.keys():
            self._order = dict.fromkeys(save.tensors)
        names = [name for name in self._order if name not in self._left_to_others]
        tensors = {name: _as_plain(save.tensors[name]) for name in names}
        entries: dict[str, Any] = {"tensors": tensors, "values": save.values, "shared": self._shared}
        if save.loader is not None:
            entries["loader"] = save.loader
        return _of_rank(self._rank, entries)


class PackedState:
    """`round.resume` if it is packed, with the interface of Megatron's local checkpoints."""

    def __init__(self, round: Round, model: Sequence[torch.nn.Module]) -> None:
        self._round = round
        self._expert_group = _expert_group_of(model)
        entries = self._read({"values": None, "shared": None})
        self.common_state_dict, self.sharded_state_dict = entries["values"]
        self._shared = {name: SharedTensor(*fields) for name, fields in entries["shared"].items()}

    def restore_loader(self, loader: Any) -> None:
        loader.restore_state(self._read({"loader": None})["loader"])

    def _read(self, entries: dict[str, Any]) -> dict[str, Any]:
        state = _of_rank(self._round.rank, entries)
        checkpointer_of(self._round).restorer.read(state)
        return dict(zip(entries, state.values(), strict=True))

    def to_state_dict(
        self, state: dict[str, Any] | None, *, parallelization_group: Any = None, **unused: object
    ) -> dict[str, Any]:
        """Fill Megatron's sharded state dict, and return it with its data. Without one, return the common entries."""
        trees = core_module("dict_utils")
        loaded = trees.dict_list_map_outplace(_unchanged, self.common_state_dict)
        if not state:
            return loaded
        # As in a durable load, only `load_state_dict` writes into a quantized tensor.
        for piece in trees.nested_values(state):
            if not isinstance(piece, Tensor) and isinstance(getattr(piece, "data", None), Tensor):
                piece.data = dequantized(piece.data)
        sharded, unsaved, factories = core_module("state_dict_utils").load_preprocess(state)
        sharded, _ = core_module("utils").extract_sharded_base(sharded)
        pieces = filter(_is_tensor, trees.nested_values(sharded))
        tensors = {_name_of(piece): piece.data.detach() for piece in pieces}
        self._fill(tensors, parallelization_group)

        def data_of(piece: Any) -> object:
            if _is_tensor(piece):
                return tensors[_name_of(piece)]
            return self.sharded_state_dict[piece.unique_key].data

        trees.dict_list_map_inplace(data_of, sharded)
        trees.merge(loaded, unsaved)
        trees.merge(loaded, sharded)
        return core_module("mapping").apply_factory_merges(loaded, factories)

    def _fill(self, tensors: dict[str, Tensor], group: Any) -> None:
        """Read the tensors that this rank has saved, and receive the others from its replicas."""
        group_rank = distributed.get_rank(group)
        others = {name for name, shared in self._shared.items() if shared.owner != group_rank}
        self._read({"tensors": {name: tensor for name, tensor in tensors.items() if name not in others}})
        receivers = _receivers(self._shared, tensors, group, self._expert_group)
        for name, receiving_group in receivers.items():
            # Every rank of that group takes part, even if it lacks the tensor.
            shared = self._shared[name]
            message = torch.empty(shared.shape, dtype=shared.dtype, device="cuda")
            if name not in others:
                message.copy_(tensors[name])
            source = distributed.get_global_rank(group, shared.owner)
            distributed.broadcast(message.view(-1).view(torch.uint8), src=source, group=receiving_group)
            if name in others and name in tensors:
                tensors[name].copy_(message)


def _expert_group_of(model: Sequence[torch.nn.Module]) -> Any:
    """Return the group of the ranks that have the same experts as this one, or None if the model names none."""
    for chunk in model:
        for module in chunk.modules():
            group = getattr(getattr(module, "pg_collection", None), "expt_dp", None)
            if group is not None:
                return group
    return None


def _receivers(
    shared: Mapping[str, SharedTensor], own: Container[str], group: Any, expert_group: Any
) -> dict[str, Any]:
    """Return the group of each broadcast in which this rank takes part. This is a collective call of `group`.

    A tensor stays within its owner's expert group if no other rank needs it. A packed state records only the owner, so
    the ranks compare which tensors they have.

    own: the names of this rank's tensors.
    """
    if not shared or expert_group is None or expert_group.size() >= group.size():
        return dict.fromkeys(shared, group)
    ranks = distributed.get_process_group_ranks(group)
    expert_ranks = set(distributed.get_process_group_ranks(expert_group))
    # With another tensor-parallel size for the experts, their group can have ranks that know nothing of these tensors.
    is_nested = expert_ranks.issubset(ranks)
    from_outside = {name for name, tensor in shared.items() if ranks[tensor.owner] not in expert_ranks}
    needs = [not is_nested or (name in own and name in from_outside) for name in shared]
    needs_of_any_rank = torch.tensor(needs, dtype=torch.int32, device="cuda")
    distributed.all_reduce(needs_of_any_rank, op=distributed.ReduceOp.MAX, group=group)

    receivers: dict[str, Any] = {}
    for name, needs_whole_group in zip(shared, needs_of_any_rank.cpu(), strict=True):
        if needs_whole_group:
            receivers[name] = group
        elif name not in from_outside:
            receivers[name] = expert_group
    return receivers


def _unchanged(value: object) -> object:
    return value
