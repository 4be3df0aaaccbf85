"""Cuts a model's sharded state dict down to the weights that this rank updates.

Megatron's distributed optimizer keeps the weights in flat buckets, of which each data-parallel rank updates one range.
With `overlap_param_gather`, the other ranges stay stale until the next forward pass, and after a fault no all-gather
works. So each rank saves only its own range, as rectangular blocks of the tensors. Together the blocks are the current
weights in Megatron's ordinary format, and a rank copies only its share of them. A restore ends with an all-gather.
"""

from bisect import bisect_right
from collections.abc import Iterator
from dataclasses import replace
from importlib import import_module
from math import prod
from typing import Any, NamedTuple

from torch import Tensor

from ...checkpoint_io.state.flatten import MEGATRON

Block = tuple[tuple[int, int], ...]
"""The start and the end along each axis."""


def blocks_of(shape: tuple[int, ...], start: int, end: int) -> Iterator[Block]:
    """Yield the blocks that hold the elements from `start` up to `end` of a row-major tensor."""
    if start < end and not shape:
        yield ()
    row = prod(shape[1:])
    while start < end and shape:
        index, inside = divmod(start, row)
        if not inside and end - start >= row:
            yield ((index, end // row), *((0, size) for size in shape[1:]))
            start = end // row * row
        else:
            stop = min(end - index * row, row)
            yield from (((index, index + 1), *rest) for rest in blocks_of(shape[1:], inside, stop))
            start = index * row + stop


class _Bucket(NamedTuple):
    """The addresses at which a bucket of weights starts and ends, and this rank's part of it."""

    start: int
    end: int
    own: Tensor


class OwnWeights:
    """This rank's ranges of the weights, given the model's chunks.

    A model that is only evaluated is not wrapped in Megatron's `DistributedDataParallel`, and has no ranges.
    """

    def __init__(self, model: list[Any]) -> None:
        self._megatron: Any = import_module(MEGATRON)
        self._buckets: list[_Bucket] = []
        self._numel = 0
        self._chunks = [chunk for chunk in model if hasattr(chunk, "expert_parallel_buffers")]
        for buffer in (each for chunk in self._chunks for each in (*chunk.buffers, *chunk.expert_parallel_buffers)):
            group = buffer.data_parallel_group
            for bucket in buffer.buckets:
                data = bucket.param_data
                own = data.view(group.size(), -1)[group.rank()].data  # without the all-gather's version counter
                self._buckets.append(_Bucket(data.data_ptr(), data.data_ptr() + data.nbytes, own))
                self._numel += sum(each.numel() for each in bucket.params)
        self._buckets.sort(key=lambda each: each.start)

    def tensors(self) -> list[Tensor]:
        return [each.own for each in self._buckets]

    def gather(self) -> None:
        """Fetch the other ranks' ranges. This is a collective call."""
        for chunk in self._chunks:
            chunk.start_param_sync(force_sync=True)

    def cut(self, entries: dict[str, Any]) -> dict[str, Any]:
        """Return the model's sharded state dict with only this rank's blocks. Frozen weights and buffers stay whole."""
        return {name: self._cut_entry(each) if self._bucket_of(each) else each for name, each in entries.items()}

    def ranges(self, entries: dict[str, Any]) -> dict[tuple[str, tuple[int, ...]], tuple[int, int]] | None:
        """Return this rank's range of each piece, by key and offset. None if the pieces are no views of all weights."""
        pieces = [piece for each in entries.values() if self._bucket_of(each) for piece in self._pieces_of(each)]
        if not all(self._bucket_of(each) and each.data.is_contiguous() for each in pieces):
            return None
        if sum({each.data.data_ptr(): each.data.numel() for each in pieces}.values()) != self._numel:
            return None
        return {(each.key, tuple(each.global_offset)): self._range_of(each) for each in pieces}

    def _cut_entry(self, entry: Any) -> Any:
        blocks = [block for piece in self._pieces_of(entry) for block in self._blocks_of(piece)]

        def build(*arguments: object) -> list[Any]:
            return blocks

        def merge(loaded: object) -> Tensor:
            return entry.data

        return self._megatron.ShardedTensorFactory(entry.key, entry.data, build, merge)

    def _pieces_of(self, entry: Any) -> list[Any]:
        if not isinstance(entry, self._megatron.ShardedTensorFactory):
            return [entry]
        return list(import_module("megatron.core.dist_checkpointing.dict_utils").nested_values([entry.build()]))

    def _bucket_of(self, entry: object) -> _Bucket | None:
        data = getattr(entry, "data", None)
        if not isinstance(entry, self._megatron.ShardedBase) or not isinstance(data, Tensor):
            return None
        at = bisect_right(self._buckets, data.data_ptr(), key=lambda each: each.start) - 1
        return self._buckets[at] if at >= 0 and data.data_ptr() < self._buckets[at].end else None

    def _range_of(self, piece: Any) -> tuple[int, int]:
        bucket = self._bucket_of(piece)
        assert bucket is not None
        first = (bucket.own.data_ptr() - piece.data.data_ptr()) // piece.data.element_size()
        start = max(first, 0)
        end = min(first + bucket.own.numel(), piece.data.numel())
        return (start, end) if start < end else (0, 0)

    def _blocks_of(self, piece: Any) -> Iterator[Any]:
        for block in blocks_of(tuple(piece.data.shape), *self._range_of(piece)):
            data = piece.data.detach()[tuple(slice(*each) for each in block)]
            starts = [0] * piece.prepend_axis_num + [start for start, _ in block]
            offset = tuple(map(sum, zip(piece.global_offset, starts, strict=True)))
            yield replace(
                piece, data=data, local_shape=tuple(data.shape), global_offset=offset, axis_fragmentations=None
            )
