"""Decides in the main thread's signal handler whether `RoundInterrupted` can be raised now.

The exception is raised only inside the training function and outside `atomic()`. A request that arrives at another time
is only recorded in `FunctionCall.wanted`. The handler also defers the exception in these places:

- In an import, in CUDA's initialization, or in the wait before a fork: until that has finished.
- In an `except`, `finally` or `__exit__` block: for up to UNWIND_GRACE_S, so that cleanup can finish.
- Where an exception could leak a lock (see `safe_points.py`): for up to HOLD_LIMIT_S, or until the thread turns out to
  be blocked there.
- In a batch of collectives or messages: for up to HOLD_LIMIT_S.

A loop may spend nearly all its time in such places, so that signals sent at intervals would keep missing the gaps.
After deferring, the handler therefore re-arms itself (`signal_again`) and runs again at the interpreter's very next
signal check. In effect it single-steps the main thread to the first safe point.

Read "Editing these files" in `interrupt.py` before changing this module.
"""

import enum
import sys
from time import monotonic
from types import CodeType, FrameType

from ..failure import user_place
from .interrupt import FunctionCall
from .safe_points import INTERRUPT_FILES, HoldReason, codes_of_handlers, hold, imported

SLOW_IMPORT_S = 5.0
"""An import that defers the interrupt for longer is logged."""
HOLD_LIMIT_S = 5.0
"""The longest total deferral of an interrupt for code that may have just taken a lock."""
STEPS_FOLLOWED = 500
"""How many times the handler may re-arm itself after each signal. Single-stepping is slow, so it is bounded, and by a
count because on a busy machine a time limit could expire without a single step."""
BLOCKED_S = 0.02
BLOCKED_LOOKS = 3
"""The main thread counts as blocked if BLOCKED_LOOKS signals over BLOCKED_S find it at the same instruction."""
BLOCKED_AT_A_LOCK_S = 1.0
"""Replaces BLOCKED_S at a call that may acquire a lock. A thread that has just acquired the lock looks blocked until it
regains the GIL. A contended lock is usually acquired within this time."""
LONGEST_LOOK_S = 0.2
"""The most that one gap between signals adds to the blocked time. A suspended process was not waiting for a lock."""

_EDGE = FunctionCall.run.__code__
"""The code that calls the training function."""


class _Decision(enum.Enum):
    """What the signal handler does with a requested interrupt."""

    RAISE = enum.auto()
    AWAIT_SIGNAL = enum.auto()
    """Return, and decide again at the runtime thread's next signal."""
    SINGLE_STEP = enum.auto()
    """Return, and decide again at the interpreter's next signal check."""


class Standstill:
    """Measures for how long the main thread has stayed at one instruction."""

    def __init__(self) -> None:
        self._instruction = (0, 0)
        """The ID of the frame, and the offset in its code."""
        self._looked_at = 0.0
        self._seconds = 0.0
        self._looks = 0

    def observe(self, frame: FrameType | None, now: float, *, is_new_signal: bool) -> None:
        """Record that the signal handler has found the thread in `frame`."""
        instruction = (0, 0)
        if frame is not None:
            instruction = (id(frame), frame.f_lasti)
        if instruction != self._instruction:
            self._instruction = instruction
            self._looked_at = now
            self._seconds = 0.0
            self._looks = 0
        elif is_new_signal:
            self._looks += 1
            self._seconds += min(now - self._looked_at, LONGEST_LOOK_S)
            self._looked_at = now

    def is_blocked(self, reason: HoldReason) -> bool:
        """Whether the thread has made no progress for so long that it must be blocked in a call."""
        if self._looks < BLOCKED_LOOKS:
            return False
        if reason is HoldReason.TAKES_LOCK:
            return self._seconds >= BLOCKED_AT_A_LOCK_S
        return self._seconds >= BLOCKED_S


