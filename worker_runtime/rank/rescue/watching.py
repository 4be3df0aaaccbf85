"""Detects changes to the tensors that a snapshot keeps by reference, between the step boundary and a fault.

Hashing them in every step would cost as much as a checkpoint. Three cheaper checks are combined:

- The identity and the version counter of every parameter and large tensor, which miss writes through `.data`. An
  optimizer's state is reset or offloaded as a whole, so that of some parameters stands for all.
- The address and a sample of some representative tensors, or in a *thorough* watch of all the above. They miss such a
  write to other tensors or elements.
- A hash of the large buffers, which must not change at all, at the first update of a round and after a fault. Their
  version counters are useless, because DDP broadcasts them in each forward pass.
"""

import sys
from collections.abc import Iterable, Sequence
from itertools import islice
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from xxhash import xxh3_64_intdigest

from ....checkpoint_io.restore.allocate import tensors_held_by
from ....checkpoint_io.state.dtensors import is_dtensor
from ...results.reading import read
from ...results.signature import signature
from .naming import name_of
from .sampling import first_differing, representatives, samples_of, spread
from .snapshot import ModuleParts, Snapshot, hash_array, is_copied
from .transfers import Reader, await_pinned, read_bytes

WATCHED_STATES = 8
"""The number of parameters whose optimizer state is watched."""

_FLOATS = (torch.float16, torch.bfloat16, torch.float32, torch.float64)
_ORDINARY_TYPES = frozenset({Tensor, nn.Parameter})


class _Samples:
    """The addresses and the samples of some tensors at one moment."""

    def __init__(self, tensors: list[Tensor], reader: Reader = read_bytes) -> None:
        parts = _readable(tensors)
        await_pinned(parts)
        self._tensors = tensors
        self._addresses = [part.data_ptr() for part in parts]
        self.values = reader(samples_of(parts))

    def have_changed(self) -> bool:
        now = _Samples(self._tensors)
        return now._addresses != self._addresses or now.values != self.values

    def changed_tensor(self) -> Tensor | None:
        """Return a tensor whose address or sample has changed, if the change can be attributed to one."""
        owned = [(tensor, part) for tensor in self._tensors for part in _readable([tensor])]
        if len(owned) != len(self._addresses):
            return None
        for (tensor, part), address in zip(owned, self._addresses, strict=True):
            if part.data_ptr() != address:
                return tensor
        differing = first_differing([part for _, part in owned], b"".join(self.values), sample(self._tensors))
        return next((tensor for tensor, part in owned if part is differing), None)


class TensorWatch:
    """The evidence about a snapshot's referenced tensors and arrays."""

    def __init__(self, snapshot: Snapshot, reader: Reader = read_bytes, *, is_thorough: bool) -> None:
        self._snapshot = snapshot
        self._tensors = referenced(snapshot, WATCHED_STATES)
        self._versions = versions(self._tensors)
        self._optimized = _optimized(snapshot)
        sampled = representatives([*snapshot.large, *large_buffers(snapshot).values()])
        for owner in snapshot.objects:
            if isinstance(owner, Optimizer):
                _collect(spread(owner.state.values(), 1), sampled)
            else:
                sampled += owner.sampled
        self._samples = [_Samples(sampled, reader)]
        if is_thorough:
            self._samples.append(_Samples(self._tensors, reader))

    @property
    def fingerprint(self) -> int:
        """A hash that is equal on replicas, even if only one of their watches is thorough."""
        return xxh3_64_intdigest(b"".join(self._samples[0].values), sum(self._snapshot.array_hashes))

    def was_written(self) -> bool:
        """Return whether a version counter has changed. Unlike `changed`, this never waits for a device."""
        return versions(self._tensors) != self._versions

    def has_other_samples(self) -> bool:
        return any(samples.have_changed() for samples in self._samples)

    def changed(self) -> str | None:
        """Return a phrase for a tensor or an array that has changed, or None."""
        snapshot = self._snapshot
        tensors = referenced(snapshot, WATCHED_STATES)
        if list(map(id, tensors + _optimized(snapshot))) != list(map(id, self._tensors + self._optimized)):
            return "the tensors of an optimizer"
        for tensor, old, new in zip(tensors, self._versions, versions(tensors), strict=True):
            if old != new:
                return name_of(tensor, snapshot)
        for array, digest in zip(snapshot.arrays, snapshot.array_hashes, strict=True):
            if hash_array(array) != digest:
                return name_of(array, snapshot)
        for samples in self._samples:
            if samples.have_changed():
                changed = samples.changed_tensor()
                if changed is None:
                    return "the storage of its tensors"
                return name_of(changed, snapshot)
        return None


