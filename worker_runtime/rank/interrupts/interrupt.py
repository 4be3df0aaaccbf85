"""Interrupts the training function by raising `RoundInterrupted` in the main thread.

When one rank fails, all others must leave their training functions within milliseconds, wherever they are, and stay fit
for the next round. Three classes share this work:

- `Interrupter` (`interrupter.py`) lives as long as the resilient function. In the runtime thread (`agent_link.py`) it
  aborts the communicators and sends signals to the main thread.
- `InterruptDelivery` (`interrupt_delivery.py`) decides in the main thread's signal handler whether the exception can be
  raised now.
- `FunctionCall`, in this module, is the state of one call of the training function, which the two threads share. Its
  methods let the main thread defer an interrupt, and raise it afterwards.

Cleanup
-------
An `except`, `finally` or `__exit__` block is not interrupted for up to UNWIND_GRACE_S, so that it can finish.

Swallowed interrupts
--------------------
User code can catch the exception and continue. So the signal is repeated, with backoff, until the function has exited.
A handler that finds the function running normally after a raise compares the two stacks to log who caught the exception
(`swallow.py`), and raises again. If nothing helps, the agent replaces the process after a timeout.

Editing these files
-------------------
The handler may run between any two bytecodes of the main thread, including its own. It must not take a lock. It
recognizes the frames of the three modules by their file names (`INTERRUPT_FILES` in `safe_points.py`), so moving code
into another module changes behaviour.
"""

import sys
import threading
from collections.abc import Callable
from inspect import currentframe
from math import inf
from time import monotonic
from types import FrameType
from typing import Protocol

from ....checkpoint_io.collective_errors import check_collectives
from ...collectives.devices import await_queued_work, devices_with_context
from ...collectives.peer_aborts import FinishedCollectives
from ...collectives.stream_marks import after_backward
from ...cpython.frames import main_frame
from ...cpython.handlers import finishes
from ..failure import chain, frame_in_collective, user_place
from .agreed_stop import AgreedStop, StopPhase
from .swallow import SwallowSearch

UNWIND_GRACE_S = 5.0
"""How long `finally` and `except` blocks may run before they are interrupted."""
STEPS_IN_AN_EXCEPT = 2
"""An `except` block in which training advances by this many steps is not cleanup, and is interrupted."""
SWALLOWS_NAMED = 8
"""The maximum number of swallowing locations, and of other warnings, that are logged per round."""


class RoundInterrupted(BaseException):
    """Raised in the training function to end the current round, usually because another rank has failed.

    Like KeyboardInterrupt, it derives from BaseException and can appear almost anywhere in the main thread, except
    inside `Round.atomic`. Clean up in `finally` or `with` blocks, which get 5 s, and let it propagate. If code swallows
    it, perdure logs the location and raises it again.

    Example:
        ```python
        try:
            train_loop()
        except perdure.RoundInterrupted:
            writer.flush()
            raise
        ```
    """


class AllLeave(RoundInterrupted):
    """Ends the training function as if it had returned, after the last step of an orderly stop has been saved."""


class Abortable(Protocol):
    """The interface of `RoundAbort`, which aborts a round's communicators. No method raises an exception."""

    @property
    def quick(self) -> bool: ...
    @property
    def has_ended_waits(self) -> bool: ...
    def run(self) -> None: ...
    def again(self) -> None: ...


class NoAbort:
    """The abort of a call that has no peers to be freed from: a round without an agent."""

    quick = True
    has_ended_waits = False

    def run(self) -> None: ...

    def again(self) -> None: ...


class _Cleanup:
    """Measures how long the main thread has been in cleanup blocks, in seconds and in steps."""

    def __init__(self) -> None:
        self.since = 0.0
        """The monotonic time at which the thread was first found in such a block, or 0 if it is in none."""
        self.steps = 0
        """How often the pinged step has changed since then."""
        self._step = 0

    def observe(self, now: float, step: int) -> None:
        """Record that the thread is in a cleanup block at `now`, and has last pinged `step`."""
        if not self.since:
            self.steps = 0
            self._step = step
            self.since = now
        elif step != self._step:
            self._step = step
            self.steps += 1

    def end(self) -> None:
        self.since = 0.0


