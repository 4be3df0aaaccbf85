"""Copies small tensors to the host, with one copy from each GPU, either at once or while training continues."""

import ctypes
import io
import threading
from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import cache
from queue import SimpleQueue
from time import sleep
from typing import NamedTuple

import torch
from torch import Tensor

from ....checkpoint_io.saving.copying import is_raw_memory
from ....checkpoint_io.state.comparing import bytes_of
from ....protocol.host.background import start_thread
from ....protocol.optional.switches import RESCUES
from ...collectives.devices import await_queued_work, uses_cuda
from ...collectives.stream_marks import POLL_S, after_update, pinned_bytes

_idle = threading.Event()
"""Set unless a transfer is on its way."""
_idle.set()

Reader = Callable[[Sequence[Tensor]], list[bytes]]
"""`read_bytes` or `Transfer.add`."""


def read_bytes(tensors: Sequence[Tensor]) -> list[bytes]:
    """Return the bytes of each tensor."""
    transfer = Transfer()
    values = transfer.add(tensors)
    transfer.copy_now()
    return values


def await_pinned(tensors: Sequence[Tensor]) -> None:
    """Call this before the host reads `tensors`, because the trainer may have queued a copy to a pinned one."""
    if uses_cuda() and any(tensor.is_cpu and tensor.is_pinned() for tensor in tensors):
        await_queued_work()


def await_backup(limit_s: float = 60.0) -> None:
    """Wait until the GPU has finished the last step and the replicas have it. Call this before a planned kill."""
    _idle.wait(limit_s)


@cache
def _receiver() -> SimpleQueue[Callable[[], None]]:
    """Start the process's receiving thread, and return its queue. A thread's start would make each step wait."""
    tasks = SimpleQueue[Callable[[], None]]()

    def serve() -> None:
        while True:
            with RESCUES:
                tasks.get()()
            _idle.set()

    start_thread("perdure-transfer", serve)
    return tasks


class _Item(NamedTuple):
    """A tensor whose `size` bytes belong into `values[number]`."""

    size: int
    values: list[bytes]
    number: int


class Transfer:
    """Call `add`, and then either `copy_now`, or `start` and later `end`. Only one may be started at a time."""

    def __init__(self) -> None:
        self._sources = defaultdict[torch.device, list[Tensor]](list)
        self._items = defaultdict[torch.device, list[_Item]](list)
        self._is_started = False
        self._has_ended = False
        self._is_lost = False

    def add(self, tensors: Sequence[Tensor]) -> list[bytes]:
        """Return a list that has the bytes of each tensor once they have arrived."""
        await_pinned(tensors)
        values = [b""] * len(tensors)
        for number, tensor in enumerate(tensors):
            if tensor.is_cpu and is_raw_memory(tensor):
                values[number] = ctypes.string_at(tensor.data_ptr(), tensor.nbytes)
            elif tensor.numel():
                self._sources[tensor.device].append(bytes_of(tensor))
                self._items[tensor.device].append(_Item(tensor.nbytes, values, number))
        return values

    def copy_now(self) -> None:
        for device, items in self._items.items():
            _distribute(torch.cat(self._sources.pop(device)).cpu(), items)

    def start(self, gpu: torch.device, on_arrival: Callable[[], None]) -> None:
        """Queue the copy from `gpu`. A thread calls `on_arrival` when it arrives, unless an abort comes first."""
        items = self._items.pop(gpu, [])
        self.copy_now()
        size = sum(item.size for item in items)
        target = pinned_bytes(Transfer, 1 << size.bit_length())[:size]
        if items:
            target.copy_(torch.cat(self._sources.pop(gpu)), non_blocking=True)
        after_update.queue(gpu)

        def receive() -> None:
            while not after_update.is_reached and not self._has_ended:
                sleep(POLL_S)
            if after_update.is_trusted:
                _distribute(target, items)
                self._is_lost = False
                on_arrival()

        self._is_lost = True
        _idle.clear()
        _receiver().put(receive)
        self._is_started = True

    def end(self) -> bool:
        """Stop expecting the copy, and return whether it has arrived. This does not wait for the GPU."""
        self._has_ended = True
        if self._is_started:
            _idle.wait()
        return not self._is_lost


def _distribute(joined: Tensor, items: list[_Item]) -> None:
    data = io.BytesIO(joined.numpy().data)
    for size, values, number in items:
        values[number] = data.read(size)
