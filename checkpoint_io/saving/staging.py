"""Tracks the state of a rank's staging buffers, and allocates them in the background.

A thread lays out pending buffers one at a time; the training thread waits only if it saves before one is ready. A new
layout makes all buffers pending. A buffer in use becomes pending on release, because the writer reads it until then.
"""

import os
import threading
from enum import Enum
from time import monotonic

from ...protocol.host.memory import room
from ..memory_budget import NodeDemand, headroom
from ..state.layout import Layout
from .staging_buffer import StagingBuffer, StagingError

READY_S = 60.0
READY_S_PER_BYTE = 1e-8
"""Timeout for laying out buffers: 60 s plus 10 s per GB, several times what a busy machine needs."""
CLOSE_S = 30.0
_MOST_GROWTH = 1.2
_SLACK_BYTES = 1 << 20


class _State(Enum):
    PENDING = "pending"
    """Waiting to be laid out."""
    FREE = "free"
    TAKEN = "taken"
    """Acquired by the training thread, which may still be interrupted before it calls `hold`."""
    BUSY = "busy"
    """In use until it is released, normally by the writer."""
    UNAVAILABLE = "unavailable"
    """There was no memory for this buffer, but another one is ready. The next layout tries again."""


_IN_USE = (_State.TAKEN, _State.BUSY)
_OBTAINABLE = (_State.FREE, _State.PENDING)


def _check_room(layout: Layout, allocated: int, demand: NodeDemand | None = None) -> None:
    """Check that a staging buffer fits in memory: the kernel would grant too much, and kill a process later.

    allocated: the bytes that it has already.
    demand: for a second buffer, what takes precedence over it.
    """
    more = layout.buffer_bytes - allocated
    found = room()
    if more <= 0:
        return
    kept = headroom(found, layout.buffer_bytes)
    if demand is not None:
        kept += demand.beside(layout.buffer_bytes, more)
    if more + kept > found.nbytes:
        raise StagingError(
            f"staging needs {more:,} more bytes of memory (a buffer of {layout.buffer_bytes:,} bytes), and only "
            f"{found.nbytes:,} are left according to {found.where}, of which {kept:,} are kept for other uses; "
            "save less on this rank, put fewer ranks on the node, or raise the limit"
        )


