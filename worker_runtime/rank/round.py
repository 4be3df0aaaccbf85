"""`Round`: what the training function gets of the round that it runs in.

`ping` and `section` are called in the innermost loop of a trainer: they write to the beat page and do nothing else.

A round is over when its function has been left. A thread that still has the `Round` must not act for the next one. So
`end_round` replaces the beat page by private memory, where `ping`, `section` and `pause` have no effect; `atomic`,
`should_stop` and `checkpointer` raise an error.
"""

from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import contextmanager
from operator import index
from threading import get_ident, main_thread
from time import monotonic_ns
from typing import TYPE_CHECKING, SupportsIndex, TypeVar

from ...protocol.checkpoints import Resume
from ...protocol.config.knobs import limits_of
from ...protocol.errors import PerdureError
from ...protocol.settings import Settings
from ..shared.beat_page import (
    PAGE_BYTES,
    SECTIONS_RECORDED,
    STEP_MAX,
    W_DEPTH,
    W_ENTRIES,
    W_IN_SECTIONS,
    W_LEFT,
    W_PAUSE_MAX,
    W_PAUSE_UNTIL,
    W_PING,
    W_RESUMED,
    W_SECTIONS,
    W_STEP,
    W_USED,
    W_WAITED,
)
from ..shared.section_times import SHORT_NS, note_outside, note_section
from ..shared.step_times import SPENT, SPENT_THEN
from .checkpoints import Checkpoints, refusal
from .interrupt import FunctionCall
from .results import Results

if TYPE_CHECKING:
    from torch import Tensor, nn

    from ...checkpoint_io.api.checkpointer import Checkpointer

T = TypeVar("T")

DEFAULT_SECTIONS = tuple(limits_of(Settings().rank_section_timeouts))

WAIT_LIMIT_S = 86_400.0
"""Longer than any wait until the last step of an orderly stop is agreed on."""


class UnknownSection(PerdureError, ValueError):
    """A section without a limit. No retry helps: the program or the configuration is to be changed."""


class Section:
    """One named section of a round. One object is used for every entry: the stack of open sections is in the page."""

    __slots__ = ("_number", "_spent", "_used", "_words")

    def __init__(self, words: "memoryview[int]", number: int, name: str) -> None:
        """number: of `name` in the page."""
        self._words = words
        self._number = number
        self._spent = W_IN_SECTIONS + number
        # perdure opens that one itself, for each save.
        self._used = name != "checkpointing"

    def __enter__(self) -> None:
        now = monotonic_ns()
        # From here to the last store no other thread runs, so all stores go into the page of one round.
        words = self._words
        depth = words[W_DEPTH]
        if depth < SECTIONS_RECORDED:
            at = W_SECTIONS + 2 * depth
            words[at] = self._number
            words[at + 1] = now
        words[self._spent] -= now - words[W_WAITED]
        # Last, so that the reader sees only sections that are complete.
        words[W_DEPTH] = depth + 1
        if not depth and now - words[W_LEFT] > SHORT_NS:
            note_outside(words, now)

    def __exit__(self, kind: object, error: object, at: object) -> None:
        now = monotonic_ns()
        words = self._words
        top = words[W_DEPTH] - 1
        words[W_ENTRIES + self._number] += 1
        words[self._spent] += now - words[W_WAITED]
        if self._used:
            words[W_USED] = 1
        words[W_LEFT] = now
        words[W_DEPTH] = top
        if now - words[W_SECTIONS + 1 + 2 * top] > SHORT_NS and kind is None and top < SECTIONS_RECORDED:
            note_section(words, self._number, words[W_SECTIONS + 1 + 2 * top], now)

    def leave_page(self, void: "memoryview[int]") -> None:
        self._words = void


class _Atomic:
    """The context manager of `Round.atomic`."""

    __slots__ = ("_call", "over")

    def __init__(self, call: FunctionCall) -> None:
        self._call = call
        self.over = False

    def __enter__(self) -> None:
        if get_ident() != main_thread().ident:
            raise RuntimeError("round.atomic() works in the main thread only: no other thread is ever interrupted")
        if self.over:
            raise refusal(self._call.index, "atomic")
        self._call.enter_atomic()

    def __exit__(self, kind: object, error: object, at: object) -> None:
        self._call.leave_atomic()


