"""What a save is copied into: images, and a layout of the state that they have.

Both are made in a thread, when a state is seen for the first time (`prepare`, or the first save of it), and are kept
for as long as states look the same, over rounds too. Which rank writes what is agreed on anew in each round: ranks may
have changed places, or be other processes.
"""

import threading
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from math import inf
from time import monotonic
from typing import NamedTuple

import torch

from ...protocol.host.forking import no_fork
from ...protocol.host.versions import is_tested
from ..state.agreement import Agreement, Asking, agree
from ..state.flatten import Flat
from ..state.layout import Layout, build_layout
from ..state.round_context import RoundContext
from ..writer.messages import UseLayout
from .checks import kept_by_each
from .staging import Staging
from .writer_client import Writer

AGREE_S = 60.0
"""How long the other ranks may take to come to their first save, or to `prepare`, after this one."""
AGREE_AGAIN_S = 5.0
"""The same for a state that has changed since: the training thread waits for it, and the others are hardly later."""

STUCK = "checkpoints: a thread is stuck in the client of the round's store, and is left behind"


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
    nth: of its round, the same on all ranks.
    kept: what was known not to be the same on all ranks, when it was begun.
    answer: what the ranks agreed on; for another layout of the same states, with more that each rank keeps.
    done: set when one of the next two is there.
    prepared: the result.
    error: why there is none.
    why: what the log should say if a state is saved so.
    """

    signature: object
    number: int
    nth: int
    kept: frozenset[str]
    answer: Agreement | None = None
    done: threading.Event = field(default_factory=threading.Event)
    prepared: Prepared | None = None
    error: BaseException | None = None
    why: str = ""


class Buffers:
    """Its methods are for the training thread; only `keep` is for any."""

    def __init__(self, writer: Writer, *, atomic: bool, patience_s: float, note: Callable[[str, str], None]) -> None:
        """writer: is started, and told of each layout.
        atomic: a rank's image holds all that it has, not only its share.
        patience_s: see `CheckpointSettings`.
        note: takes level and text of a line for the log.
        """
        self._writer = writer
        self._atomic = atomic
        self._patience_s = patience_s
        self._note = note
        self.staging: Staging | None = None
        """None until there is a layout."""
        self._making: _Making | None = None
        """The last one of this round."""
        self._layouts = self._nth = 0
        self._used: tuple[int, Layout] | None = None
        """What the images have, and its number."""
        self._using = threading.Lock()
        self._asking = Asking()
        self._kept: frozenset[str] = frozenset()
        self._checked = False

    def begin(self) -> None:
        """A round begins."""
        self.end_round()
        self._asking = Asking()
        self._making = None
        self._nth = 0
        if self.staging is not None:
            self.staging.take_back()

    def end_round(self) -> None:
        """No thread asks the round's store, or makes a layout, after this."""
        if not self._asking.end():
            self._note("warning", STUCK)

    def keep(self, names: Iterable[str]) -> None:
        """These are not the same on all ranks: from now on this rank writes its own, whoever else does."""
        self._kept = self._kept.union(names)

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
            self._asking.until = monotonic() + self._patience_s
            with context.pause(limit_s):
                making.done.wait(limit_s)
            self._asking.until = inf
        if not making.done.is_set():
            raise Unavailable(f"its buffers were not ready within {limit_s:g} s (save_timeout)")
        if making.prepared is not None:
            if making.why:
                self._note("warning", making.why)
                making.why = ""
            return making.prepared
        # The next save tries again, with what the ranks have agreed on. The error's traceback would keep the state.
        error, making.error = making.error, None
        if isinstance(error, TypeError | ValueError):
            raise error
        raise Unavailable(f"{type(error).__name__}: {error}")

    def prepare(self, flat: Flat, context: RoundContext) -> _Making:
        """See to it, in a thread, that a state like `flat` can be saved."""
        making = self._making
        kept, answer = self._kept, None
        if making is not None and making.signature == flat.signature:
            if not making.done.is_set() or (making.prepared is not None and making.kept == kept):
                return making
            answer = making.answer  # nothing is asked again: what more this rank writes is its own business
        with context.atomic():
            # Not in the thread: a process that the main thread forks meanwhile, as a DataLoader does, would inherit the
            # pipe whose end `subprocess` waits for.
            self._writer.start()
        self._layouts += 1
        self._nth += answer is None
        making = self._making = _Making(flat.signature, self._layouts, self._nth, kept, answer)
        asking = self._asking
        make = threading.Thread(
            target=self._make, args=(making, flat, context, asking), name="perdure-layout", daemon=True
        )
        asking.start(make)
        return making

    # ---- in the thread ----------------------------------------------------------------------------------------

    def _make(self, making: _Making, flat: Flat, context: RoundContext, asking: Asking) -> None:
        """The thread forgets the state when it is through: nothing here keeps a tensor of the trainer's."""
        try:
            with no_fork():
                if context.rank == 0:
                    self._check_torch()
                by_each = kept_by_each(flat) if context.world_size > 1 else frozenset[str]()
            answer = making.answer = making.answer or self._share(flat, by_each, making, context, asking)
            own = by_each | making.kept.intersection(answer.shared)
            with no_fork():
                layout = build_layout(
                    flat,
                    context.rank,
                    context.world_size,
                    shared=answer.shared,
                    atomic=self._atomic,
                    own=own,
                    group=context.group,
                )
            with self._using:
                if making is self._making and not asking.over.is_set():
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
                f"checkpoints: torch.distributed.checkpoint may not be able to load what is saved; perdure itself can:"
                f" {error}",
            )

    def _share(
        self, flat: Flat, but: frozenset[str], making: _Making, context: RoundContext, asking: Asking
    ) -> Agreement:
        """What all ranks hold, which is shared out among them."""
        answer = agree(
            context.store,
            flat,
            world_size=context.world_size,
            asked=f"{context.epoch:x}-{context.round}-{making.nth}",
            deadline_s=AGREE_S if making.nth == 1 else AGREE_AGAIN_S,
            asking=asking,
            but=but,
        )
        if answer.why:
            making.why = f"this rank writes all that it holds: {answer.why}"
        return answer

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
                layout.own,
                layout.checked,
            )
        )
        if self.staging is None:
            self.staging = Staging(layout)
        else:
            self.staging.resize(layout)
        self.staging.start()
        self._used = number, layout
        return Prepared(layout, number, self.staging)
