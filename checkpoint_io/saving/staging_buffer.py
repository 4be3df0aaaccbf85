"""One staging buffer: shared memory that holds the bytes of a whole data file. A save fills in only the tensor data.

The buffer is a memfd, so it disappears with the trainer and its writer however they exit. The descriptor stays the same
when the buffer grows, so the writer receives it only once.

The memory is allocated and touched in advance. A first touch costs several times as much as the copy, and a shortage of
memory then raises an error here instead of a SIGBUS in the middle of a save.
"""

import ctypes
import errno
import mmap
import os
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence, Set
from contextlib import suppress
from operator import attrgetter, eq
from typing import Any, cast

import torch
from torch import Tensor

from ...protocol.host.background import start_thread
from ...protocol.host.forking import no_fork
from ...protocol.host.memory import room
from ...protocol.host.syscalls import memfd_create
from ..memory_budget import LEAST_FREE, STRIDE, headroom
from ..state.layout import PAGE, Layout
from ..state.memory import view_of
from .copying import as_raw_tensors, copy_all, copying

_MADV_POPULATE_WRITE = 23
_SLACK = 1.05
_STRIDE = STRIDE
"""Bytes allocated or touched at a time. Cancellation and free memory are checked in between."""

_form_of = attrgetter("shape", "dtype")

_libc = ctypes.CDLL(None, use_errno=True)
_libc.madvise.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int)

_PORTABLE = 1
"""cudaHostRegisterPortable: the memory counts as pinned for every device."""


class Pinning:
    """The registration of one staging buffer with CUDA as pinned memory.

    CUDA is called in a thread of its own while the training thread waits:

    - A call in the background would invalidate a CUDA graph that the trainer is capturing.
    - A failed call leaves an error in its thread, which that thread's next kernel launch would raise.

    Attributes:
        memory: What `pin` was last called with. It must stay mapped until the next `pin` or `release`.
        failure: Why that memory is not pinned; empty if it is.
    """

    def __init__(self) -> None:
        self.memory: Tensor | None = None
        self.failure: str | None = None
        self._device: torch.device | None = None
        """The device in whose context the memory is registered; None if it is not."""

    def pin(self, memory: Tensor, device: torch.device) -> None:
        """Register `memory` with CUDA as pinned, in place of the previous one. Each memory is tried once."""
        if memory is self.memory:
            return
        self.release()
        self.memory = memory
        self.failure = _call(device, lambda cudart: cudart.cudaHostRegister(memory.data_ptr(), len(memory), _PORTABLE))
        self._device = None if self.failure else device

    def release(self) -> None:
        """Unpin the staging buffer. This fails only after a CUDA error that the process does not recover from."""
        memory = self.memory
        device = self._device
        if memory is not None and device is not None:
            _call(device, lambda cudart: cudart.cudaHostUnregister(memory.data_ptr()))
        self.memory = self._device = None


def _call(device: torch.device, function: Callable[[Any], Any]) -> str | None:
    """Call `function` with the CUDA runtime, and return the text of its error, or None."""
    errors: list[str] = []

    def run() -> None:
        try:
            torch.cuda.set_device(device)  # a new thread would otherwise create a context on GPU 0
            cudart = cast("Any", torch.cuda.cudart())
            if int(code := function(cudart)):
                errors.append(f"CUDA error {int(code)}: {cudart.cudaGetErrorString(code)}")
        except RuntimeError as error:
            errors.append(str(error))

    try:
        thread = start_thread("perdure-pin", run)
    except RuntimeError as error:  # Python 3.12 starts no thread while the interpreter exits
        return str(error)
    thread.join()  # the timeout of the checkpointing section bounds this wait
    return next(iter(errors), None)


def _names_by_device(tensors: Mapping[str, Tensor]) -> dict[torch.device, list[str]]:
    names = defaultdict[torch.device, list[str]](list)
    for name, tensor in tensors.items():
        names[tensor.device].append(name)
    return names


