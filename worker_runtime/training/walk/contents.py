"""Notices that the contents of a tensor, an array, a random generator, an iterator or a bulk container have changed.

A *quick* look samples only buffers and written tensors, so the data's size does not matter. A step leaves out those
that would make it wait for a GPU again and again, and keeps `BoundarySamples` of them instead.
A *thorough* look is for a checkpoint. It reads everything up to a `_Budget`, and a sample of the rest.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import compress, islice
from operator import is_
from typing import Any

import numpy as np
import torch
from torch import Tensor
from xxhash import xxh3_64_intdigest

from ....checkpoint_io.format.sidecar import SMALL_BYTES
from ....checkpoint_io.random_state import digest_of, get_state
from ....checkpoint_io.state.comparing import blocks_of, bytes_of, sample_of
from ....checkpoint_io.state.dtensors import local_of
from ....checkpoint_io.state.objects.iterators import position_of
from ....checkpoint_io.state.objects.nodes import Form, Node, builtin_of, class_of, is_a, is_same, items_in, items_of
from ....checkpoint_io.state.subclasses import PLAIN_TENSOR_TYPES, address_of, plain_parts

ITEMS = 200_000
"""Of a longer container, only the length and a sample are compared, and a change cannot be saved."""
_SAMPLE = 64
_ARRAY_SAMPLE = 4096
_QUICK_BYTES = 4096
_BOUNDARY_BYTES = 1024


class _Budget:
    """Limits what a thorough look reads in the CPU's memory, because a dataset may have thousands of large parts."""

    def __init__(self) -> None:
        self._bytes = 256 << 20
        self._items = 5 * ITEMS

    def spend_bytes(self, count: int) -> bool:
        is_granted = count <= min(self._bytes, 64 << 20)
        self._bytes -= count * is_granted
        return is_granted

    def spend_items(self, count: int) -> bool:
        is_granted = count <= min(self._items, ITEMS)
        self._items -= count * is_granted
        return is_granted


class Contents:
    """The contents of a node's object as they were built.

    Attributes:
        has_changed: Stays true once a look has found a change.
    """

    def __init__(self, node: Node) -> None:
        self.node = node
        self.has_changed = False

    def is_due_in_step(self) -> bool:
        """Whether a step that follows the node takes a quick look."""
        return not self.has_changed

    def look(self, *, is_thorough: bool) -> None:
        """Update `has_changed`."""
        if not self.has_changed:
            self.has_changed = self._differs(is_thorough=is_thorough)

    def _differs(self, *, is_thorough: bool) -> bool:
        raise NotImplementedError


class TensorContents(Contents):
    """A write is not yet a change, because DDP broadcasts every buffer in every step."""

    def __init__(self, node: Node, budget: _Budget) -> None:
        super().__init__(node)
        self._signs = _signs(node.value)
        self._is_rewritten = False
        """Whether a write has left the contents as they were. Only a thorough look reads more than a sample then."""
        self.sample = b""
        """All bytes of a small tensor, or a sample of a large one. `read_samples` sets it."""
        self.present_sample: bytes | None = None
        """Set just before a look, if several tensors were read at once."""
        self._sum: int | None = None
        """The checksum of a large constant. Without one, any write counts as a change."""
        if _is_large_constant(node.value) and (not node.value.is_cpu or budget.spend_bytes(node.value.nbytes)):
            self._sum = _sum_of(node.value)

    def is_due_in_step(self) -> bool:
        return not self.has_changed and self._was_written() and (self.node.value.is_cpu or not self._is_rewritten)

    def is_volatile(self) -> bool:
        """Whether any step may write it. DDP's broadcast leaves no sign in a buffer, and garbage if it is aborted."""
        return self._is_rewritten or self.node.keys[-2:-1] == ("_buffers",)

    def needs_sample(self) -> bool:
        """Whether a quick look reads it."""
        return self.is_volatile() or self._was_written()

    def _was_written(self) -> bool:
        tensor = self.node.value
        signs = _signs(tensor)
        if signs == self._signs:
            return False
        is_moved = signs[1] == self._signs[1] and has_data(tensor) and _is_in_shared_memory(tensor)
        return not is_moved  # torch moves a tensor there for a spawned worker

    def _differs(self, *, is_thorough: bool) -> bool:
        tensor = self.node.value
        if not is_thorough and not self.needs_sample():
            return False
        was_written = self._was_written()
        present = self.present_sample
        self.present_sample = None
        if present is None:
            (present,) = read_samples([tensor])
        was_rewritten = self._is_rewritten
        self._signs = _signs(tensor)
        self._is_rewritten = was_rewritten or was_written
        if present != self.sample:
            return True
        if not is_thorough and (was_rewritten or not was_written):
            return False
        if self._sum is not None:
            return has_data(tensor) and _sum_of(tensor) != self._sum
        return was_written and not (has_data(tensor) and local_of(tensor).nbytes <= SMALL_BYTES)


