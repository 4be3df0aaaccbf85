"""Copies tensors into a staging buffer while training continues, and verifies the staged bytes.

The trainer may do anything to those tensors meanwhile:

- A change shows when the staged bytes are compared with the checksums from the call of `save`.
- CUDA's allocator does not reuse freed memory before the side stream has read it (`record_stream`).
- Host memory is read by the kernel, which returns EFAULT for a storage that was resized, where memcpy would crash.

The thread calls neither torch nor CUDA, which could invalidate a graph that the trainer is capturing. It polls a flag
that each side stream sets after its copies.
"""

import errno
import os
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from queue import Empty, SimpleQueue
from time import monotonic, sleep
from typing import Any

import torch
from torch import Tensor

from ...protocol.host.background import start_thread
from ...protocol.host.notes import described
from ..format.sidecar import Item
from ..state.memory import view_of
from ..writer.shard_contents import checksum_of
from .copying import as_raw_tensors
from .device_sums import sum_on_devices, sum_on_host
from .staging_buffer import StagingBuffer
from .tensor_reader import HASH_THREADS, TensorReader

POLL_S = 0.002
WAKE_S = 0.05
"""A wait returns to the interpreter this often, to notice a failed device and to keep the heartbeat going."""
LIMIT_S, LIMIT_S_PER_BYTE = 10.0, 1e-9
"""The timeout for the copies from a GPU, which transfers over ten times as fast."""

_all: list[Tensor] = []
_spare: list[Tensor] = []


class CopyFlag:
    """Becomes set once the current stream of `device` has finished the work that is queued now.

    The flag is in pinned memory, so that a thread can wait without calling CUDA. It is reused and never freed. torch
    records a CUDA event when it frees pinned memory that a stream has written. If the device has failed, that raises in
    a destructor, which aborts the process before the trainer sees the CUDA error.
    """

    def __init__(self, device: torch.device) -> None:
        try:
            self._tensor = _spare.pop()
        except IndexError:
            self._tensor = torch.zeros(1, dtype=torch.uint8, device="cpu").pin_memory()
            _all.append(self._tensor)
        self._view = view_of(self._tensor)
        self._view[0] = 0
        self._tensor.copy_(torch.ones(1, dtype=torch.uint8, device=device), non_blocking=True)

    @property
    def is_set(self) -> bool:
        return bool(self._view[0])

    def release(self) -> None:
        """Allow the flag's reuse, unless its stream may still write to it. Call this once, after the last read."""
        if self.is_set:
            _spare.append(self._tensor)


def checksums_of(items: Sequence[Item], tensors: Mapping[str, Tensor], known: Mapping[str, bytes]) -> dict[str, bytes]:
    """Return the checksums that `BackgroundCopy` verifies. known: results of `checksum_of` that exist already."""
    on_host = [item for item in items if tensors[item.fqn].is_cpu]
    found = {item.fqn: known[item.fqn] for item in on_host if item.fqn in known}
    if left := [item for item in on_host if item.fqn not in known]:
        found |= TensorReader(tensors).checksums(left)
    return found | sum_on_devices({item.fqn: tensors[item.fqn] for item in items if item.fqn not in found})


class BackgroundCopy:
    """One copy. All public methods are for the training thread.

    is_read: the tensors may change again.
    is_done: the outcome has been reported.
    """

    def __init__(
        self,
        buffer: StagingBuffer,
        items: Sequence[Item],
        tensors: Mapping[str, Tensor],
        checksums: Mapping[str, bytes],
    ) -> None:
        """Queue the copies from GPUs."""
        self.is_read = self.is_done = False
        self._limit_s = LIMIT_S + LIMIT_S_PER_BYTE * buffer.size
        self._fd = buffer.fd
        self._staged = buffer.memory
        self._items = items
        self._checksums = checksums
        self._sources = {item.fqn: view_of(tensors[item.fqn]) for item in items if tensors[item.fqn].is_cpu}
        self._kept: list[object] = [tensors[name].untyped_storage() for name in self._sources]
        self._events: list[Any] = []
        self._flags: list[CopyFlag] = []
        self._device_error: str | None = None
        self._wakeups = SimpleQueue[None]()  # not an Event, whose lock an interrupt could leak
        on_gpus = {item.fqn: tensors[item.fqn] for item in items if item.fqn not in self._sources}
        with as_raw_tensors():
            for stream in buffer.launch(on_gpus):
                for tensor in on_gpus.values():
                    if tensor.device == stream.device:
                        tensor.record_stream(stream)
                with torch.cuda.device(stream.device), torch.cuda.stream(stream):
                    self._flags.append(CopyFlag(stream.device))
                self._events.append(stream.record_event())

    def start(self, then: Callable[[str | None], None]) -> None:
        """Call `then` in a background thread, with the reason why the buffer is unusable or None."""
        try:
            start_thread("perdure-overlap", self._run, then)
        except RuntimeError:  # no thread is available
            self._run(then)

    def wait(self, *, for_outcome: bool) -> None:
        """Wait for `is_done` or `is_read`. The thread blocks only for a GPU, and with a timeout."""
        while not (self.is_done if for_outcome else self.is_read):
            try:
                self._events = [event for event in self._events if not event.query()]
            except RuntimeError as error:  # the trainer's next CUDA call raises it too
                self._events, self._device_error = [], str(error).partition("\n")[0]
            with suppress(Empty):
                self._wakeups.get(timeout=WAKE_S)
        self._kept.clear()
        while self._flags:
            self._flags.pop().release()

    # ---- in the thread ----------------------------------------------------------------------------------------

    def _run(self, then: Callable[[str | None], None]) -> None:
        try:
            try:
                why = self._read()
                self.is_read = True
                self._wakeups.put(None)
                if why is None:
                    why = self._verify()
            except Exception as error:
                why = described(error)
            then(why)
        finally:
            self.is_read = self.is_done = True
            self._wakeups.put(None)

    def _read(self) -> str | None:
        why = next(filter(None, (self._read_host(item) for item in self._items if item.fqn in self._sources)), None)
        # Wait for the GPUs even after a failure on the host, because they are still writing to the buffer.
        until = monotonic() + self._limit_s
        while not all(flag.is_set for flag in self._flags):
            if self._device_error or monotonic() > until:
                return self._device_error or f"the GPU has not finished it within {self._limit_s:.0f} s"
            sleep(POLL_S)
        return why

    def _read_host(self, item: Item) -> str | None:
        source = self._sources[item.fqn]
        done = 0
        try:
            while done < item.nbytes:
                done += os.pwrite(self._fd, source[done:], item.data_at + done)
        except OSError as error:
            if error.errno == errno.EFAULT:
                return f"the trainer has freed {item.fqn!r} before the update"
            return str(error)
        return None

    def _verify(self) -> str | None:
        with ThreadPoolExecutor(HASH_THREADS, "perdure-verify") as pool:
            found = list(pool.map(self._checksum, self._items))
        for item, checksum in zip(self._items, found, strict=True):
            if checksum != self._checksums[item.fqn]:
                return f"the trainer has changed {item.fqn!r} before the update"
        return None

    def _checksum(self, item: Item) -> bytes:
        data = self._staged[item.data_at : item.data_at + item.nbytes]
        # Use the same kind of checksum as `checksums_of`, which depends on where the tensor is.
        return checksum_of(item, [data]) if item.fqn in self._sources else sum_on_host(data)
