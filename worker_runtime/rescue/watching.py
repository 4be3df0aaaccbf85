"""Detects changes to the tensors that a snapshot keeps by reference, between the step boundary and a fault.

Hashing them in every step would cost as much as a checkpoint. Three cheaper checks are combined:

- The identity, the address and the version counter of every tensor. They miss writes through `.data`.
- A sample of every tensor, spread over its rows and columns. It misses such a write to a few other elements.
- A hash of the large buffers, which must not change at all, at the first update of a round and after a fault. Their
  version counters are useless, because DDP broadcasts them in each forward pass.
"""

from collections.abc import Iterable, Sequence
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from xxhash import xxh3_64_intdigest

from ...checkpoint_io.restore.allocate import tensors_held_by
from ..results.reading import read
from ..results.signature import signature
from .sampling import sample
from .snapshot import ModuleParts, Snapshot, is_copied

_FLOATS = (torch.float16, torch.bfloat16, torch.float32, torch.float64)
_ORDINARY_TYPES = (Tensor, nn.Parameter)


class TensorWatch:
    """The evidence about a snapshot's referenced tensors.

    fingerprint: a hash of the samples, which is equal on replicas.
    """

    def __init__(self, snapshot: Snapshot) -> None:
        self._tensors = referenced(snapshot)
        parts = _readable(self._tensors)
        self._versions = versions(self._tensors)
        self._addresses = [each.data_ptr() for each in parts]
        self._optimized = [[id(each) for each in group["params"]] for group in _parameter_groups(snapshot)]
        self.fingerprint = xxh3_64_intdigest(sample([*parts, *_readable(_large_buffers(snapshot).values())]))

    def was_written(self) -> bool:
        """Return whether a version counter has changed. Unlike `changed`, this never waits for a device."""
        return versions(self._tensors) != self._versions

    def changed(self, snapshot: Snapshot) -> str:
        """Return a phrase for a tensor of `snapshot` that has changed, or an empty string."""
        now = TensorWatch(snapshot)
        if list(map(id, now._tensors)) != list(map(id, self._tensors)) or now._optimized != self._optimized:
            return "the tensors of an optimizer"
        for tensor, old, new in zip(self._tensors, self._versions, now._versions, strict=True):
            if old != new:
                return _describe(tensor, snapshot)
        is_same = (now.fingerprint, now._addresses) == (self.fingerprint, self._addresses)
        return "" if is_same else "a parameter or another large tensor"


def referenced(snapshot: Snapshot) -> list[Tensor]:
    """Return the parameters, the optimizers' tensors, and the other large tensors of a snapshot."""
    tensors = list(snapshot.large)
    for each in snapshot.objects:
        if isinstance(each, Optimizer):
            _collect(each.state.values(), tensors)
        else:
            tensors += each.parameters
    return tensors


def _collect(values: Iterable[Any], tensors: list[Tensor]) -> None:
    for each in values:
        if type(each) is dict:
            _collect(cast("Any", each).values(), tensors)
        elif isinstance(each, Tensor):
            tensors.append(each)
        elif isinstance(each, list | tuple | dict):
            _collect(cast("Any", each).values() if isinstance(each, dict) else cast("Any", each), tensors)


def _parameter_groups(snapshot: Snapshot) -> list[Any]:
    return [group for each in snapshot.objects if isinstance(each, Optimizer) for group in each.param_groups]


def _large_buffers(snapshot: Snapshot) -> dict[tuple[int, str], Tensor]:
    return {
        (number, name): buffer
        for number, parts in enumerate(snapshot.objects)
        if isinstance(parts, ModuleParts)
        for name, (owner, key) in parts.buffers.items()
        if (buffer := owner._buffers.get(key)) is not None and not is_copied(buffer)
    }


def hash_large_buffers(snapshot: Snapshot) -> list[tuple[str, int]]:
    """Return the name and the hash of each buffer that a snapshot does not copy."""
    return [(name, hash_whole([each])) for (_, name), each in _large_buffers(snapshot).items()]


