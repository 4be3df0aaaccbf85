"""Manages a rank's staging buffers and their layout.

Both are built in a background thread when `prepare` or `save` first sees a state. The buffers are reused while the
layout stays the same, even across rounds. The layout is rebuilt in each round, because the rank may have changed.

If the ranks of a node divide the state (`sharing.py`), the buffers follow their prediction, and then each save's
agreement. Nothing is allocated before either.
"""

import threading
from collections.abc import Set
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

import torch

from ...protocol.checkpoints import ShardFailure
from ...protocol.host.forking import no_fork
from ..memory_budget import NodeDemand
from ..state.flatten import Flat
from ..state.layout import Layout, build_layout
from ..state.round_context import RoundContext
from ..state.store_threads import StoreThreads
from ..writer.messages import UseLayout
from .sharing import NodeSharing
from .staging import Staging
from .staging_buffer import StagingError
from .writer_client import Writer


class Unavailable(RuntimeError):
    """The staging buffers are not available, so this checkpoint is skipped. The message says why."""

    is_deliberate = True

    failure = ShardFailure.NOT_STAGED


class BuffersBusy(Unavailable):
    """All staging buffers are in use, and this checkpoint does not wait for one."""

    failure = ShardFailure.BUSY


class Prepared(NamedTuple):
    """Staging buffers that are prepared for a state.

    layout: the state's layout.
    number: the id under which the writer knows the layout.
    staging: the buffers, which may still be being laid out.
    """

    layout: Layout
    number: int
    staging: Staging


@dataclass(slots=True)
class _LayoutRequest:
    """A layout that is being built in a background thread.

    signature: the signature of the states that it serves.
    omitted: the tensors that other ranks are expected to stage; None while that is unknown.
    done: set when `layout` or `error` is set.
    thread: builds the layout, and holds the state until it ends.
    layout: the layout with all tensors.
    is_taken: a save has used the request, so a late prediction must not change the buffers.
    """

    signature: object
    omitted: Set[str] | None
    done: threading.Event = field(default_factory=threading.Event)
    thread: threading.Thread | None = None
    layout: Layout | None = None
    is_taken: bool = False
    prepared: Prepared | None = None
    error: BaseException | None = None


def describe_layout(layout: Layout, number: int) -> UseLayout:
    """Return what a writer needs to know about a layout."""
    return UseLayout(
        number,
        layout.items,
        layout.share,
        layout.share_bytes,
        layout.buffer_bytes,
        layout.held,
        layout.writers,
        layout.hashed,
        layout.shareable,
        layout.structure,
        layout.is_atomic,
    )


