"""Splits a tensor subclass that wraps other tensors into plain tensors, and puts it together again.

Examples are torchao's 8-bit optimizer state and float8 weights. They implement `__tensor_flatten__`, which
`torch.compile` requires. A checkpoint holds their *parts* bit for bit, and a pickled *recipe* with the class and its
other attributes. No operator of the subclass runs, so nothing is quantized again.

A *transparent* subclass wraps one tensor of its own shape and dtype. That part is saved under the name of the subclass,
inside a DTensor as a DTensor. It can thus be resharded, and exchanged with a model that has plain tensors. Other parts
have no known relation to the elements of the whole tensor, so each rank saves its own, and they cannot be resharded.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from torch.nn.parameter import is_lazy

from ..format.save_index import Tile
from .dtensors import is_dtensor, local_of

RECIPE_FORMAT = 1
WHOLE = ""
"""The name of the only part of a transparent subclass."""
PLAIN_TENSOR_TYPES = (Tensor, torch.nn.Parameter)


@dataclass(slots=True)
class Parts:
    """A tensor subclass that is taken apart.

    tensors: the plain tensors and DTensors inside it, by their dotted attribute names.
    recipe: the format, the `place_of` the tensor, and what `assemble` needs.
    whole: the tensor itself, or None if a restore has yet to assemble it.
    """

    tensors: dict[str, Tensor]
    recipe: Any = None
    whole: Tensor | None = None


def is_wrapper(tensor: Tensor) -> bool:
    """Whether `tensor`, or its local shard if it is a DTensor, is a subclass that `split` can take apart."""
    return type(tensor) not in PLAIN_TENSOR_TYPES and _wraps(local_of(tensor))


def is_sparse(value: Any) -> bool:
    """Whether `value` is a sparse COO tensor, which is pickled as one value."""
    return type(value) in PLAIN_TENSOR_TYPES and value.is_sparse


def _wraps(tensor: Tensor) -> bool:
    kind = type(tensor)
    if not hasattr(kind, "__tensor_flatten__") or hasattr(kind, "trigger_wait"):  # the result of a pending collective
        return False
    return not is_dtensor(tensor) and not tensor.is_nested


def split(tensor: Tensor) -> Parts:
    """Take apart a tensor for which `is_wrapper` holds. The parts share its memory."""
    local = local_of(tensor)
    tensors = dict[str, Tensor]()
    steps = _split(local, "", tensors)
    if [(each.shape, each.dtype) for each in tensors.values()] == [(local.shape, local.dtype)]:
        return Parts({WHOLE: distributed_like(tensor)(*tensors.values())}, (RECIPE_FORMAT, None, steps), tensor)
    return Parts(tensors, (RECIPE_FORMAT, place_of(tensor), steps), tensor)


def _split(tensor: Any, prefix: str, found: dict[str, Tensor]) -> Any:
    if not _wraps(tensor):
        found[prefix.removesuffix(".")] = tensor
        return None
    names, context = tensor.__tensor_flatten__()
    inner = {name: _split(getattr(tensor, name), f"{prefix}{name}.", found) for name in names}
    return tensor.__class__, context, tensor.shape, tensor.stride(), inner


def assemble(parts: Parts, *, local: bool) -> Tensor:
    """Return the subclass around `parts.tensors`. local: it is the local shard of a DTensor."""
    whole = parts.tensors.get(WHOLE)
    return _assemble(parts.recipe[2], "", parts.tensors, local_of(whole) if local and whole is not None else whole)


def _assemble(steps: Any, prefix: str, tensors: Mapping[str, Tensor], whole: Tensor | None) -> Tensor:
    if steps is None:
        return tensors[prefix.removesuffix(".")] if whole is None else whole
    kind, context, shape, stride, inner = steps
    if whole is not None:  # it may have been resharded
        shape = whole.shape
        stride = whole.stride()
    made = {name: _assemble(each, f"{prefix}{name}.", tensors, whole) for name, each in inner.items()}
    return kind.__tensor_unflatten__(made, context, shape, stride)


def attributes_in(recipe: Any) -> list[Any]:
    """Return the classes in a recipe with their attributes other than tensors, which give the parts their meaning."""
    steps = [recipe[2]]
    for each in steps:
        steps.extend(filter(None, each[4].values()))
    return [each[:2] for each in steps]


def place_of(tensor: Tensor) -> Tile | None:
    """Return the offsets and sizes of this rank's elements in the whole tensor, or None if it has none."""
    if not is_dtensor(tensor):
        return (0,) * tensor.ndim, tuple(tensor.shape)
    from .dtensor_chunks import chunk_of

    chunk = chunk_of(type(local_of(tensor)).__name__, tensor, _rank_by_mesh(tensor))
    return None if chunk is None else (chunk.offsets, chunk.sizes)


def _rank_by_mesh(tensor: Any) -> int | None:
    """Return this process's rank by a DTensor's mesh if the process group is gone, as in a rescue. Otherwise None."""
    if torch.distributed.is_initialized():
        return None
    coordinate = tensor.device_mesh.get_coordinate()
    return -1 if coordinate is None else int(tensor.device_mesh.mesh[tuple(coordinate)])


def distributed_like(tensor: Tensor) -> Callable[[Tensor], Tensor]:
    """Return a function that wraps a local shard as `tensor` wraps its own. It keeps no reference to the data."""
    if not is_dtensor(tensor):
        return lambda local: local
    # `from_local` would run operators of the subclass, and move a shard that is offloaded to the CPU.
    kind: Any = type(tensor)
    (shard, *others), context = kind.__tensor_flatten__(tensor.detach() if tensor.requires_grad else tensor)
    rest = {name: getattr(tensor, name) for name in others}
    shape = tensor.shape
    stride = tensor.stride()
    return lambda local: kind.__tensor_unflatten__({shard: local, **rest}, context, shape, stride)


def new_like(tensor: Tensor, create: Callable[[Tensor], Tensor] = torch.empty_like) -> Tensor:
    """Return `create(tensor)` without an operator of DTensor, which takes milliseconds for each new shape and mesh."""
    return distributed_like(tensor)(create(local_of(tensor)))


def plain_parts(tensor: Tensor) -> list[Tensor]:
    """Return the plain tensors that hold this rank's data of any tensor, DTensor or subclass. Nothing is copied."""
    if type(tensor) in PLAIN_TENSOR_TYPES or not _wraps(tensor := local_of(tensor)):
        return [tensor]
    found: dict[str, Tensor] = {}
    _split(tensor, "", found)
    return [part for each in found.values() for part in plain_parts(each)]


def is_autograd_leaf(tensor: Tensor) -> bool:
    """Like `tensor.is_leaf`, which raises for some views whose base has changed, such as the weights of FSDP1."""
    try:
        return tensor.is_leaf
    except RuntimeError:
        return False


def address_of(tensor: Tensor) -> int:
    """Return where this rank's data of a tensor starts, or 0 if it has no memory of its own."""
    is_plain = type(tensor) in PLAIN_TENSOR_TYPES
    if (not is_plain and is_lazy(tensor)) or tensor.is_nested or tensor.layout is not torch.strided:
        return 0
    parts = (tensor,) if is_plain else plain_parts(tensor)
    try:
        return parts[0].data_ptr() if parts else 0
    except RuntimeError:  # it has escaped from `vmap`, or a CUDA graph has taken its memory back
        return 0