def _is_in_shared_memory(tensor: Any) -> bool:
    return class_of(tensor) is Tensor and tensor.is_cpu and tensor.is_shared()


def _signs(tensor: Any) -> tuple[int, int]:
    """A write through `.data` leaves no sign."""
    if tensor.is_inference():
        return address_of(tensor), 0
    return address_of(tensor), tensor._version


def _is_large_constant(tensor: Tensor) -> bool:
    return not is_a(tensor, torch.nn.Parameter) and has_data(tensor) and local_of(tensor).nbytes > SMALL_BYTES


def _sum_of(tensor: Tensor) -> int:
    total = 0
    for block in (bytes_of(block) for part in plain_parts(local_of(tensor)) for block in blocks_of(part)):
        if block.is_cpu:
            total = xxh3_64_intdigest(block.numpy().data, total)
        elif len(block) % 8 or block.storage_offset() % 8:
            total += int(block.sum())
        else:
            total += int(block.view(torch.int64).sum())
    return total


def has_data(tensor: Tensor) -> bool:
    """Return whether a tensor is dense and has its memory, which FSDP frees."""
    if not address_of(tensor) or tensor.is_meta or tensor.is_quantized:
        return False
    return all(part.untyped_storage().nbytes() for part in plain_parts(local_of(tensor)))


def read_samples(tensors: Sequence[Tensor]) -> list[bytes]:
    """Return the bytes of each small tensor, with one copy from each device, and a sample of each large one."""
    found = [b""] * len(tensors)
    small: dict[torch.device, dict[int, Tensor]] = {}
    for number, tensor in enumerate(tensors):
        if not has_data(tensor):
            continue
        if type(tensor) in PLAIN_TENSOR_TYPES and tensor.nbytes <= SMALL_BYTES:
            small.setdefault(tensor.device, {})[number] = bytes_of(tensor)
        else:
            found[number] = sample_of(tensor)
    for parts in small.values():
        data = torch.cat(list(parts.values())).cpu().numpy().tobytes()
        begin = 0
        for number, part in parts.items():
            found[number] = xxh3_64_intdigest(data[begin : begin + len(part)]).to_bytes(8)
            begin += len(part)
    return found


