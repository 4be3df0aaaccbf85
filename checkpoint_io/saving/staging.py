"""The staging images of a rank: who has which, and their making in the background.

Pending images are laid out by a thread, one after the other; the training thread waits for it only if it comes to save
before the memory is there. A layout that changes makes all images pending, one in use as soon as it is released: the
writer reads from it until then.
"""

import threading
from enum import Enum
from time import monotonic

from ...protocol.host.memory import room
from ..state.layout import Layout
from .image import Image, StagingError

READY_S = 60.0
READY_S_PER_BYTE = 1e-8
"""How long laying out may take: a minute, and 10 s for each GB; several times what it takes on a busy machine."""
CLOSE_S = 30.0


class _State(Enum):
    PENDING = "pending"
    """To be laid out."""
    FREE = "free"
    TAKEN = "taken"
    """By the training thread. An interrupt may come before it has said what becomes of the image."""
    BUSY = "busy"
    """Until somebody releases it: the writer, as a rule."""
    UNAVAILABLE = "unavailable"
    """There was no memory for this image, but another one is ready. The next layout tries again."""


_IN_USE = (_State.TAKEN, _State.BUSY)
_OBTAINABLE = (_State.FREE, _State.PENDING)


def _check_room(layout: Layout, sizes: list[int]) -> None:
    """Check that one image fits before allocating: the kernel would grant the memory, and kill a process later.

    sizes: the present sizes of the images.
    """
    more, found = layout.image_bytes - max(sizes), room()
    if more > found.nbytes:
        raise StagingError(
            f"staging needs {more:,} more bytes of memory (a buffer of {layout.image_bytes:,} bytes), and only "
            f"{found.nbytes:,} are left according to {found.where}; save less on this rank, put fewer ranks on the "
            "node, or raise the limit"
        )


class Staging:
    """`release`, `resize` and `start` are for any thread, all else for the training thread.

    images: by index.

    StagingError: memory cannot be had.
    """

    def __init__(self, layout: Layout, images: int = 2) -> None:
        _check_room(layout, [0] * images)
        self._layout = layout
        self._changed = threading.Condition()
        self.images = tuple(Image(index) for index in range(images))
        for image in self.images:
            image.reserve(layout)
        self._states = [_State.PENDING] * images
        self._thread: threading.Thread | None = None
        self._error: StagingError | None = None
        self._closing = False
        self.shortage = ""
        """Why there is only one image; empty if there are two."""

    def start(self) -> None:
        """Lay out what is pending, in the background."""
        with self._changed:
            self._start()

    def _start(self) -> None:
        if self._thread is None and not self._closing and _State.PENDING in self._states:
            self._thread = threading.Thread(target=self._lay_out, name="perdure-staging", daemon=True)
            self._thread.start()

    def _lay_out(self) -> None:
        while True:
            with self._changed:
                pending = [image for image in self.images if self._states[image.index] is _State.PENDING]
                if not pending or self._closing or self._error is not None:
                    self._thread = None
                    self._changed.notify_all()
                    return
                image, layout = pending[0], self._layout
            error: StagingError | None = None
            try:
                _check_room(layout, [image.allocated])
                image.lay_out(layout, lambda: self._closing)
            except Exception as other:
                # It is told to the training thread, by `acquire`; here nobody would hear it.
                error = other if isinstance(other, StagingError) else StagingError(f"staging: {other!r}")
                error.__cause__ = None if error is other else other
            with self._changed:
                if layout is self._layout:
                    self._laid_out(image, error)
                self._changed.notify_all()

    def _laid_out(self, image: Image, error: StagingError | None) -> None:
        if error is not None and any(other.layout is self._layout for other in self.images):
            self._states[image.index], self.shortage = _State.UNAVAILABLE, str(error)
        else:
            self._states[image.index], self._error = _State.PENDING if error else _State.FREE, error

    def acquire(self, patience_s: float = 0.0) -> Image | None:
        """A free image, which is then the caller's until it is released or taken back. None: the writer has them all,
        and has released none within `patience_s`."""
        if patience_s:
            self.wait_free(patience_s)
        until = monotonic() + READY_S + READY_S_PER_BYTE * self._layout.image_bytes * len(self.images)
        with self._changed:
            self._error = None  # memory that was missing may be there by now
            while True:
                if (image := self._take()) is not None:
                    return image
                if _State.PENDING not in self._states:
                    return None
                self._start()
                if not self._changed.wait(until - monotonic()) and monotonic() >= until:
                    raise StagingError(
                        f"allocating {self._layout.image_bytes:,} bytes of staging memory took more than {READY_S:g} "
                        "s; the machine is short of memory"
                    )

    def _take(self) -> Image | None:
        if self._closing:
            raise StagingError("staging is closed")
        if self._error is not None:
            raise StagingError(str(self._error)) from self._error
        for image in self.images:
            if self._states[image.index] is _State.FREE:
                self._states[image.index] = _State.TAKEN
                return image
        return None

    def wait_free(self, timeout: float) -> bool:
        """Wait until an image is free, or will be once it is laid out. False: none was within `timeout` seconds."""
        with self._changed:
            return self._changed.wait_for(
                lambda: self._closing or any(state in _OBTAINABLE for state in self._states),
                timeout,
            )

    def hold(self, image: Image) -> None:
        """Whoever acquired it sees to its release from now on, whatever happens."""
        with self._changed:
            self._states[image.index] = _State.BUSY

    def take_back(self) -> None:
        """Release what was acquired and not held: an interrupt came in between."""
        with self._changed:
            for index, state in enumerate(self._states):
                if state is _State.TAKEN:
                    self.release(index)

    def release(self, index: int) -> None:
        """The image is needed no more. A second time it changes nothing."""
        with self._changed:
            if self._states[index] not in _IN_USE:
                return
            current = self.images[index].layout is self._layout
            self._states[index] = _State.FREE if current else _State.PENDING
            self._start()
            self._changed.notify_all()

    def resize(self, layout: Layout) -> None:
        """Use `layout` from now on. Images that are free are laid out again in the background, busy ones afterwards."""
        _check_room(layout, [image.allocated for image in self.images])
        with self._changed:
            self._layout = layout
            for image in self.images:
                image.reserve(layout)
            self._error = None
            for index, state in enumerate(self._states):
                if state in (_State.FREE, _State.UNAVAILABLE):
                    self._states[index] = _State.PENDING
            self._start()
            self._changed.notify_all()

    def close(self) -> None:
        """Give everything back. The writer's own fds and mappings keep what it still reads."""
        with self._changed:
            self._closing = True
            thread = self._thread
            self._changed.notify_all()
        if thread is not None:
            thread.join(CLOSE_S)
            if thread.is_alive():
                # It still writes there; the memory goes with the process.
                return
        for image in self.images:
            image.close()