def hash_samples(snapshot: Snapshot) -> int:
    """Hash a sample of every tensor that a snapshot does not copy."""
    return xxh3_64_intdigest(sample([*referenced(snapshot), *large_buffers(snapshot).values()]))


def sample(tensors: list[Tensor]) -> bytes:
    return b"".join(_Samples(tensors).values)


def referenced(snapshot: Snapshot, states: int = sys.maxsize) -> list[Tensor]:
    """Return the large tensors and parameters of a snapshot, and each optimizer's state for `states` parameters."""
    tensors = list(snapshot.large)
    for each in snapshot.objects:
        if isinstance(each, Optimizer):
            _collect(spread(each.state.values(), states), tensors)
        else:
            tensors += each.parameters
    return tensors


def _collect(values: Iterable[Any], tensors: list[Tensor]) -> None:
    for item in values:
        if isinstance(item, dict):
            _collect(cast("Any", item).values(), tensors)
        elif isinstance(item, Tensor):
            tensors.append(item)
        elif isinstance(item, list | tuple):
            _collect(cast("Any", item), tensors)


def _optimized(snapshot: Snapshot) -> list[Tensor]:
    parameters: list[Tensor] = []
    for owner in snapshot.objects:
        if isinstance(owner, Optimizer):
            for group in owner.param_groups:
                parameters += group["params"]
    return parameters


def large_buffers(snapshot: Snapshot) -> dict[tuple[int, str], Tensor]:
    return {
        (number, name): buffer
        for number, parts in enumerate(snapshot.objects)
        if isinstance(parts, ModuleParts)
        for name, (owner, key) in parts.buffers.items()
        if (buffer := owner._buffers.get(key)) is not None and not is_copied(buffer)
    }


def hash_large_buffers(snapshot: Snapshot) -> list[tuple[str, int]]:
    """Return the name and the hash of each buffer that a snapshot does not copy."""
    return [(name, hash_whole([each])) for (_, name), each in large_buffers(snapshot).items()]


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
    return sample([each for each in ends if each is not None])


def host_bytes(snapshot: Snapshot) -> int:
    return sum(each.nbytes for each in _readable(referenced(snapshot)) if each.is_cpu)


def gradients_of(snapshot: Snapshot) -> list[Tensor]:
    tensors = referenced(snapshot)
    for wrapper in snapshot.wrappers.values():
        tensors += tensors_held_by(wrapper)
    distinct = {id(each): each for each in tensors}.values()  # several entries of a state hold the same parameters
    return [each.grad for each in distinct if isinstance(each, nn.Parameter) and each.grad is not None]


def hash_whole(tensors: Sequence[Tensor]) -> int:
    """Return a 63-bit hash of the shapes and all bits of the tensors' local parts."""
    parts = _readable(tensors)
    values = read([signature(each) for each in parts])
    return xxh3_64_intdigest(f"{[(each.dtype, each.shape) for each in parts]} {values}".encode()) >> 1


def hash_separately(tensors: Sequence[Tensor]) -> list[int]:
    """Like `hash_whole`, with one hash for each tensor. It waits only once for each device."""
    groups = [_readable([tensor]) for tensor in tensors]
    values = iter(read([signature(part) for parts in groups for part in parts]))
    hashes: list[int] = []
    for parts in groups:
        shapes = [(part.dtype, part.shape) for part in parts]
        hashes.append(xxh3_64_intdigest(f"{shapes} {list(islice(values, len(parts)))}".encode()) >> 1)
    return hashes


def _readable(tensors: Iterable[Tensor]) -> list[Tensor]:
    """Return the plain tensors that hold the data, such as a DTensor's shard, or the codes of a quantized tensor."""
    parts: list[Tensor] = []
    for tensor in tensors:
        if type(tensor) not in _ORDINARY_TYPES:
            parts += _readable(_inner_tensors(tensor))
        elif tensor.is_sparse:
            sparse: Any = tensor
            parts += _readable([sparse._indices(), sparse._values()])
        elif tensor.layout is not torch.strided or not tensor.untyped_storage().data_ptr():
            continue  # FSDP frees the storage of the parameters that it has gathered
        elif tensor.is_quantized:
            parts.append(tensor.int_repr())
        else:
            parts.append(tensor)
    return parts


def _inner_tensors(tensor: Any) -> list[Tensor]:
    """Remove one level of wrapping."""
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
