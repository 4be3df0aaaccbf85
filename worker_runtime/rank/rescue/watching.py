"""Detects changes to the tensors that a snapshot keeps by reference, between the step boundary and a fault.

Hashing them in every step would cost as much as a checkpoint. Three cheaper checks are combined:

- The identity, the address and the version counter of every tensor. They miss writes through `.data`.
- A sample of every tensor, spread over its rows and columns. It misses such a write to a few other elements.
- A hash of the large buffers, which must not change at all, at the first update of a round and after a fault. Their
  version counters are useless, because DDP broadcasts them in each forward pass.
"""

from collections.abc import Iterable, Sequence
from itertools import chain
from operator import attrgetter
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from xxhash import xxh3_64_intdigest

from ....checkpoint_io.restore.allocate import tensors_held_by
from ....checkpoint_io.state.dtensors import is_dtensor
from ...results.reading import read
from ...results.signature import signature
from .sampling import Sampler, has_storage, sample
from .snapshot import ModuleParts, Snapshot, hash_array, is_copied

_FLOATS = (torch.float16, torch.bfloat16, torch.float32, torch.float64)
_ORDINARY_TYPES = frozenset({Tensor, nn.Parameter})
_KIND = attrgetter("layout", "is_quantized")
_DENSE = (torch.strided, False)
_DICT_VALUES: Any = vars(dict)["values"]


class TensorWatch:
    """The evidence about a snapshot's referenced tensors.

    fingerprint: a hash of the samples, which is equal on replicas.
    """

    def __init__(self, snapshot: Snapshot, sampler: Sampler | None = None) -> None:
        """sampler: the one that the previous step has used, which saves time."""
        if sampler is None:
            sampler = Sampler()
        self._sampler = sampler
        self._tensors = referenced(snapshot)
        self._versions = versions(self._tensors)
        self._optimized = [list(map(id, group["params"])) for group in _parameter_groups(snapshot)]
        parts = _plain(self._tensors)
        buffers = _plain(list(_large_buffers(snapshot).values()))
        self.fingerprint = xxh3_64_intdigest(sampler.sample(parts + buffers))
        self._addresses = sampler.addresses[: len(parts)]

    def was_written(self) -> bool:
        """Return whether a version counter has changed. Unlike `changed`, this never waits for a device."""
        return versions(self._tensors) != self._versions

    def changed(self, snapshot: Snapshot) -> str:
        """Return a phrase for a tensor of `snapshot` that has changed, or an empty string."""
        now = TensorWatch(snapshot, self._sampler)
        if list(map(id, now._tensors)) != list(map(id, self._tensors)) or now._optimized != self._optimized:
            return "the tensors of an optimizer"
        for tensor, old, new in zip(self._tensors, self._versions, now._versions, strict=True):
            if old != new:
                return _describe(tensor, snapshot)
        for array, digest in zip(snapshot.arrays, snapshot.array_hashes, strict=True):
            if hash_array(array) != digest:
                return f"a NumPy array of shape {list(array.shape)}"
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
    items = list(values)
    kinds = set(map(type, items))
    if kinds == {dict}:  # the usual state of an optimizer needs no loop in Python
        _collect(chain.from_iterable(map(_DICT_VALUES, items)), tensors)
        return
    if all(issubclass(kind, Tensor) for kind in kinds):
        tensors += items
        return
    for item in items:
        if isinstance(item, Tensor):
            tensors.append(item)
        elif isinstance(item, dict):
            _collect(cast("Any", item).values(), tensors)
        elif isinstance(item, list | tuple):
            _collect(cast("Any", item), tensors)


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
    digest = hash_whole([*tensors, *_gradients([*tensors, *held])])
    return xxh3_64_intdigest(f"{digest} {large_buffers} {snapshot.array_hashes}".encode()) >> 1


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


def _readable(tensors: Iterable[Tensor]) -> list[Tensor]:
    return list(filter(has_storage, _plain(list(tensors))))


def _plain(tensors: list[Tensor]) -> list[Tensor]:
    """Return the plain tensors that hold the data, such as a DTensor's shard, or the codes of a quantized tensor."""
    if not _ORDINARY_TYPES.issuperset(map(type, tensors)):
        return _plain(list(chain.from_iterable(map(_inner_tensors, tensors))))
    if set(map(_KIND, tensors)) <= {_DENSE}:
        return tensors
    parts: list[Tensor] = []
    for tensor in tensors:
        if _KIND(tensor) == _DENSE:
            parts.append(tensor)
        elif tensor.is_sparse:
            parts += _plain([cast("Any", tensor)._values()])
        elif tensor.is_quantized and has_storage(tensor):
            parts.append(tensor.int_repr())
    return parts


def _inner_tensors(tensor: Any) -> list[Tensor]:
    """Remove one level of wrapping."""
    if type(tensor) in _ORDINARY_TYPES:
        return [tensor]
    if is_dtensor(tensor):
        return [cast("Any", tensor)._local_tensor]  # several times as fast as `to_local`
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