def _number(step: SupportsIndex, call: str) -> int:
    try:
        return index(step)
    except TypeError:
        what = f"{type(step).__name__}: {step!r:.80}"
        raise TypeError(f"round.{call} takes a whole number as step, not {what}") from None


class Round:
    """One round, as seen by one of its ranks.

    index: the number of the round, from 0
    rank, world_size, local_rank, local_world_size: of this process in this round only
    resume: the save from which all ranks resume (`resume.step`), chosen by the controller; None if there is none

    When the training function has been left the round is over: then `ping`, `section` and `pause` have no effect, and
    `atomic`, `should_stop`, `checkpointer`, `replayable` and `validate` raise RuntimeError.
    """

    __slots__ = (
        "_atomic",
        "_checkpoints",
        "_call",
        "_results",
        "_sections",
        "_stop",
        "_thread",
        "_words",
        "index",
        "local_rank",
        "local_world_size",
        "rank",
        "resume",
        "world_size",
    )

    def __init__(
        self,
        call: FunctionCall,
        words: "memoryview[int]",
        *,
        rank: int,
        world_size: int,
        local_rank: int,
        local_world_size: int,
        checkpoints: Checkpoints,
        results: Results,
        resume: Resume | None = None,
        sections: Sequence[str] = DEFAULT_SECTIONS,
    ) -> None:
        """sections: the names in the page, in order."""
        self.index = call.index
        self.rank = rank
        self.world_size = world_size
        self.local_rank = local_rank
        self.local_world_size = local_world_size
        self.resume = resume
        self._checkpoints = checkpoints
        self._results = results
        self._call = call
        self._words = words
        self._sections = {name: Section(words, number, name) for number, name in enumerate(sections)}
        self._atomic = _Atomic(call)
        self._stop = call.stop
        self._thread = get_ident()

    @property
    def over(self) -> bool:
        """Whether the training function has been left. A thread that it has started should end then."""
        return self._atomic.over

    def __repr__(self) -> str:
        return f"Round(index={self.index}, rank={self.rank}, world_size={self.world_size})"

    def ping(self, step: SupportsIndex) -> None:
        """Report that training has reached `step`. Takes well under a microsecond.

        Work before the first ping of a round is setup and has the `setup` timeout. After the first ping, a rank that
        does not ping for `soft_timeout` is considered hung.

        Args:
            step: The number of the training step.

        Raises:
            TypeError: If `step` is not an integer.
        """
        now = monotonic_ns()
        # From here on no other thread runs (but in `step.__index__`), so both words go into the page of one round.
        words = self._words
        try:
            words[W_STEP] = step  # pyright: ignore[reportArgumentType, reportCallIssue]
        except ValueError:
            # More than 64 bits: that is no reason for a trainer to fail.
            words[W_STEP] = STEP_MAX
        except TypeError:
            raise TypeError(f"round.ping(step) takes a whole number, not {type(step).__name__}: {step!r:.80}") from None
        words[W_PING] = now
        words[SPENT_THEN] = words[SPENT]

    def section(self, name: str) -> Section:
        """A context manager that says what the rank does: `setup`, `step`, `checkpointing`, or any name with a limit in
        `rank_section_timeouts`. May be nested. A section that is open for longer than its limit is a hang. In the main
        thread only: it is that thread which is judged.
        """
        if get_ident() != self._thread and not self.over:
            raise RuntimeError("round.section() works in the main thread only: no other thread is judged")
        try:
            return self._sections[name]
        except (KeyError, TypeError):
            known = ", ".join(self._sections)
            fix = f"set rank_section_timeouts = {{ {name} = 90 }}, say" if isinstance(name, str) else "give a name"  # pyright: ignore[reportUnnecessaryIsInstance]
            raise UnknownSection(f"section {name!r} has no limit; {known} have one: {fix}") from None

    def atomic(self) -> _Atomic:
        """A context manager in which the round is not ended: interrupts and aborts of communicators wait for its end.

        For steps that must be completed, such as the write of a checkpoint. May be nested. Keep it short: after a fault
        the other ranks wait for it.
        """
        return self._atomic

    @contextmanager
    def pause(self, *, max: float) -> Generator[None]:
        """Declare long work: suspend hang detection in a `with` block.

        The pause also covers the ranks that wait for this rank in a collective, so only the working rank has to enter
        it. Exceptions and process deaths are still detected.

        Args:
            max: The longest expected duration, in seconds. After it, the usual timeouts apply again.

        Raises:
            ValueError: If `max` is not a positive number of seconds.
        """
        if not 0 < max < 1e9:
            raise ValueError(f"round.pause(max={max!r}) takes a positive number of seconds")
        until = monotonic_ns() + int(max * 1e9)
        words = self._words
        before = words[W_PAUSE_UNTIL], words[W_PAUSE_MAX]
        words[W_PAUSE_UNTIL], words[W_PAUSE_MAX] = until, int(max * 1e9)
        try:
            yield
        finally:
            words = self._words  # private memory, if the round has ended meanwhile
            words[W_RESUMED] = monotonic_ns()  # first, so that a reader sees that the time in the pause does not count
            words[W_PAUSE_UNTIL], words[W_PAUSE_MAX] = before

    @property
    def checkpointer(self) -> "Checkpointer":
        """Saves and restores this rank's state, by `save`, `restore` and `due`. It is the same object in all rounds."""
        if self.over:
            raise refusal(self.index, "checkpointer")
        return self._checkpoints.get(self)

    def replayable(self, step: SupportsIndex, data: Iterator[T], *modules: "nn.Module") -> Iterator[Iterator[T]]:
        """For a `for` loop around the forward and backward pass of `step`, which gives that step's batches of `data`.

            for batches in round.replayable(step, data, model):
                loss = model(next(batches))
                loss.backward()
                round.validate("loss", loss)
            optimizer.step()

        The body runs once. If any rank has rejected a result it runs again on all of them, with the same batches,
        random numbers and buffers of `modules`. What is rejected again ends the round. All ranks must go through the
        same steps.
        """
        if self.over:
            raise refusal(self.index, "replayable")
        return self._results.run(_number(step, "replayable(step, data, model)"), data, modules)

    def validate(
        self,
        check: str,
        value: "Tensor | float",
        *,
        spikes: bool = False,
        rejects: Callable[[float], bool] | None = None,
        fatal: bool = True,
        same: bool = False,
    ) -> None:
        """Have a result of the step checked when it is over: one number, which must be finite.

        spikes: a value far above the last ones is a reason to run the step again; if it comes again, training goes on.
        rejects: gets the value, and returns whether it is wrong.
        fatal: if it is False, training goes on with a value that `rejects` finds wrong once another device has had the
            chance to compute it.
        same: all ranks check it and have the same value, such as a learning rate; a rank with another one fails.
        """
        if self.over:
            raise refusal(self.index, "validate")
        self._results.validate(check, value, spikes=spikes, rejects=rejects, fatal=fatal, same=same)

    def should_stop(self, step: SupportsIndex) -> bool:
        """Whether to leave the function after `step`. It is True for the same step on all ranks.

        To be called in every step, with the same growing number on all ranks. When the job is asked to stop, a call may
        wait a moment, until all ranks have said how far they are.
        """
        number = _number(step, "should_stop(step)")
        return not self._stop.passes(number) and self._is_last(number)

    def _leave_page(self) -> None:
        void = memoryview(bytearray(PAGE_BYTES)).cast("q")
        self._words = void
        for section in self._sections.values():
            section.leave_page(void)
        self._atomic.over = True
        self._stop.held = True  # so that `should_stop` calls `_is_last`, which raises

    def _is_last(self, step: int) -> bool:
        """The job is to stop: wait until the last step is agreed on."""
        stop = self._stop
        if self.over:
            raise refusal(self.index, "should_stop")
        if step >= stop.limit:
            return True
        if stop.step is None:
            # The controller ends this wait after termination_grace_time; if there is none, the agent does after
            # controller_timeout. It is no hang.
            with self.pause(max=WAIT_LIMIT_S):
                self._call.await_stop()
        return stop.ends_with(step)


def end_round(round: Round) -> None:
    """The training function has been left: make `round` useless for threads that still have it."""
    round._leave_page()  # pyright: ignore[reportPrivateUsage]