class Staging:
    """A pool of staging buffers. Raises StagingError if their memory cannot be allocated.

    `release`, `resize` and `start` are thread-safe; the other methods are for the training thread.
    """

    def __init__(self, layout: Layout, buffers: int = 2, demand: NodeDemand | None = None) -> None:
        _check_room(layout, 0)
        self.layout = layout
        self._demand = demand
        self._changed = threading.Condition()
        self.buffers = tuple(StagingBuffer(index) for index in range(buffers))
        for buffer in self.buffers:
            buffer.reserve(layout)
        self._states = [_State.PENDING] * buffers
        self._thread: threading.Thread | None = None
        self._error: StagingError | None = None
        self._closing = False
        self.shortage: str | None = None
        """Why there is only one buffer; None if there are two."""
        self.defers_second = False
        """A write of an earlier round occupies the second buffer's memory. That buffer is then allocated only when a
        save needs it, or when the first one has been written."""
        self._keeps_one = False

    def start(self) -> None:
        """Lay out, in the background, the staging buffers that do not have the current layout yet."""
        with self._changed:
            if self._thread is None and not self._closing and _State.PENDING in self._states:
                self._thread = threading.Thread(target=self._lay_out, name="perdure-staging", daemon=True)
                self._thread.start()

    def _lay_out(self) -> None:
        while True:
            with self._changed:
                pending = self._buffers_in(_State.PENDING)
                is_deferred = self.defers_second and len(pending) < len(self.buffers)
                if not pending or is_deferred or self._closing or self._error is not None:
                    self._thread = None
                    self._changed.notify_all()
                    return
                buffer = max(pending, key=lambda candidate: candidate.allocated)  # the likeliest to fit
                layout = self.layout
            error: StagingError | None = None
            try:
                os.ftruncate(buffer.fd, buffer.allocated)  # `borrow` may have extended it
                is_second = any(other.layout is layout for other in self.buffers)
                _check_room(layout, buffer.allocated, self._demand if is_second else None)
                buffer.lay_out(layout, lambda: self._closing)
            except StagingError as shortage:  # `acquire` raises the error in the training thread
                error = shortage
                error.__cause__ = None
            except Exception as unexpected:
                error = StagingError(f"staging: {unexpected!r}")
                error.__cause__ = unexpected
            with self._changed:
                # After a `resize` in the meantime, the buffer stays pending and is laid out again.
                if layout is self.layout:
                    self._laid_out(buffer, error)
                self._changed.notify_all()

    def _laid_out(self, buffer: StagingBuffer, error: StagingError | None) -> None:
        if error is None:
            self._states[buffer.index] = _State.FREE
            self._error = None
            if all(other.layout is self.layout for other in self.buffers):
                self.shortage = None
        elif any(other.layout is self.layout for other in self.buffers):
            # One buffer is enough to save, so the failure is only a shortage.
            self._states[buffer.index] = _State.UNAVAILABLE
            self.shortage = str(error)
            buffer.free()
        else:
            self._states[buffer.index] = _State.PENDING
            self._error = error

    def acquire(self, patience_s: float = 0.0) -> StagingBuffer | None:
        """Take a free staging buffer until `release` or `take_back`. None if all stay busy for `patience_s` seconds."""
        if patience_s:
            self.wait_free(patience_s)
        until = monotonic() + READY_S + READY_S_PER_BYTE * self.layout.buffer_bytes * len(self.buffers)
        with self._changed:
            self._error = None  # memory may have become available
            while True:
                buffer = self._take()
                if buffer is not None:
                    return buffer
                if _State.PENDING not in self._states:
                    return None
                # If the first buffer is laid out and in use, this save needs the second one.
                self.defers_second = self.defers_second and set(self._states) == {_State.PENDING}
                self.start()
                if not self._changed.wait(until - monotonic()) and monotonic() >= until:
                    raise StagingError(
                        f"allocating {self.layout.buffer_bytes:,} bytes of staging memory took more than {READY_S:g} "
                        "s; the machine is short of memory"
                    )

    def _take(self) -> StagingBuffer | None:
        if self._closing:
            raise StagingError("staging is closed")
        if self._error is not None:
            raise StagingError(str(self._error)) from self._error
        for buffer in self._buffers_in(_State.FREE):
            self._states[buffer.index] = _State.TAKEN
            return buffer
        return None

    def wait_free(self, timeout: float) -> bool:
        """Wait up to `timeout` seconds until a staging buffer is free or waits for its layout. False on timeout."""
        with self._changed:
            return self._changed.wait_for(
                lambda: self._closing or any(state in _OBTAINABLE for state in self._states), timeout
            )

    def await_allocation(self, timeout: float) -> bool:
        """Wait up to `timeout` seconds for the buffers that `acquire` would wait for. False on timeout."""
        with self._changed:
            if _State.FREE not in self._states and _State.BUSY in self._states:
                self.defers_second = False
            self.start()
            return self._changed.wait_for(lambda: not self.is_allocating, timeout)

    def retry_allocation(self) -> None:
        """Try again to allocate a buffer for which there was no memory."""
        with self._changed:
            for buffer in self._buffers_in(_State.UNAVAILABLE):
                self._states[buffer.index] = _State.PENDING
            self.start()

    def keep_only_one(self) -> None:
        """Give a second buffer's memory to the local tier: at once if both are free, and otherwise at a release."""
        with self._changed:
            self._keeps_one = True
            if len(self._buffers_in(_State.FREE)) > 1:
                self._free_second()

    def allow_second(self) -> None:
        """Undo `keep_only_one`."""
        with self._changed:
            if self._keeps_one:
                self._keeps_one = False
                self.retry_allocation()

    def _free_second(self) -> None:
        idle = self._buffers_in(_State.FREE)
        if idle and len(self._buffers_in(_State.FREE, *_IN_USE)) > 1:
            self._states[idle[-1].index] = _State.UNAVAILABLE
            idle[-1].free()
            self.shortage = "the local tier needs the memory of the second staging buffer"

    def borrow(self, layout: Layout) -> StagingBuffer | None:
        """Hold a buffer as a mere file for another layout. None if all are busy. Raises StagingError.

        A much larger layout takes the memory of the other buffer too.
        """
        more = layout.buffer_bytes - self.layout.buffer_bytes
        if more > _MOST_GROWTH * self.layout.buffer_bytes + _SLACK_BYTES:
            return None
        buffer = self.acquire()
        if buffer is None:
            return None
        if more > self.layout.buffer_bytes // 5 + _SLACK_BYTES:
            with self._changed:
                self.defers_second |= self._free_idle(_State.PENDING)
        self.unpin_freed()
        try:
            _check_room(layout, buffer.allocated)
        except StagingError:
            self.defers_second = False
            self.release(buffer.index)
            raise
        self.hold(buffer)
        # The borrower overwrites the frames and registers another size, so the buffer must be laid out and sent to the
        # writer again.
        buffer.layout = None
        buffer.known_size = 0
        return buffer

    def take_unpinned(self) -> StagingBuffer | None:
        """Like `acquire`, but only if a buffer is ready now and has yet to be pinned."""
        with self._changed:
            free = self._buffers_in(_State.FREE)
            # `_take` returns the first free buffer, or raises `_error`.
            if not free or not free[0].needs_pinning or self._error is not None:
                return None
            return self._take()

    def hold(self, buffer: StagingBuffer) -> None:
        """Mark an acquired staging buffer as busy. From now on the caller must make sure that it is released."""
        with self._changed:
            self._states[buffer.index] = _State.BUSY

    def take_back(self) -> None:
        """Release staging buffers that were acquired but not marked busy by `hold`, because an interrupt came first."""
        with self._changed:
            for buffer in self._buffers_in(_State.TAKEN):
                self.release(buffer.index)

    def release(self, index: int) -> None:
        """Return a staging buffer to the pool. Idempotent."""
        with self._changed:
            if self._states[index] not in _IN_USE:
                return
            # A busy buffer is normally released by its write, which ends the deferral; see `defers_second`.
            self.defers_second = self.defers_second and self._states[index] is not _State.BUSY
            current = self.buffers[index].layout is self.layout
            self._states[index] = _State.FREE if current else _State.PENDING
            if self._keeps_one:
                self._free_second()
            self.start()
            self._changed.notify_all()

    def resize(self, layout: Layout) -> None:
        """Switch the staging buffers to `layout`: free ones in the background, busy ones after their release."""
        try:
            _check_room(layout, max(buffer.allocated for buffer in self.buffers))
        except StagingError:
            self._free_idle(_State.UNAVAILABLE)  # one large buffer may fit in place of two small ones
            self.unpin_freed()
            _check_room(layout, max(buffer.allocated for buffer in self.buffers))
        with self._changed:
            self.layout = layout
            for buffer in self.buffers:
                buffer.reserve(layout)
            self._error = None
            for buffer in self._buffers_in(_State.FREE, _State.UNAVAILABLE):
                self._states[buffer.index] = _State.PENDING
            self.start()
            self._changed.notify_all()

    def _free_idle(self, state: _State) -> bool:
        """Give the memory of the free buffers back, and put them into `state`. Return whether there were any."""
        with self._changed:
            idle = self._buffers_in(_State.FREE)
            for buffer in idle:
                self._states[buffer.index] = state
                buffer.free()
            return bool(idle)

    def freed_but_pinned(self) -> list[StagingBuffer]:
        with self._changed:
            idle = self._buffers_in(_State.FREE, _State.PENDING, _State.UNAVAILABLE)
            return [buffer for buffer in idle if buffer.pins_freed_memory]

    def unpin_freed(self) -> None:
        """Unregister freed memory, whose pages the driver holds until then.

        A background thread must not call CUDA (see `Pinning`), so it leaves this to the next call in the main thread.
        """
        if threading.current_thread() is threading.main_thread():
            for buffer in self.freed_but_pinned():
                buffer.pinning.release()

    def _buffers_in(self, *states: _State) -> list[StagingBuffer]:
        return [buffer for buffer in self.buffers if self._states[buffer.index] in states]

    @property
    def is_allocating(self) -> bool:
        return self._thread is not None

    @property
    def is_busy(self) -> bool:
        """Whether a checkpoint would have to wait for an earlier one to release a buffer."""
        return not self.wait_free(0.0) and _State.BUSY in self._states

    def close(self) -> None:
        """Free all staging buffers. The writer's own descriptors and mappings keep alive what it still reads."""
        with self._changed:
            self._closing = True
            thread = self._thread
            self._changed.notify_all()
        if thread is not None:
            thread.join(CLOSE_S)
            if thread.is_alive():
                # The thread is still writing to a buffer; the memory is freed at process exit.
                return
        for buffer in self.buffers:
            buffer.close()
