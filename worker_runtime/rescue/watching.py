"""Detects changes to the tensors that a snapshot keeps by reference, which must change only inside an update.

Hashing them in every step would cost as much as a checkpoint. Three cheaper checks are combined:

- The version counters of all tensors. They miss writes through `.data`.
- A sample of the elements of a few tensors, different ones in each step. In an *audit*, all tensors are sampled.
- A hash of the large buffers, which must not change at all, at the first update of a round and after a fault.
"""

from collections.abc import Iterable, Sequence
from contextlib import suppress

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from xxhash import xxh3_64_intdigest

from ...checkpoint_io.restore.allocate import address_of, tensors_held_by
from ..results.reading import read
from ..results.signature import local_part, signature
from .snapshot import ModuleParts, Snapshot, is_copied, read_bytes

SAMPLED_TENSORS = 2
"""For each module and optimizer, so that a change of a whole model, such as a moving average, is found at once."""
SAMPLED_OTHERS = 16
"""Of the remaining large tensors, which need not change together."""
SAMPLED_ELEMENTS = 1024
_FLOATS = (torch.float16, torch.bfloat16, torch.float32, torch.float64)


class TensorWatch:
    """The version counters and a sample of a snapshot's referenced tensors, at the end of an update."""

    def __init__(self, snapshot: Snapshot, turn: int | None) -> None:
        """turn: selects the tensors to sample; None samples all."""
        groups = _groups(snapshot)
        self._tensors = tensors = [each for group in groups for each in group]
        self._sampled = tensors
        if turn is not None:
            self._sampled = _some_of(groups[0], SAMPLED_OTHERS, turn)
            self._sampled += [each for group in groups[1:] for each in _some_of(group, SAMPLED_TENSORS, turn)]
        self._addresses = set(map(address_of, snapshot.large))
        self._versions = _versions(tensors)
        self._sample = _sample(self._sampled)

    def changed(self, snapshot: Snapshot) -> str:
        """Return a phrase for a tensor of `snapshot` that has changed, or an empty string."""
        if (versions := _versions(self._tensors)) != self._versions:
            found = zip(self._tensors, self._versions, versions, strict=True)
            return _describe(next(tensor for tensor, then, now in found if then != now), snapshot)
        return "" if self._sample == _sample(self._sampled) else "a parameter or another large tensor"

    def fingerprint(self, snapshot: Snapshot) -> int:
        """Return a number that is equal on replicas at the next update, whose snapshot is `snapshot`."""
        new = [each for each in snapshot.large if address_of(each) not in self._addresses]
        return xxh3_64_intdigest(b"%d %d" % (self._sample, _sample([*_gradients(self._sampled), *new])))


def referenced(snapshot: Snapshot) -> list[Tensor]:
    """Return the parameters, the optimizers' tensors, and the other large tensors of a snapshot."""
    return [each for group in _groups(snapshot) for each in group]


def _groups(snapshot: Snapshot) -> list[list[Tensor]]:
    """Return the other large tensors, followed by those of each module and optimizer."""
    groups = [snapshot.large]
    for each in snapshot.objects:
        if isinstance(each, Optimizer):
            groups.append([value for state in each.state.values() for value in _tensors_in(state)])
        else:
            groups.append(each.parameters)
    return groups


def _some_of(tensors: list[Tensor], count: int, turn: int) -> list[Tensor]:
    stride = max(-(-len(tensors) // count), 1)
    return tensors[turn % stride :: stride]


def _tensors_in(state: object) -> Iterable[Tensor]:
    values: Iterable[object] = getattr(state, "values", tuple)()
    return [value for value in values if isinstance(value, Tensor)]


def hash_large_buffers(snapshot: Snapshot) -> list[tuple[str, int]]:
    """Return the name and the hash of each buffer that a snapshot does not copy."""
    parts = (each for each in snapshot.objects if isinstance(each, ModuleParts))
    buffers = ((name, owner._buffers.get(key)) for each in parts for name, (owner, key) in each.buffers.items())
    return [(name, _hash([each])) for name, each in buffers if each is not None and not is_copied(each)]


def hash_inputs(snapshot: Snapshot, large_buffers: list[tuple[str, int]]) -> int:
    """Hash the tensors that an update reads, and the large buffers. Ranks with the same hash are replicas."""
    tensors = referenced(snapshot)
    held = [each for wrapper in snapshot.wrappers.values() for each in tensors_held_by(wrapper)]
    return xxh3_64_intdigest(f"{_hash([*tensors, *_gradients([*tensors, *held])])} {large_buffers}".encode()) >> 1


def has_nan(snapshot: Snapshot) -> bool:
    parts = (each for each in _readable(referenced(snapshot)) if each.numel() and each.dtype in _FLOATS)
    return any(read([each.amax().isnan() for each in parts]))


def _gradients(tensors: Iterable[Tensor]) -> list[Tensor]:
    return [each.grad for each in tensors if isinstance(each, nn.Parameter) and each.grad is not None]


def _hash(tensors: Sequence[Tensor]) -> int:
    """Return a 63-bit hash of the shapes and all bits of the tensors' local parts."""
    parts = _readable(tensors)
    values = read([signature(each) for each in parts])
    return xxh3_64_intdigest(f"{[(each.dtype, each.shape) for each in parts]} {values}".encode()) >> 1


def _sample(tensors: Sequence[Tensor]) -> int:
    """Hash a piece from the middle of each tensor's memory."""
    pieces: list[Tensor] = []
    for each in _readable(tensors):
        count = each.numel()
        if count > SAMPLED_ELEMENTS and each.is_contiguous():
            start = each.storage_offset() + (count - SAMPLED_ELEMENTS) // 2
            each = each.as_strided((SAMPLED_ELEMENTS,), (1,), start)
        elif count > SAMPLED_ELEMENTS:
            each = each.reshape(-1)[:: count // SAMPLED_ELEMENTS]
        pieces.append(each)
    return xxh3_64_intdigest(b"".join(read_bytes(pieces)))


def _readable(tensors: Sequence[Tensor]) -> list[Tensor]:
    """Return the local parts that have dense data. FSDP frees the storage of the parameters that it has gathered."""
    dense = (each for each in tensors if each.layout is torch.strided and not nn.parameter.is_lazy(each))
    parts = (each if type(each) is Tensor and not each.requires_grad else local_part(each) for each in dense)
    return [each for each in parts if type(each) is Tensor and not each.is_meta and each.untyped_storage().nbytes()]


def _versions(tensors: Sequence[Tensor]) -> list[int]:
    with suppress(RuntimeError):  # inference tensors have no version counter
        return [each._version for each in tensors]  # pyright: ignore[reportPrivateUsage]
    return []


def _describe(tensor: Tensor, snapshot: Snapshot) -> str:
    modules = (each.module for each in snapshot.objects if isinstance(each, ModuleParts))
    names = (name for module in modules for name, each in module.named_parameters() if each is tensor)
    return next((f"the parameter {name!r}" for name in names), f"a tensor of shape {list(tensor.shape)}")