class BoundarySamples:
    """Samples volatile tensors with one operation per device. The samples stay there, and only a fault reads them.

    They show that a tensor was as built at the step boundary, whatever the interrupted step has left in it. An example
    is a count of each expert's tokens, which every update sets to zero again.
    """

    def __init__(self, watched: Iterable[Contents]) -> None:
        """watched: have just been looked at."""
        self._views: dict[torch.device, dict[Node, Tensor]] = {}
        self._storages: list[torch.UntypedStorage] = []
        for contents in watched:
            tensor = contents.node.value
            if contents.has_changed or not isinstance(contents, TensorContents) or not contents.is_volatile():
                continue
            if type(tensor) is Tensor and has_data(tensor) and tensor.is_contiguous():
                view = bytes_of(tensor)[:: tensor.nbytes // _BOUNDARY_BYTES | 1]
                self._views.setdefault(tensor.device, {})[contents.node] = view
                self._storages.append(view.untyped_storage())
        self._built = self.take() if self._views else []

    def take(self) -> list[Tensor]:
        if not all(map(torch.UntypedStorage.nbytes, self._storages)):  # offloading frees a tensor's memory
            return []
        return [torch.cat(list(views.values())) for views in self._views.values()]

    def changed(self, samples: list[Tensor]) -> Iterator[Node]:
        """Yield the tensors that were not as built in a result of `take`."""
        for views, built, sample in zip(self._views.values(), self._built, samples, strict=False):
            differences = built.cpu().ne(sample.cpu()).split_with_sizes(list(map(len, views.values())))
            yield from compress(views, map(Tensor.any, differences))


class ArrayContents(Contents):
    def __init__(self, node: Node, budget: _Budget) -> None:
        super().__init__(node)
        array = node.value
        self._is_read = array.flags.writeable and not is_a(array, np.memmap)
        """A mapped file keeps its own contents."""
        self._is_sampled = self._is_read and not budget.spend_bytes(array.nbytes)
        self._digest = self._present_digest()

    def _differs(self, *, is_thorough: bool) -> bool:
        return (is_thorough or self.node.value.nbytes <= _QUICK_BYTES) and self._present_digest() != self._digest

    def _present_digest(self) -> int:
        array = self.node.value
        if not self._is_read:
            return 0
        if self._is_sampled:
            array = array.flat[:: array.size // _ARRAY_SAMPLE | 1]
        if array.dtype.hasobject:
            return xxh3_64_intdigest(array.tobytes())
        return xxh3_64_intdigest(np.asarray(array).ravel("K").view(np.uint8).data)


class PositionContents(Contents):
    """Compares the position of a random generator or an iterator."""

    def __init__(self, node: Node) -> None:
        super().__init__(node)
        self._position = self._present_position()

    def _differs(self, *, is_thorough: bool) -> bool:
        return self._present_position() != self._position

    def _present_position(self) -> object:
        if self.node.form is Form.ITERATOR:
            return position_of(self.node.value)
        return digest_of(get_state(self.node.value))


class BulkContents(Contents):
    """Compares the items by identity. A change inside an item goes unnoticed.

    Attributes:
        was_empty: Whether its items were None, as those of a cache are.
    """

    def __init__(self, node: Node, budget: _Budget) -> None:
        super().__init__(node)
        self._sample = sample_items(node.value)
        self._items: list[Any] = []
        if budget.spend_items(len(node.value)):
            self._items = _all_items(node.value)
        self.was_empty = all(item is None for item in self._sample[1:])

    def _differs(self, *, is_thorough: bool) -> bool:
        differs = not are_same(self._sample, sample_items(self.node.value))
        if is_thorough and self._items and not differs:
            differs = not are_same(self._items, _all_items(self.node.value))
        if differs:
            self._sample = []
            self._items = []
        return differs


def sample_items(container: Any) -> list[Any]:
    """Return the length of a container and a few of its items."""
    kind = builtin_of(container)
    count = kind.__len__(container)
    if is_a(container, list | tuple):
        return [count, *kind.__getitem__(container, slice(None, None, count // _SAMPLE + 1))]
    if is_a(container, dict):
        return [count, *islice(kind.values(container), _SAMPLE)]
    return [count, *islice(kind.__iter__(container), _SAMPLE)]


def _all_items(container: Any) -> list[Any]:
    if is_a(container, dict):
        entries = items_of(container)
        return [*entries, *entries.values()]
    return items_in(container)


def are_same(old: Sequence[Any], new: Sequence[Any]) -> bool:
    return len(old) == len(new) and (all(map(is_, old, new)) or all(map(is_same, old, new)))


def watch_all(nodes: Iterable[Node]) -> list[Contents]:
    """Begin to watch the contents of those nodes that have any."""
    budget = _Budget()
    kinds = {Form.TENSOR: TensorContents, Form.ARRAY: ArrayContents, Form.BULK: BulkContents}
    watched: list[Contents] = []
    for node in nodes:
        if node.form in (Form.GENERATOR, Form.ITERATOR):
            watched.append(PositionContents(node))
        elif node.form in kinds:
            watched.append(kinds[node.form](node, budget))
    tensors = [contents for contents in watched if isinstance(contents, TensorContents)]
    for contents, sample in zip(tensors, read_samples([contents.node.value for contents in tensors]), strict=True):
        contents.sample = sample
    return watched


def look_at_all(watched: Iterable[Contents], *, is_thorough: bool) -> None:
    """Update `has_changed` of each."""
    unchanged = [contents for contents in watched if not contents.has_changed]
    tensors = [contents for contents in unchanged if isinstance(contents, TensorContents)]
    if not is_thorough:
        tensors = [contents for contents in tensors if contents.needs_sample()]
    for contents, sample in zip(tensors, read_samples([contents.node.value for contents in tensors]), strict=True):
        contents.present_sample = sample
    for contents in unchanged:
        contents.look(is_thorough=is_thorough)
