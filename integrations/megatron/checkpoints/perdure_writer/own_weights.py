"""Cuts a model's sharded state dict down to the weights that this rank updates.

Megatron's distributed optimizer keeps the weights in flat buckets, of which each data-parallel rank updates one range.
With `overlap_param_gather`, the other ranges stay stale until the next forward pass, and after a fault no all-gather
works. So each rank saves only its own range, as rectangular blocks of the tensors. Together the blocks are the current
weights in Megatron's ordinary format, and a rank copies only its share of them. A restore ends with an all-gather.

With `fp8_param_gather`, the buckets hold quantized values or even gradients. Megatron's checkpoints then have bf16
weights, and its load quantizes the optimizer's main weights again. So a bf16 copy of those stands in for each bucket.
"""

from bisect import bisect_right
from collections.abc import Iterator
from copy import copy
from dataclasses import replace
from importlib import import_module
from math import prod
from typing import Any, NamedTuple

import torch
from torch import Tensor

from .....checkpoint_io.state.flatten import MEGATRON
from .version_checks import chunk_names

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

    Attributes:
        live: The ranges that are the model's own memory.
    """

    def __init__(self, model: list[Any]) -> None:
        self._megatron: Any = import_module(MEGATRON)
        self._buckets: list[_Bucket] = []
        self._stand_ins: dict[Any, Tensor] = {}
        """By parameter."""
        self._numel = 0
        self.live: list[Tensor] = []
        self._chunks = [chunk for chunk in model if hasattr(chunk, "expert_parallel_buffers")]
        for chunk in self._chunks:
            for buffer in chunk.buffers + chunk.expert_parallel_buffers:
                for bucket in buffer.buckets:
                    self._add(bucket, buffer.data_parallel_group, chunk.ddp_config)
                    self._numel += sum(each.numel() for each in bucket.params)
        self._buckets.sort(key=lambda each: each.start)

    def _add(self, bucket: Any, group: Any, config: Any) -> None:
        data = bucket.param_data
        if data is None:
            self._add_whole(bucket, group.rank())
            return
        if config.fp8_param_gather and data.dtype != torch.float32:
            data = torch.empty(data.shape, dtype=torch.bfloat16)  # only the pages of the own range get memory
            for parameter, (start, end) in bucket.param_to_index.items():
                self._stand_ins[parameter] = data[start:end].view(parameter.shape)
        own = data.view(group.size(), -1)[group.rank()].data  # without the all-gather's version counter
        if data is bucket.param_data:
            self.live.append(own)
        self._buckets.append(_Bucket(data.data_ptr(), data.data_ptr() + data.nbytes, own))

    def _add_whole(self, bucket: Any, rank: int) -> None:
        """Add weights that have memory of their own. If Muon gathers them late, each is current only on its owner."""
        current = bucket.params
        if bucket.layerwise_params_list:
            current = set(bucket.layerwise_params_list[rank])
        for each in bucket.params_list:
            own = each.data if each in current else torch.empty(0)
            self.live.append(own)
            self._buckets.append(_Bucket(each.data_ptr(), each.data_ptr() + each.nbytes, own))

    def gather(self) -> None:
        """Fetch the other ranks' ranges. This is a collective call."""
        for chunk in self._chunks:
            chunk.start_param_sync(force_sync=True)

    def cut(self, state: dict[str, Any]) -> None:
        """Leave only this rank's blocks of the weights in a sharded state dict. Other tensors stay whole."""
        for parameter, data in self._stand_ins.items():
            start, end = self._range_of(data)
            if start < end:
                data.view(-1)[start:end] = parameter.main_param.detach().view(-1)
        for chunk in chunk_names(state):
            state[chunk] = {name: self._cut_entry(each) for name, each in state[chunk].items()}

    def ranges(self, state: dict[str, Any]) -> set[tuple[object, tuple[int, int]]] | None:
        """Return each piece's key and offset with this rank's range. None if the pieces are no views of all weights."""
        entries = [each for chunk in chunk_names(state) for each in state[chunk].values()]
        pieces = [piece for each in entries for piece in self._pieces_of(each)]
        if not all(self._bucket_of(each.data) and each.data.is_contiguous() for each in pieces):
            return None
        if sum({each.data.data_ptr(): each.data.numel() for each in pieces}.values()) != self._numel:
            return None
        return {((each.key, *each.global_offset), self._range_of(each.data)) for each in pieces}

    def _cut_entry(self, entry: Any) -> Any:
        pieces = self._pieces_of(entry)
        if not pieces:
            return entry
        blocks = [block for piece in pieces for block in self._blocks_of(piece)]

        def build(*arguments: object) -> list[Any]:
            return blocks

        def merge(loaded: object) -> Tensor:
            return entry.data

        return self._megatron.ShardedTensorFactory(entry.key, entry.data, build, merge)

    def _pieces_of(self, entry: Any) -> list[Any]:
        """Return the `ShardedTensor`s of an entry, if its data is in a bucket."""
        if not isinstance(entry, self._megatron.ShardedTensor | self._megatron.ShardedTensorFactory):
            return []
        entry = copy(entry)
        if entry.data in self._stand_ins:
            entry.data = self._stand_ins[entry.data]
        if not self._bucket_of(entry.data):
            return []
        if isinstance(entry, self._megatron.ShardedTensor):
            return [entry]
        return list(import_module("megatron.core.dist_checkpointing.dict_utils").nested_values([entry.build()]))

    def _bucket_of(self, data: Tensor) -> _Bucket | None:
        at = bisect_right(self._buckets, data.data_ptr(), key=lambda each: each.start) - 1
        return self._buckets[at] if at >= 0 and data.data_ptr() < self._buckets[at].end else None

    def _range_of(self, data: Tensor) -> tuple[int, int]:
        bucket = self._bucket_of(data)
        assert bucket is not None
        first = (bucket.own.data_ptr() - data.data_ptr()) // data.element_size()
        start = max(first, 0)
        end = min(first + bucket.own.numel(), data.numel())
        return (start, end) if start < end else (0, 0)

    def _blocks_of(self, piece: Any) -> Iterator[Any]:
        for block in blocks_of(tuple(piece.data.shape), *self._range_of(piece.data)):
            data = piece.data.detach()[tuple(slice(*each) for each in block)]
            starts = [0] * piece.prepend_axis_num + [start for start, _ in block]
            offset = tuple(map(sum, zip(piece.global_offset, starts, strict=True)))
            yield replace(
                piece, data=data, local_shape=tuple(data.shape), global_offset=offset, axis_fragmentations=None
            )