class InterruptDelivery:
    """The signal handler's state for one call of the training function. Only the main thread uses it."""

    def __init__(self, call: FunctionCall) -> None:
        self.call = call
        self._is_deciding = False
        """Guards against reentry, because another signal can run the handler inside `deliver`."""
        self._seen_kicks = 0
        """The value of `FunctionCall.kicks` at the latest decision."""
        self._is_new_signal = False
        """Whether the runtime thread has caused that decision. Otherwise the handler has re-armed itself."""
        self._handlers: frozenset[CodeType] = frozenset()
        """The result of `codes_of_handlers`."""
        self._steps_left = 0
        """How often the handler may still re-arm itself before the next signal."""
        self._held_since = 0.0
        """The monotonic time at which a possible lock first deferred the interrupt, or 0."""
        self._standstill = Standstill()
        self._has_logged_import = False

    def deliver(self, frame: FrameType | None) -> bool:
        """Raise the requested interrupt if `frame` is a safe point.

        Returns:
            Whether the handler should re-arm itself, if the interrupt was not raised.
        """
        call = self.call
        if self._is_deciding or not call.is_interrupt_due:
            return False
        self._is_deciding = True
        try:
            decision = self._decide(_interrupted_frame(frame))
            if decision is not _Decision.RAISE:
                return decision is _Decision.SINGLE_STEP
            self._held_since = 0.0
            raise call.new_interrupt(frame)
        finally:
            # Reset only now: a signal just before the `raise` would conclude that the interrupt was swallowed.
            self._is_deciding = False

    def may_inject_fault(self, frame: FrameType | None) -> bool:
        """Return whether an injected fault may be raised at `frame`.

        Real errors do not occur at unsafe points, such as between acquiring a lock and the block that releases it, so
        injected ones must not either.
        """
        call = self.call
        if not call.inside or call.depth or self._is_deciding or call.wanted is not None:
            return False
        return hold(_interrupted_frame(frame), _EDGE, codes_of_handlers()) is None

    def _decide(self, frame: FrameType | None) -> _Decision:
        call = self.call
        self._is_new_signal = self._seen_kicks != call.kicks
        self._seen_kicks = call.kicks
        if not call.where:
            call.record_location(frame)
        if not self._handlers:
            self._handlers = codes_of_handlers()
        reason = hold(frame, _EDGE, self._handlers)

        if reason in (HoldReason.FORK, HoldReason.INITIALIZATION, HoldReason.IMPORT):
            self._defer()
            if reason is HoldReason.IMPORT:
                self._log_slow_import(frame)
            return _Decision.AWAIT_SIGNAL  # these are too long to single-step

        if call.cleans_up(frame):
            self._defer()
            if sys.exception() is not None:
                return _Decision.AWAIT_SIGNAL  # the block usually re-raises, which ends the function anyway
            return self._single_step()

        call.record_if_swallowed(frame)
        if reason is None or self._may_raise_despite(reason, frame):
            return _Decision.RAISE
        self._defer()
        return self._single_step()

    def _defer(self) -> None:
        """Mark the interrupt as deferred, and wake the runtime thread so that it signals more often."""
        call = self.call
        if not call.waits_since:
            call.waits_since = monotonic()
        if self._is_new_signal:
            call.wake()

    def _single_step(self) -> _Decision:
        """Decide to single-step, unless the budget is used up. Each new signal renews the budget."""
        if self._is_new_signal:
            self._steps_left = STEPS_FOLLOWED
        else:
            self._steps_left -= 1
        if self._steps_left > 0:
            return _Decision.SINGLE_STEP
        return _Decision.AWAIT_SIGNAL

    def _may_raise_despite(self, reason: HoldReason, frame: FrameType | None) -> bool:
        """Return whether to raise the interrupt although the code may have just taken a lock.

        A thread that stays at one instruction for long enough is taken to be blocked in a call. Such a call has not
        acquired its lock yet and may never return, so the interrupt is raised. After HOLD_LIMIT_S it is raised in any
        case.
        """
        now = monotonic()
        self._standstill.observe(frame, now, is_new_signal=self._is_new_signal)
        if not self._held_since:
            self._held_since = now
        # Only a new signal can arrive inside a blocked call. A re-armed handler runs after the call has returned,
        # possibly with the lock held.
        is_blocked = self._is_new_signal and self._standstill.is_blocked(reason)
        if is_blocked and reason is not HoldReason.COALESCING:
            return True
        if now - self._held_since < HOLD_LIMIT_S:
            return False
        if reason is HoldReason.TAKES_LOCK:
            reason = HoldReason.LOCK
        self.call.remark(
            f"the interrupt of round {self.call.index} has waited {HOLD_LIMIT_S:g} s for {reason.value} and was raised "
            f"anyway, at {user_place(frame)}"
        )
        return True

    def _log_slow_import(self, frame: FrameType | None) -> None:
        call = self.call
        if self._has_logged_import or monotonic() - call.waits_since <= SLOW_IMPORT_S:
            return
        self._has_logged_import = True
        module, importer = imported(frame, _EDGE)
        call.remark(
            f"round {call.index} has ended, and {user_place(importer)} still imports {module}, which is never "
            f"interrupted; import {module} at the top of the script"
        )


def _interrupted_frame(frame: FrameType | None) -> FrameType | None:
    """Skip the interrupt's own frames, which are on top of the stack if a signal arrives while the handler runs."""
    while frame is not None and frame.f_code.co_filename in INTERRUPT_FILES and frame.f_code is not _EDGE:
        frame = frame.f_back
    return frame