def hash_inputs(snapshot: Snapshot, large_buffers: list[tuple[str, int]]) -> int:
    """Hash the tensors that an update reads, and the large buffers. Ranks with the same hash are replicas."""
    tensors = referenced(snapshot)
    held = [each for wrapper in snapshot.wrappers.values() for each in tensors_held_by(wrapper)]
    return xxh3_64_intdigest(f"{hash_whole([*tensors, *_gradients([*tensors, *held])])} {large_buffers}".encode()) >> 1


def has_nan(snapshot: Snapshot) -> bool:
    parts = (each for each in _readable(referenced(snapshot)) if each.numel() and each.dtype in _FLOATS)
    return any(read([each.detach().amax().isnan() for each in parts]))


def are_zero(tensors: Sequence[Tensor]) -> bool:
    """Whether all elements are zero. A sample is no proof, because an embedding's gradient has few other elements."""
    parts = _readable(tensors)
    if any(tensor.layout is not torch.strided for tensor in tensors) or sample(parts).strip(b"\0"):
        return False
    return not any(read([part.any() for part in parts]))


def sample_trained(snapshot: Snapshot) -> bytes:
    """Sample the first and last trained parameter of each module, which shows whether other weights are swapped in."""
    orders = (order for parts in snapshot.modules for order in (parts.parameters, reversed(parts.parameters)))
    ends = (next((each for each in order if each.requires_grad), None) for order in orders)
    return sample(_readable(each for each in ends if each is not None))


def host_bytes(snapshot: Snapshot) -> int:
    return sum(each.nbytes for each in _readable(referenced(snapshot)) if each.is_cpu)


def _gradients(tensors: Iterable[Tensor]) -> list[Tensor]:
    distinct = {id(each): each for each in tensors}.values()  # several entries of a state hold the same parameters
    return [each.grad for each in distinct if isinstance(each, nn.Parameter) and each.grad is not None]


def hash_whole(tensors: Sequence[Tensor]) -> int:
    """Return a 63-bit hash of the shapes and all bits of the tensors' local parts."""
    parts = _readable(tensors)
    values = read([signature(each) for each in parts])
    return xxh3_64_intdigest(f"{[(each.dtype, each.shape) for each in parts]} {values}".encode()) >> 1


def _readable(tensors: Iterable[Any]) -> list[Tensor]:
    """Return the plain tensors that hold the data, such as a DTensor's shard, or the codes of a quantized tensor."""
    parts: list[Tensor] = []
    for each in tensors:
        if type(each) not in _ORDINARY_TYPES:
            parts += _readable(_inner_tensors(each))
        elif each.layout is not torch.strided:
            parts += _readable([each._values()] if each.is_sparse else [])
        elif each.untyped_storage().data_ptr():  # FSDP frees the storage of the parameters that it has gathered
            parts.append(each.int_repr() if each.is_quantized else each)
    return parts


def _inner_tensors(tensor: Any) -> list[Tensor]:
    inside: list[Any]
    if hasattr(tensor, "__tensor_flatten__"):
        inside = [getattr(tensor, name) for name in tensor.__tensor_flatten__()[0]]
    elif nn.parameter.is_lazy(tensor):
        inside = []
    elif tensor.__torch_dispatch__ is cast("Any", Tensor).__torch_dispatch__:
        inside = [tensor.as_subclass(Tensor)]
    else:
        inside = [each for each in tensor.__dict__.values() if type(each) in _ORDINARY_TYPES]
    return [each for each in inside if isinstance(each, Tensor)]


def versions(tensors: Sequence[Any]) -> list[int]:
    try:
        return [each._version for each in tensors]
    except (RuntimeError, ValueError):  # inference tensors and lazy parameters have no version counter
        return [-1 if nn.parameter.is_lazy(each) or each.is_inference() else each._version for each in tensors]


def _describe(tensor: Tensor, snapshot: Snapshot) -> str:
    modules = (each.module for each in snapshot.objects if isinstance(each, ModuleParts))
    names = (name for module in modules for name, each in module.named_parameters() if each is tensor)
    return next((f"the parameter {name!r}" for name in names), f"a tensor of shape {list(tensor.shape)}")