class FunctionCall:
    """The state of one call of the training function, shared by the main thread and the runtime thread.

    The signal handler cannot take a lock, so the threads communicate through single loads and stores of attributes.
    `_lock` only orders `request` against `close`: a request either takes effect in this round or is refused.
    """

    def __init__(
        self,
        index: int,
        abort: Abortable,
        wake: Callable[[], None],
        step: Callable[[], int] = lambda: 0,
        last_step: float = inf,
    ) -> None:
        """
        Args:
            index: The number of the round.
            abort: Aborts the round's communicators.
            wake: Wakes the runtime thread.
            step: Returns the last pinged step.
            last_step: All ranks stop after this step, unless they stop earlier.
        """
        self.index = index
        self.abort = abort
        self.wake = wake
        self.stop = AgreedStop(last_step)
        self._step = step
        self._lock = threading.Lock()

        # Written by the threads that interrupt the call.
        self.wanted: str | None = None
        """The reason for the requested interrupt, or None if none was requested."""
        self.wanted_at = 0.0
        """The monotonic time of that request."""
        self.aborts_backends = False
        """Whether the abort of backends other than gloo has begun."""
        self.kicks = 0
        """The number of signals sent to the main thread. The handler uses it to distinguish a new signal from a
        re-armed call."""

        # Written by the main thread.
        self.inside = False
        """Whether the main thread is in the training function."""
        self.closed = False
        """Whether the function has exited and requests are refused."""
        self.depth = 0
        """The number of open `atomic()` blocks."""
        self.shielded_until = 0.0
        """The monotonic time until which the interrupt and the abort are deferred."""
        self.waits_since = 0.0
        """The monotonic time at which the handler first deferred the interrupt, or 0 if it is not deferred."""
        self.collectives = FinishedCollectives()
        self._outer: BaseException | None = None
        """The exception that was already being handled when the function was called. It does not indicate cleanup."""
        self._cleanup = _Cleanup()
        self._swallows = SwallowSearch()

        # For the log.
        self.where = ""
        """The `file:line` of user code at which the main thread was when the interrupt was requested."""
        self.in_collective = False
        """Whether the main thread was in a collective when the interrupt was requested."""
        self.swallowed: list[str] = []
        """The locations that caught the interrupt and continued."""
        self.remarks: list[str] = []
        """Warnings that the runtime thread logs on behalf of the signal handler."""

    def run[T, U](self, function: Callable[[T], U], round: T) -> U | None:
        """Call the training function, unless an interrupt was already requested.

        Stack inspection stops at this frame.
        """
        self._outer = sys.exception()
        try:
            # Set inside the `try`, because the handler may raise as soon as `inside` is True.
            self.inside = self.wanted is None
            if not self.inside:
                return None
            return function(round)
        finally:
            self.inside = False
            self._outer = None

    def request(self, cause: str) -> bool:
        """Request an interrupt of the training function. Returns False if the function has already exited."""
        with self._lock:
            if self.closed:
                return False
            if self.wanted is None:
                self.wanted = cause
                self.wanted_at = monotonic()
                after_backward.expire()
                # Record the location now, because the abort will move the main thread out of its collective.
                self.record_location(main_frame())
                self.stop.wake()
            return True

    def close(self) -> str | None:
        """Refuse further interrupts once the training function has exited. Return an earlier one's cause, if any."""
        with self._lock:
            self.closed = True
            return self.wanted

    # ---- deferring the interrupt, in the main thread ------------------------------------------------------------

    def enter_atomic(self) -> None:
        """Enter a `Round.atomic` block. On a GPU, first wait for queued work, and refuse if it may be incomplete."""
        if not self.depth:
            self.await_device()
        # Increment before checking. The runtime thread sets `wanted` and then reads `depth`, so either it sees the open
        # block and postpones the abort, or this thread sees the request and does not enter.
        self.depth += 1
        if self.wanted is None or self.depth > 1 or self.is_shielded:
            return
        if not self.cleans_up(currentframe()):
            self.depth = 0
            raise RoundInterrupted(self.wanted)

    def leave_atomic(self) -> None:
        self.depth -= 1
        self.raise_if_wanted()

    def await_device(self) -> None:
        """Wait for the work that is queued on a GPU. Raise an exception if a collective's result may be incomplete."""
        await_queued_work()
        self.check_results()

    def check_results(self) -> None:
        """Like `await_device`, for a caller that has just waited."""
        uses_gpu = bool(devices_with_context())
        is_doubtful = uses_gpu and (self.aborts_backends or not self.collectives.confirm(self.wanted_at))
        if is_doubtful or self.abort.has_ended_waits:
            raise RoundInterrupted(self.wanted)  # even in an `except` or `finally` block, which might save that result
        if uses_gpu:
            check_collectives()

    def shield(self, limit_s: float, *, even_if_wanted: bool = False) -> None:
        """Defer the interrupt and the abort for up to `limit_s` seconds. Raises an interrupt that is already wanted."""
        self.shielded_until = monotonic() + limit_s  # before checking, as in `enter_atomic`
        if self.wanted is not None and not even_if_wanted:
            raise RoundInterrupted(self.wanted)

    def unshield(self) -> None:
        self.shielded_until = 0.0

    @property
    def is_shielded(self) -> bool:
        return self.shielded_until > 0.0 and monotonic() < self.shielded_until

    @property
    def is_interrupt_due(self) -> bool:
        """Whether an interrupt is requested, and the main thread is in the function but in no block that defers it."""
        return self.wanted is not None and self.inside and not self.depth and not self.is_shielded

    def raise_if_wanted(self) -> None:
        """Raise an interrupt that was deferred by an atomic block or a shield, unless another one is still open."""
        if not self.is_interrupt_due:
            return
        self.wake()
        if not self.cleans_up(currentframe()):
            raise RoundInterrupted(self.wanted)

    def await_stop(self) -> None:
        """Wait until the ranks have agreed on the last step, the stop is called off, or an interrupt is requested."""
        while self.stop.phase is StopPhase.HELD and self.wanted is None:
            self.stop.sleep()
        self.raise_if_interrupted()

    def raise_if_interrupted(self) -> None:
        """After a wait in `AgreedStop.sleep`, raise the requested interrupt unless it has to be deferred."""
        self.stop.wake()  # another thread may wait, too
        if threading.get_ident() != threading.main_thread().ident:
            return
        if self.is_interrupt_due and not self.cleans_up(currentframe()):
            raise RoundInterrupted(self.wanted)

    def cleans_up(self, frame: FrameType | None) -> bool:
        """Return whether `frame` is in an `except`, `finally` or `__exit__` block that is within its grace period."""
        error = sys.exception()
        handles_error = error is not None and error is not self._outer
        if not handles_error and not finishes(frame, FunctionCall.run.__code__):
            self._cleanup.end()
            return False
        now = monotonic()
        self._cleanup.observe(now, self._step())
        # A trainer may retry its whole loop from inside an `except` block. That is training, not cleanup.
        if self._cleanup.steps >= STEPS_IN_AN_EXCEPT:
            if error is None or _is_interrupt(error):
                self._record_swallower(frame)
            return False
        if now - self._cleanup.since < UNWIND_GRACE_S:
            return True
        self.remark(
            f"{user_place(frame)} was still in an except or finally block {UNWIND_GRACE_S:g} s after round "
            f"{self.index} had ended, and was interrupted there"
        )
        return False

    # ---- records for the log ------------------------------------------------------------------------------------

    def record_location(self, frame: FrameType | None) -> None:
        """Record `frame` as the place at which the interrupt has found the main thread."""
        if self.inside and frame is not None:
            self.where = user_place(frame)
            self.in_collective = frame_in_collective(frame)

    def new_interrupt(self, frame: FrameType | None) -> RoundInterrupted:
        """Return the interrupt that the handler raises in `frame`. The enclosing blocks get a new grace period."""
        self.waits_since = 0.0
        self._cleanup.end()
        interrupt = RoundInterrupted(self.wanted)
        self._swallows.note_raise(interrupt, frame)
        return interrupt

    def record_if_swallowed(self, frame: FrameType | None) -> None:
        """Record who has caught the interrupt, if it was raised before and `frame` is not in a cleanup block."""
        if not self._cleanup.since and not self._swallows.may_be_propagating:
            self._record_swallower(frame)

    def _record_swallower(self, frame: FrameType | None) -> None:
        place = self._swallows.swallower(frame)
        if place and place not in self.swallowed and len(self.swallowed) < SWALLOWS_NAMED:
            self.swallowed.append(place)
            self.remarks.append(
                f"{place} caught RoundInterrupted of round {self.index} and continued; re-raise it there"
            )

    def remark(self, text: str) -> None:
        """Leave a warning for the runtime thread to log, because the signal handler must not send."""
        if text not in self.remarks and len(self.remarks) - len(self.swallowed) < SWALLOWS_NAMED:
            self.remarks.append(text)


def _is_interrupt(error: BaseException) -> bool:
    """Whether `error` is an interrupt, contains one, or was raised while one was handled."""
    return BaseExceptionGroup("", list(chain(error))).subgroup(RoundInterrupted) is not None