class StagingError(RuntimeError):
    """Staging memory cannot be allocated, or does not match the state."""

    is_deliberate = True


class StagingBuffer:
    """A staging buffer. Not thread-safe: `Staging` gives it to one thread at a time.

    size: its size in bytes once it is laid out, which the writer maps. It shrinks only if other ranks take over.
    known_size: the size last sent to the writer; 0 if the writer does not know this buffer.
    allocated: the number of bytes that it has now.
    """

    def __init__(self, index: int) -> None:
        self.index = index
        self.fd = memfd_create(f"perdure-image-{index}")
        self.layout: Layout | None = None
        self.size = self.known_size = self.allocated = 0
        self._map: mmap.mmap | None = None
        self._bytes: Tensor | None = None
        self._views: dict[str, Tensor] = {}
        self._forms: list[tuple[torch.Size, torch.dtype]] = []
        """The shape and the dtype of each view."""
        self.pinning = Pinning()
        self._streams: dict[torch.device, Any] = {}

    def reserve(self, layout: Layout) -> None:
        """Set the staging buffer's next size. It is at least one page, because an empty file cannot be mapped."""
        shrinks = layout.is_divided and self.allocated > _SLACK * layout.buffer_bytes
        kept = 0 if shrinks else self.allocated
        self.size = max(kept, layout.buffer_bytes, PAGE)

    def lay_out(self, layout: Layout, stopped: Callable[[], bool] = lambda: False) -> None:
        """Prepare this staging buffer for `layout`, reusing its memory if that is large enough. Raises StagingError."""
        self.layout = None
        self._drop_views()
        if self.size != self.allocated:
            self._unmap()
            self._grow(self.size, stopped)
            self._populate(stopped)
        self._make_views(layout)

    @no_fork()
    def _make_views(self, layout: Layout) -> None:
        assert self._bytes is not None
        memory = self.memory
        for at, part in layout.constant_parts():
            memory[at : at + len(part)] = part
        for item in layout.staged:
            data = self._bytes[item.data_at : item.data_at + item.nbytes]
            self._views[item.fqn] = data.view(getattr(torch, item.dtype)).view(item.sizes)
        self._forms = list(map(_form_of, self._views.values()))
        self.layout = layout

    def _drop_views(self) -> None:
        self._views = {}
        self._forms = []

    def _grow(self, size: int, stopped: Callable[[], bool]) -> None:
        try:
            os.ftruncate(self.fd, size)
            for at in range(0, size, _STRIDE):
                if stopped():
                    break
                self._check_room(at, min(_STRIDE, size - at))
                os.posix_fallocate(self.fd, at, min(_STRIDE, size - at))
        except OSError as error:
            os.ftruncate(self.fd, 0)
            raise StagingError(
                f"cannot get {size:,} bytes of shared memory for staging: {error.strerror}; save less on this rank"
                " or give the job more memory"
            ) from error
        self._map = mmap.mmap(self.fd, size)
        with no_fork():
            self._bytes = torch.frombuffer(self._map, dtype=torch.uint8)
        self.allocated = size

    def _check_room(self, at: int, nbytes: int) -> None:
        """Raise StagingError unless `nbytes` more fit in memory, which the node's other ranks allocate concurrently."""
        found = room()
        if found.nbytes < nbytes + max(LEAST_FREE, headroom(found, self.size)):
            os.ftruncate(self.fd, 0)
            raise StagingError(
                f"staging stopped at {at:,} of {self.size:,} bytes of a buffer: only {found.nbytes:,} bytes are left "
                f"according to {found.where}, which other ranks share; save less on this rank, put fewer ranks on the "
                "node, or raise the limit"
            )

    def _populate(self, stopped: Callable[[], bool]) -> None:
        whole = self._bytes
        if whole is None:
            return
        for at in range(0, self.allocated, _STRIDE):
            if stopped():
                return
            with no_fork():
                part = whole[at : at + _STRIDE]
            # Called through ctypes, which releases the GIL; mmap.madvise does not.
            if _libc.madvise(part.data_ptr(), part.numel(), _MADV_POPULATE_WRITE):
                if ctypes.get_errno() in (errno.ENOMEM, errno.EFAULT):
                    raise StagingError(f"cannot touch staging memory: {os.strerror(ctypes.get_errno())}")
                # Kernels before 5.14 lack MADV_POPULATE_WRITE.
                with no_fork():
                    part[::PAGE].bitwise_or_(0)

    def _unmap(self) -> None:
        """Drop the staging buffer's views and mapping. A pinned mapping lasts until `pinning` drops its tensor."""
        self._drop_views()
        self._bytes = None
        if self._map is not None and self.pinning.memory is None:
            with suppress(BufferError):
                self._map.close()
        self._map = None
        self.allocated = 0

    def free(self) -> None:
        """Give the memory back. If it is pinned, also call `pinning.release`. The buffer can be laid out again."""
        self.layout = None
        self._unmap()
        os.ftruncate(self.fd, 0)

    @property
    def pins_freed_memory(self) -> bool:
        """Whether the driver still holds the pages that the buffer had before it was freed or resized."""
        return self.pinning.memory is not None and self.pinning.memory is not self._bytes

    @property
    def needs_pinning(self) -> bool:
        return self._bytes is not None and self.pinning.memory is not self._bytes

    def pin(self, device: torch.device) -> None:
        if self._bytes is not None:
            self.pinning.pin(self._bytes, device)

    @property
    def memory(self) -> memoryview:
        """The bytes of a buffer that is laid out. The view is valid until the next layout."""
        assert self._bytes is not None
        return view_of(self._bytes)

    def lasting_memory(self) -> memoryview:
        """Like `memory`, but the bytes stay mapped for as long as the view exists, even if the buffer is closed."""
        assert self._map is not None
        return memoryview(self._map)

    def fill(self, sources: Sequence[Tensor], left_out: Set[str] = frozenset()) -> None:
        """Copy a state's tensors, except those named in `left_out`, into this staging buffer, and wait."""
        # Without this check, the copy would silently broadcast or convert.
        if len(sources) != len(self._forms) or not all(map(eq, map(_form_of, sources), self._forms)):
            raise StagingError("the tensors to copy do not match the layout of the staging buffer")
        on_cpu = dict[str, Tensor]()
        on_devices = dict[str, Tensor]()
        for name, source in zip(self._views, sources, strict=True):
            if name not in left_out:
                (on_cpu if source.is_cpu else on_devices)[name] = source
        with copying([self._views[name] for name in on_cpu], list(on_cpu.values())), as_raw_tensors():
            for stream in self.launch(on_devices):
                stream.synchronize()

    def launch(self, tensors: Mapping[str, Tensor]) -> list[Any]:
        """Queue the copies of tensors on devices, and return their side streams. Pins the buffer if necessary."""
        busy: list[Any] = []
        for device, names in _names_by_device(tensors).items():
            views = [self._views[name] for name in names]
            sources = [tensors[name] for name in names]
            if device.type != "cuda":
                copy_all(views, sources)
                continue
            self.pin(device)
            if device not in self._streams:
                self._streams[device] = torch.cuda.Stream(device)
            stream: Any = self._streams[device]
            # The checkpoint must include all work that the trainer has queued so far.
            stream.wait_stream(torch.cuda.current_stream(device))
            # `torch.cuda.stream` alone would also use the current device, which the trainer may not have set.
            with torch.cuda.device(device), torch.cuda.stream(stream):
                copy_all(views, sources, non_blocking=True)
            busy.append(stream)
        return busy

    def close(self) -> None:
        if self.fd >= 0:
            self.layout = None
            self.pinning.release()
            self._unmap()
            os.close(self.fd)
            self.fd = -1