class Buffers:
    """The staging buffers of one process. All public methods are for the training thread."""

    def __init__(self, writer: Writer, *, atomic: bool) -> None:
        """Starts `writer`, and sends it each layout. atomic: stage all that the rank holds, not only its share."""
        self._writer = writer
        self.is_atomic = atomic
        self.staging: Staging | None = None
        """None until there is a layout."""
        self._request: _LayoutRequest | None = None
        """The latest layout request of this round."""
        self._layouts = 0
        self._used: Prepared | None = None
        """The id and the layout that the buffers currently have."""
        self._using = threading.Lock()
        self._threads = StoreThreads()
        self._follows_write = False
        """Whether a write of an earlier round continues in this one."""
        self.sharing: NodeSharing | None = None
        """Replaced in each round; None if this rank always stages all its plain tensors."""
        self.is_divided = False
        """Whether the ranks of the node divide the state that was passed to `note_division` last."""
        self._demand = NodeDemand()
        self._device: torch.device | None = None
        """The state's GPU, if it has one."""

    def begin(self, demand: NodeDemand) -> None:
        self.end_round()
        self._demand = demand
        self._threads = StoreThreads()
        self._request = None
        if self.staging is not None:
            self.staging.take_back()

    def end_round(self) -> None:
        """Wait for the thread that builds a layout, which must not be inside torch when the interpreter exits."""
        self._threads.end()

    def close(self) -> None:
        """Free the staging buffers' memory. The writer process must have been closed."""
        if self.staging is not None:
            self.staging.close()

    def wait(self, flat: Flat, context: RoundContext, limit_s: float) -> Layout:
        """Return the layout of all tensors of the flattened state, waiting up to `limit_s` seconds for it to be built.

        Raises:
            Unavailable: There is no layout now. The next save tries again.
            TypeError, ValueError: The state cannot be saved.
        """
        self._release_held(context)
        request = self._request_layout(flat, context)
        if not request.done.is_set():
            with context.pause(limit_s):
                request.done.wait(limit_s)
        if not request.done.is_set():
            raise Unavailable(f"its buffers were not ready within {limit_s:g} s (save_timeout)")
        if request.layout is not None:
            return request.layout
        # The next save tries again. Drop the error, because its traceback would keep the state alive.
        error = request.error
        request.error = None
        if isinstance(error, TypeError | ValueError):
            raise error
        raise Unavailable(f"{type(error).__name__}: {error}")

    def note_division(self, flat: Flat) -> None:
        """Find out whether the ranks of the node divide the flattened state, which is about to be staged."""
        self.is_divided = self.sharing is not None and self.sharing.applies_to(flat)

    def take_prepared(self, omitted: Set[str]) -> Prepared:
        """Return staging buffers for the layout that `wait` has returned, without `omitted`. Raises StagingError."""
        request = self._request
        assert request is not None
        assert request.layout is not None
        with self._using:
            request.is_taken = True
            if request.prepared is None or request.omitted != omitted:
                request.prepared = None  # in case `_use` raises
                request.omitted = omitted
                request.prepared = self._use(request.layout.without(omitted))
            return request.prepared

    def pin(self, context: RoundContext, limit_s: float) -> None:
        """Pin the next staging buffer if it has become ready, so that a save does not have to. Unpin freed ones."""
        self._release_held(context)
        staging = self.staging
        device = self._device
        if staging is None or device is None or threading.current_thread() is not threading.main_thread():
            return
        buffer = staging.take_unpinned()
        if buffer is None and not staging.freed_but_pinned():
            return
        with context.pause(limit_s), context.atomic(), torch.cuda.device(device):
            if not torch.cuda.is_current_stream_capturing():
                staging.unpin_freed()
                if buffer is not None:
                    buffer.pin(device)
            if buffer is not None:
                staging.release(buffer.index)

    def _release_held(self, context: RoundContext) -> None:
        """Free the buffers that the round has restored from, now that it trains."""
        if self._writer.holds_buffers and threading.current_thread() is threading.main_thread():
            with context.atomic():
                self._writer.release_held()

    def prepare(self, flat: Flat, context: RoundContext) -> None:
        """Start building the layout and staging buffers for a flattened state in the background, unless they exist."""
        before = self._request
        request = self._request_layout(flat, context)
        # Predict once per request, and only if the allocation waits for that.
        if request is not before and request.omitted is None and self.sharing is not None:
            self.sharing.predict(flat, partial(self._allocate, request, self._threads.over))

    def release_state(self, limit_s: float) -> None:
        """Wait up to `limit_s` seconds until nothing refers to the state that `prepare` has got."""
        request = self._request
        if request is not None and request.thread is not None:
            request.thread.join(limit_s)
            request.error = None  # its traceback has the state, and the next save tries again

    def _request_layout(self, flat: Flat, context: RoundContext) -> _LayoutRequest:
        request = self._request
        # A request that has ended without a layout has failed, and is made again.
        if request and request.signature == flat.signature and (request.layout or not request.done.is_set()):
            return request
        with context.atomic():
            # Start the writer in this thread. Otherwise a concurrent fork, such as a DataLoader's, could inherit the
            # pipe that `subprocess` waits on for EOF.
            self._writer.start()
        tensors = (flat.tensors | flat.local).values()
        self._device = next((tensor.device for tensor in tensors if tensor.is_cuda), None)
        self._follows_write = context.resume is not None and bool(context.resume.carried)
        request = _LayoutRequest(flat.signature, omitted=frozenset())
        if self.sharing is not None and self.sharing.applies_to(flat):
            request.omitted = None  # until the node's ranks have made a prediction or an agreement
        self._request = request
        arguments = request, flat, context, self._threads.over
        request.thread = threading.Thread(target=self._make, args=arguments, name="perdure-layout", daemon=True)
        self._threads.start(request.thread)
        return request

    # ---- in the thread ----------------------------------------------------------------------------------------

    def _make(self, request: _LayoutRequest, flat: Flat, context: RoundContext, over: threading.Event) -> None:
        """Build a staging buffer's layout. No reference to the trainer's tensors is kept afterwards."""
        try:
            with no_fork():
                request.layout = build_layout(
                    flat, context.rank, context.world_size, atomic=self.is_atomic, group=context.group
                )
            self._allocate(request, over)
        except BaseException as error:
            request.error = error
        finally:
            request.done.set()

    def _allocate(self, request: _LayoutRequest, over: threading.Event, omitted: Set[str] | None = None) -> None:
        """Start allocating once both the layout and the omitted tensors are known. `take_prepared` reports failures."""
        with self._using, suppress(StagingError):
            # A prediction may arrive after the state has changed, a save has begun, or the round has ended.
            if request is not self._request or request.is_taken or over.is_set():
                return
            if omitted is not None:
                request.omitted = omitted
            if request.layout is not None and request.omitted is not None:
                request.prepared = None
                request.prepared = self._use(request.layout.without(request.omitted))

    def _use(self, layout: Layout) -> Prepared:
        """Lay out the staging buffers for `layout`, unless they already have it."""
        if self._used is not None and self._used.layout == layout:
            return self._used._replace(layout=layout)
        self._used = None  # cleared first, because the writer remembers only the last few layouts
        self._layouts += 1
        number = self._layouts
        self._writer.use_layout(describe_layout(layout, number))
        if self.staging is None:
            try:
                self.staging = Staging(layout, demand=self._demand)
                self.staging.defers_second = self._follows_write
            except OSError as error:
                raise StagingError(f"cannot create staging buffers: {error}") from error
        else:
            self.staging.resize(layout)
        self.staging.start()
        self._used = Prepared(layout, number, self.staging)
        return self._used
