"""One staging image: a piece of shared memory that always holds a whole data file, but for the tensors' numbers.

It is a memfd: it has no name, so nothing is left of it once the trainer and its writer are gone, however they went.
The fd stays the same for the image's life, also when the memory grows: the writer is given it once and reads by offset.

The memory is allocated and touched before it is used: a first touch costs several times what the copy does, and memory
that is missing shows here as an error instead of as a SIGBUS in the middle of a save.
"""

import ctypes
import errno
import mmap
import os
from collections.abc import Callable, Sequence
from typing import Any, cast

import torch
from torch import Tensor

from ...protocol.host.forking import no_fork
from ...protocol.host.memory import room
from ..state.layout import PAGE, Layout
from .copying import as_plain_data, copy_all, copying
from .pinning import Pinning

_MADV_POPULATE_WRITE = 23
_STRIDE = 64 << 20
"""Allocated, and touched, at once; in between it is looked whether somebody wants to stop, and what is left."""
_SPARED = 128 << 20
"""Bytes that are not taken: the kernel would have to kill somebody before the last one is."""

_libc = ctypes.CDLL(None, use_errno=True)
_libc.madvise.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int)


class StagingError(RuntimeError):
    """The staging memory cannot be had, or is not what the state needs."""


class Image:
    """`fill` is for the training thread, `lay_out` for whoever has taken the image for that; one at a time.

    size: bytes of its memory, once it is laid out: what the writer maps. It only grows.
    known_size: the size that the writer has been told, 0 if it does not know the image.
    """

    def __init__(self, index: int) -> None:
        self.index = index
        self.fd = os.memfd_create(f"perdure-image-{index}", os.MFD_CLOEXEC)
        self.layout: Layout | None = None
        self.size = self.known_size = self._capacity = 0
        self._map: mmap.mmap | None = None
        self._bytes: Tensor | None = None
        self._views: list[Tensor] = []
        self._shapes: list[torch.Size] = []
        self._dtypes: list[torch.dtype] = []
        self.pinning = Pinning()
        self._streams: dict[torch.device, Any] = {}

    @property
    def allocated(self) -> int:
        """The number of bytes that the image has now."""
        return self._capacity

    def reserve(self, layout: Layout) -> None:
        """Say which layout is next. At least a page: nothing maps a file without bytes."""
        self.size = max(self._capacity, layout.image_bytes, PAGE)

    def lay_out(self, layout: Layout, stopped: Callable[[], bool] = lambda: False) -> None:
        """Make this an image of `layout`. Memory is reused where it is enough. Raises StagingError."""
        self.layout = None
        self._views, self._shapes, self._dtypes = [], [], []
        if self.size > self._capacity:
            self._unmap()
            self._grow(self.size, stopped)
            self._populate(stopped)
        self._make_views(layout)

    @no_fork()
    def _make_views(self, layout: Layout) -> None:
        if (whole := self._bytes) is not None:
            _write_frames(whole, layout)
            for item, dtype in zip(layout.items, layout.dtypes, strict=True):
                if item.nbytes:
                    data = whole[item.data_at : item.data_at + item.nbytes]
                    self._views.append(data.view(dtype).view(item.sizes))
        self._shapes = [view.shape for view in self._views]
        self._dtypes = [view.dtype for view in self._views]
        self.layout = layout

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
        self._capacity = size

    def _check_room(self, at: int, nbytes: int) -> None:
        """Asked part by part, since other ranks of the node take theirs meanwhile, and each alone would have fitted."""
        found = room()
        if found.nbytes < nbytes + _SPARED:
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
        for at in range(0, self._capacity, _STRIDE):
            if stopped():
                return
            with no_fork():
                part = whole[at : at + _STRIDE]
            # Through ctypes, which lets other threads run meanwhile; mmap.madvise does not.
            if _libc.madvise(part.data_ptr(), part.numel(), _MADV_POPULATE_WRITE):
                if ctypes.get_errno() in (errno.ENOMEM, errno.EFAULT):
                    raise StagingError(f"cannot touch staging memory: {os.strerror(ctypes.get_errno())}")
                # Kernels before 5.14 do not know it.
                with no_fork():
                    part[::PAGE].bitwise_or_(0)

    def _unmap(self) -> None:
        """Drop the views and the mapping. A pinned mapping lasts until `pinning` drops its tensor."""
        self._views, self._shapes, self._dtypes = [], [], []
        self._bytes = None
        if self._map is not None and self.pinning.memory is None:
            self._map.close()
        self._map = None
        self._capacity = 0

    def fill(self, sources: Sequence[Tensor]) -> None:
        """Copy `layout.sources(flat)` into the image, and wait for the copy. The first copy from a GPU pins it."""
        # A copy would broadcast or convert without a word.
        if [source.shape for source in sources] != self._shapes or [each.dtype for each in sources] != self._dtypes:
            raise StagingError("the tensors to copy do not match the layout of the staging buffer")
        by_device: dict[torch.device, tuple[list[Tensor], list[Tensor]]] = {}
        on_cpu: tuple[list[Tensor], list[Tensor]] = ([], [])
        for view, source in zip(self._views, sources, strict=True):
            views, origins = on_cpu if source.is_cpu else by_device.setdefault(source.device, ([], []))
            views.append(view)
            origins.append(source)
        with copying(*on_cpu), as_plain_data():
            self._fill_from(by_device)

    def _fill_from(self, by_device: dict[torch.device, tuple[list[Tensor], list[Tensor]]]) -> None:
        busy: list[Any] = []
        for device, (views, sources) in by_device.items():
            if device.type != "cuda":
                copy_all(views, sources)
                continue
            if self._bytes is not None:
                self.pinning.pin(self._bytes, device)
            if device not in self._streams:
                self._streams[device] = torch.cuda.Stream(device)
            stream: Any = self._streams[device]
            # What the trainer has queued so far is what is to be saved.
            stream.wait_stream(torch.cuda.current_stream(device))
            # `torch.cuda.stream` alone would also use the current device, which the trainer may not have set.
            with torch.cuda.device(device), torch.cuda.stream(stream):
                copy_all(views, sources, non_blocking=True)
            busy.append(stream)
        for stream in busy:
            stream.synchronize()

    def close(self) -> None:
        if self.fd >= 0:
            self.layout = None
            self.pinning.release()
            self._unmap()
            os.close(self.fd)
            self.fd = -1


def _write_frames(whole: Tensor, layout: Layout) -> None:
    """What is not data: the archives around it, and zeros up to the next item, where an older layout may have been."""
    raw = memoryview(cast("Any", whole.numpy()))
    for at, frame in layout.frames:
        raw[at : at + len(frame)] = frame
    for item in layout.items:
        end = item.at + item.length
        raw[end : -(-end // PAGE) * PAGE] = bytes(-end % PAGE)
