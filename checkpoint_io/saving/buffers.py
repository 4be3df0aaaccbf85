"""The staging images that a save copies into, and their layout.

Both are built in a background thread when a state is seen for the first time, by `prepare` or by the first save. The
images are reused for as long as the layout stays the same, also across rounds. The layout is rebuilt in each round,
because the process may have another rank.
"""

import threading
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple

import torch

from ...protocol.host.forking import no_fork
from ...protocol.host.versions import is_tested
from ..state.flatten import Flat
from ..state.layout import Layout, build_layout
from ..state.round_context import RoundContext
from ..state.store_threads import StoreThreads
from ..writer.messages import UseLayout
from .staging import Staging
from .writer_client import Writer


class Unavailable(RuntimeError):
    """A save cannot be now; the text says why."""


class Prepared(NamedTuple):
    """What a state can be copied into.

    layout: of the state.
    number: by which the writer knows the layout.
    staging: its images have the layout, or will.
    """

    layout: Layout
    number: int
    staging: Staging


@dataclass(slots=True)
class _Making:
    """A layout that is made in a thread.

    signature: of the states that it is for.
    number: by which the writer will know it.
    done: set when one of the next two is there.
    prepared: the result.
    error: why there is none.
    """

    signature: object
    number: int
    done: threading.Event = field(default_factory=threading.Event)
    prepared: Prepared | None = None
    error: BaseException | None = None


class Buffers:
    """All methods are called by the training thread."""

    def __init__(self, writer: Writer, *, atomic: bool, note: Callable[[str, str], None]) -> None:
        """writer: is started, and told of each layout.
        atomic: a rank's image holds all that it has, not only its share.
        note: takes level and text of a line for the log.
        """
        self._writer = writer
        self._atomic = atomic
        self._note = note
        self.staging: Staging | None = None
        """None until there is a layout."""
        self._making: _Making | None = None
        """The last one of this round."""
        self._layouts = 0
        self._used: tuple[int, Layout] | None = None
        """What the images have, and its number."""
        self._using = threading.Lock()
        self._threads = StoreThreads()
        self._checked = False

    def begin(self) -> None:
        """A round begins."""
        self.end_round()
        self._threads = StoreThreads()
        self._making = None
        if self.staging is not None:
            self.staging.take_back()

    def end_round(self) -> None:
        """Wait for the thread that builds a layout, which must not be inside torch when the interpreter exits."""
        self._threads.end()

    def close(self) -> None:
        """Give the memory back. The writer is closed before."""
        if self.staging is not None:
            self.staging.close()

    def wait(self, flat: Flat, context: RoundContext, limit_s: float) -> Prepared:
        """What `flat` can be copied into, made if it is not there; at most so many seconds are waited for it.

        Unavailable: there is none now; the next save tries again.
        TypeError, ValueError: the state cannot be saved.
        """
        making = self.prepare(flat, context)
        if not making.done.is_set():
            with context.pause(limit_s):
                making.done.wait(limit_s)
        if not making.done.is_set():
            raise Unavailable(f"its buffers were not ready within {limit_s:g} s (save_timeout)")
        if making.prepared is not None:
            return making.prepared
        # The next save tries again. The error's traceback would keep the state.
        error, making.error = making.error, None
        if isinstance(error, TypeError | ValueError):
            raise error
        raise Unavailable(f"{type(error).__name__}: {error}")

    def prepare(self, flat: Flat, context: RoundContext) -> _Making:
        """See to it, in a thread, that a state like `flat` can be saved."""
        making = self._making
        if making and making.signature == flat.signature and (making.prepared or not making.done.is_set()):
            return making
        with context.atomic():
            # Not in the thread: a process that the main thread forks meanwhile, as a DataLoader does, would inherit the
            # pipe whose end `subprocess` waits for.
            self._writer.start()
        self._layouts += 1
        making = self._making = _Making(flat.signature, self._layouts)
        arguments = making, flat, context, self._threads.over
        self._threads.start(threading.Thread(target=self._make, args=arguments, name="perdure-layout", daemon=True))
        return making

    # ---- in the thread ----------------------------------------------------------------------------------------

    def _make(self, making: _Making, flat: Flat, context: RoundContext, over: threading.Event) -> None:
        """The thread forgets the state when it is through: nothing here keeps a tensor of the trainer's."""
        try:
            with no_fork():
                if context.rank == 0:
                    self._check_torch()
            with no_fork():
                layout = build_layout(flat, context.rank, context.world_size, atomic=self._atomic, group=context.group)
            with self._using:
                if making is self._making and not over.is_set():
                    making.prepared = self._use(layout, making.number)
        except BaseException as error:
            making.error = error
        finally:
            making.done.set()

    def _check_torch(self) -> None:
        """Once: a torch that cannot read what is written is better known now than when it has to.

        It takes a second. For versions that the tests run with, they have done it.
        """
        if self._checked or is_tested(torch.__version__):
            return
        self._checked = True
        try:
            from .dcp_check import check_against_torch

            check_against_torch()
        except Exception as error:
            self._note(
                "warning",
                "checkpoints: torch.distributed.checkpoint may not be able to load these checkpoints, although "
                f"perdure can: {error}",
            )

    def _use(self, layout: Layout, number: int) -> Prepared:
        """Have images for `layout`: those of the last one, if it is the same."""
        if self.staging is not None and self._used is not None and self._used[1] == layout:
            return Prepared(layout, self._used[0], self.staging)
        self._used = None  # until the images have the new one: the writer remembers only the last few
        self._writer.use_layout(
            UseLayout(
                number,
                layout.items,
                layout.share,
                layout.share_bytes,
                layout.image_bytes,
                layout.held,
                layout.writers,
                layout.hashed,
                layout.shareable,
                layout.structure,
                self._atomic,
            )
        )
        if self.staging is None:
            self.staging = Staging(layout)
        else:
            self.staging.resize(layout)
        self.staging.start()
        self._used = number, layout
        return Prepared(layout, number, self.staging)
