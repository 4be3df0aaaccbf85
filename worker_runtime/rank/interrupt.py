"""Interrupts the training function: a `FunctionCall` for each call of it, and the `Interrupter` that ends the call.

- `RoundInterrupted` is raised only in the main thread, only in the function, never inside `Round.atomic()`. The handler
  of a real-time signal raises it, which also ends sleeps and waits for locks.
- With gloo, communicators are aborted before the signal is sent: a thread in a collective runs no Python.
  With other backends the signal comes first. An aborted NCCL collective raises no error and leaves incomplete data, on
  which the trainer would run until the abort has returned.
- The abort waits for `atomic()`, so `atomic()` first waits for the GPU, whose queued collectives only an abort may end.
- At some places no code could clean up after the exception (see `safe_points`). There the handler has itself called
  again as soon as possible, which is right after such a place, and the runtime thread repeats the signal.
- `finally`, `except` and `__exit__` blocks that are at work on an exception have some seconds to end.
- The signal is repeated, ever more slowly, until the main thread has left the function. If user code has caught the
  exception and gone on, the next signal shows that, and the log names the place.
- An interrupt that comes after the function was left raises nothing: it is only noted (`FunctionCall.wanted`).
"""

import ctypes
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from inspect import currentframe
from math import inf
from time import monotonic, sleep
from types import CodeType, FrameType, TracebackType
from typing import Protocol, TypeVar

from ...checkpoint_io.collective_errors import check_collectives
from ..collectives.backends import backends
from ..collectives.devices import await_queued_work
from .agreed_stop import AgreedStop
from .failure import frame_in_collective, user_place
from .safe_points import HoldReason, codes_of_handlers, finishes, hold, imported
from .swallow import Spot, spots, swallower

T = TypeVar("T")
U = TypeVar("U")

FIRST_REPEAT_S = 0.025
LAST_REPEAT_S = 1.0
"""First and longest pause between two signals."""
EAGER_S = 1.0
"""The first pause is kept for so long: a collective may have several waits, to be ended one after the other."""
UNWIND_GRACE_S = 5.0
"""How long `finally` and `except` blocks are not interrupted."""
STEPS_IN_AN_EXCEPT = 2
"""An `except` block in which the training makes so many further steps is no clean-up, and is interrupted."""
HOLD_LIMIT_S = 5.0
"""How long an interrupt waits, all in all, for code that may have just taken a lock."""
STEPS_FOLLOWED = 500
"""How often after each signal the handler has itself called again at once, which makes the code slow. This is a number
and no time, since on a busy machine a time may pass without a step."""
BLOCKED_S = 0.02
BLOCKED_LOOKS = 3
"""If so many signals in at least so long a time find the main thread at the same instruction, it waits there."""
BLOCKED_AT_A_LOCK_S = 1.0
"""The same where the call may be the one that takes a lock. It may have taken it a moment ago, and look the same until
the main thread has the interpreter back. A lock that is free now and then is mostly had before this time is over."""
LONGEST_LOOK_S = 0.2
"""Of the time between two looks no more counts as waiting: a process that was held up could not try for its lock."""
FIRST_LOOK_S = 0.001
"""The first pause between two signals while the interrupt waits for a safe place."""
ATOMIC_POLL_S = 0.02
"""How often the end of an atomic section is looked for. It also wakes the runtime thread, but not if an interrupt comes
between."""
BREAK_AGAIN_S = 0.005
"""The pause between two signals that look for a place where a fault on purpose may strike."""
SWALLOWS_NAMED = 8
"""Places that the log names for one round."""


class RoundInterrupted(BaseException):
    """The round is over: leave the training function. Never swallow it; clean up in `finally` and let it go on."""


class AllLeave(RoundInterrupted):
    """The last step is done and saved: leave the training function, as if it had returned."""


class Abortable(Protocol):
    """See `RoundAbort`. No method raises an exception."""

    @property
    def quick(self) -> bool: ...
    def run(self) -> None: ...
    def again(self) -> None: ...


class FunctionCall:
    """One call of the training function, in one round."""

    def __init__(
        self,
        index: int,
        abort: Abortable,
        wake: Callable[[], None],
        step: Callable[[], int] = lambda: 0,
        last_step: float = inf,
    ) -> None:
        """last_step: all ranks leave after it, if nothing comes between"""
        self.index = index
        self.abort = abort
        self.wanted: str | None = None
        """Why this round is to be left; None while it is not."""
        self.inside = False
        """Whether the main thread is in the training function. Written by the main thread only."""
        self.depth = 0
        """How many `atomic()` sections are open. Written by the main thread only."""
        self.aborts_backends = False
        """Whether the abort of backends other than gloo has begun. Written by the runtime thread only."""
        self.stop = AgreedStop(last_step)
        self.where = ""
        """Where the main thread was when the interrupt was wanted: `file:line` of user code."""
        self.in_collective = False
        """Whether it was in a collective then."""
        self.swallowed: list[str] = []
        """Places that have caught the interrupt and gone on."""
        self.remarks: list[str] = []
        """Further lines for the log."""
        self.wanted_at = 0.0
        self.closed = False
        """The function was left for good."""
        self.kicks = 0
        """How often the main thread was signalled. Written by the runtime thread only."""
        self.waits_since = 0.0
        """Since when the interrupt waits for a safe place; 0 while it does not."""
        self._wake = wake
        self._step = step
        self._lock = threading.Lock()
        self._stack: list[Spot] = []
        self._raised_at = 0.0
        self._outer: BaseException | None = None
        """An exception that was being handled when the training function was called."""
        self._looking = False
        self._whole: frozenset[CodeType] = frozenset()
        self._looked_kicks = 0
        self._steps_left = 0
        self._held_since = 0.0
        self._import_told = False
        self._spot: tuple[int, int] = (0, 0)
        self._looked_at = 0.0
        self._still_s = 0.0
        self._still_looks = 0
        self._cleaning_since = 0.0
        self._cleaning_step = 0
        self._cleaning_steps = 0

    def run(self, function: Callable[[T], U], round: T) -> U | None:
        """Call the training function. Its stack ends at this frame."""
        self._outer = sys.exception()
        try:
            self.inside = self.wanted is None
            return function(round) if self.inside else None
        finally:
            self.inside = False
            self._outer = None

    def request(self, cause: str) -> bool:
        """Ask for the end of this call; False if the function was left for good already."""
        with self._lock:
            if self.closed:
                return False
            if self.wanted is None:
                self.wanted = cause
                self.wanted_at = monotonic()
                # Before the abort, which ends a collective in which the main thread waits.
                self._look(_frame_of_main_thread())
                self.stop.wake()
            return True

    def _look(self, frame: FrameType | None) -> None:
        """Note where the main thread is."""
        if self.inside and frame is not None:
            self.where = user_place(frame)
            self.in_collective = frame_in_collective(frame)

    def close(self) -> str | None:
        """The main thread has left the function: refuse requests from now on. Returns the cause of an earlier one."""
        with self._lock:
            self.closed = True
            return self.wanted

    def enter_atomic(self) -> None:
        """Open an atomic section. On a GPU, first wait for queued work and refuse if its results may be incomplete."""
        if not self.depth and await_queued_work():
            if self.aborts_backends:  # even in an `except` or `finally` block, which might save those results
                raise RoundInterrupted(self.wanted)
            check_collectives()
        self.depth += 1
        if self.wanted is not None and self.depth == 1 and not self._cleans_up(currentframe()):
            self.depth = 0
            raise RoundInterrupted(self.wanted)

    def leave_atomic(self) -> None:
        self.depth -= 1
        if self.depth == 0 and self.wanted is not None and self.inside:
            self._wake()
            if not self._cleans_up(currentframe()):
                raise RoundInterrupted(self.wanted)

    def await_stop(self) -> None:
        """Wait until the last step is agreed on, or an interrupt is wanted."""
        while self.stop.step is None and self.wanted is None:
            self.stop.sleep()
        self.stop.wake()  # another thread may wait, too
        in_main = threading.get_ident() == threading.main_thread().ident
        wanted = self.wanted is not None and in_main and self.inside and not self.depth
        if wanted and not self._cleans_up(currentframe()):
            raise RoundInterrupted(self.wanted)

    def deliver(self, frame: FrameType | None) -> bool:
        """In the signal handler: raise the interrupt in `frame` if that is safe. Else return whether the handler is to
        be called again at once."""
        if self.wanted is None or not self.inside or self.depth or self._looking:
            return False
        self._looking = True
        try:
            again = self._look_for_a_place(_past_ours(frame))
            if again is not None:
                return again
            self._raised_at = monotonic()
            self._held_since = self._cleaning_since = self.waits_since = 0.0
            self._stack = spots(frame)
            raise RoundInterrupted(self.wanted)
        finally:
            self._looking = False  # only now: a signal before the `raise` would take the interrupt for swallowed

    def may_break(self, frame: FrameType | None) -> bool:
        """Whether an error on purpose may come at `frame`: not where no error of the trainer's could come, as between
        taking a lock and the block that gives it back."""
        if not self.inside or self.depth or self._looking or self.wanted is not None:
            return False
        return hold(_past_ours(frame), FunctionCall.run.__code__, codes_of_handlers()) is None

    def _look_for_a_place(self, frame: FrameType | None) -> bool | None:
        """None if the interrupt may be raised in `frame`; else what `deliver` is to return."""
        kicked = self._looked_kicks != self.kicks
        self._looked_kicks = self.kicks
        if not self.where:
            self._look(frame)
        if not self._whole:
            self._whole = codes_of_handlers()
        found = hold(frame, FunctionCall.run.__code__, self._whole)
        if found is HoldReason.FORK:
            self._waits(kicked)
            return False
        if found is HoldReason.IMPORT:
            return self._waits(kicked) and self._import_goes_on(frame)
        if self._cleans_up(frame):
            # A block that works on an exception mostly passes it on, and so leaves. Others are followed to their end.
            return self._waits(kicked) and sys.exception() is None and self._follows(kicked)
        if self._raised_at and not self._cleaning_since:
            self._name_swallower(frame)
        if found is not None and not self._may_go(frame, kicked, found):
            return self._waits(kicked) and self._follows(kicked)
        return None

    def _follows(self, kicked: bool) -> bool:
        """Whether the handler is to be called again at once, so that it comes right after the unsafe code."""
        self._steps_left = STEPS_FOLLOWED if kicked else self._steps_left - 1
        return self._steps_left > 0

    def _waits(self, kicked: bool) -> bool:
        if not self.waits_since:
            self.waits_since = monotonic()
        if kicked:
            self._wake()
        return True

    def _import_goes_on(self, frame: FrameType | None) -> bool:
        if not self._import_told and monotonic() - self.waits_since > UNWIND_GRACE_S:
            self._import_told = True
            module, asked = imported(frame, FunctionCall.run.__code__)
            self._remark(
                f"round {self.index} has ended, and {user_place(asked)} still imports {module}, which is never "
                f"interrupted; import {module} at the top of the script"
            )
        return False

    def _cleans_up(self, frame: FrameType | None) -> bool:
        """Whether `except`, `finally` or `__exit__` blocks are at work at `frame`, and still have time."""
        error = sys.exception()
        if (error is None or error is self._outer) and not finishes(frame, FunctionCall.run.__code__):
            self._cleaning_since = 0.0
            return False
        now, step = monotonic(), self._step()
        if not self._cleaning_since:
            self._cleaning_since, self._cleaning_step, self._cleaning_steps = now, step, 0
        elif step != self._cleaning_step:
            self._cleaning_step = step
            self._cleaning_steps += 1
        if self._cleaning_steps >= STEPS_IN_AN_EXCEPT:
            if self._raised_at and (error is None or _is_interrupt(error)):
                self._name_swallower(frame)
            return False
        if now - self._cleaning_since < UNWIND_GRACE_S:
            return True
        self._remark(
            f"{user_place(frame)} was still in an except or finally block {UNWIND_GRACE_S:g} s after round "
            f"{self.index} had ended, and was interrupted there"
        )
        return False

    def _may_go(self, frame: FrameType | None, kicked: bool, found: HoldReason) -> bool:
        """Whether to raise the interrupt in code that may have just taken a lock: it waits, or HOLD_LIMIT_S has
        passed."""
        now = monotonic()
        spot = (id(frame), frame.f_lasti) if frame is not None else (0, 0)
        if spot != self._spot:
            self._spot, self._looked_at, self._still_s, self._still_looks = spot, now, 0.0, 0
        elif kicked:
            self._still_looks += 1
            self._still_s += min(now - self._looked_at, LONGEST_LOOK_S)
            self._looked_at = now
        if not self._held_since:
            self._held_since = now
        blocked_s = BLOCKED_AT_A_LOCK_S if found is HoldReason.TAKES_LOCK else BLOCKED_S
        # Without a new signal the handler was called by the interpreter, after the call: nothing waits there.
        if kicked and self._still_looks >= BLOCKED_LOOKS and self._still_s >= blocked_s:
            return True
        if now - self._held_since < HOLD_LIMIT_S:
            return False
        waited = f"has waited {HOLD_LIMIT_S:g} s for {HoldReason.LOCK.value}"
        self._remark(
            f"the interrupt of round {self.index} {waited} and was raised all the same, at {user_place(frame)}"
        )
        return True

    def _remark(self, text: str) -> None:
        if text not in self.remarks and len(self.remarks) < SWALLOWS_NAMED:
            self.remarks.append(text)

    def _name_swallower(self, frame: FrameType | None) -> None:
        place = swallower(self._stack, spots(frame))
        if place and place not in self.swallowed and len(self.swallowed) < SWALLOWS_NAMED:
            self.swallowed.append(place)


def _frame_of_main_thread() -> FrameType | None:
    # Not kept in a local variable: with this function's own frame in it there would be a circle, which would keep the
    # main thread's objects alive until the next garbage collection.
    return sys._current_frames().get(threading.main_thread().ident or 0)  # pyright: ignore[reportPrivateUsage]


def _is_interrupt(error: BaseException) -> bool:
    """Whether `error` is an interrupt, contains one, or was raised while one was handled."""
    return any(isinstance(each, RoundInterrupted) for each in _related(error))


def _related(error: BaseException) -> Iterator[BaseException]:
    todo, seen = [error], set[int]()
    while todo and len(seen) < 64:
        each = todo.pop()
        if id(each) not in seen:
            seen.add(id(each))
            yield each
            if each.__context__ is not None:
                todo.append(each.__context__)
            if isinstance(each, BaseExceptionGroup):
                todo.extend(each.exceptions)  # pyright: ignore[reportUnknownMemberType, reportUnknownArgumentType]


def _past_ours(frame: FrameType | None) -> FrameType | None:
    """The frame that was interrupted first, if the signal came again while its handler ran."""
    while frame is not None and frame.f_code.co_filename == __file__ and frame.f_code is not FunctionCall.run.__code__:
        frame = frame.f_back
    return frame


_SET_INTERRUPT = ctypes.cast(ctypes.pythonapi.PyErr_SetInterruptEx, ctypes.c_void_p)
_ADD_PENDING_CALL = ctypes.pythonapi.Py_AddPendingCall
"""Not looked up in the handler: that runs Python code of ctypes, which a second signal would take for a safe place."""


def signal_again(number: int) -> None:
    """Have the handler of signal `number` called again at once. To be called at the end of that handler.

    The interpreter makes pending calls after it has looked for signals. So the signal that this call triggers is found
    by the interrupted code, and not in the handler.
    """
    _ADD_PENDING_CALL(_SET_INTERRUPT, ctypes.c_void_p(number))


class Interrupter:
    """Ends function calls by signals to the main thread.

    As a context manager, in the main thread, it has the signal. The methods from `begin` on are for the runtime thread.
    """

    def __init__(self, wake: Callable[[], None], note: Callable[[str, str], None]) -> None:
        self.call: FunctionCall | None = None
        self._wake = wake
        self._note = note
        self._main = threading.main_thread().ident or 0
        self._signal = 0
        self._lock = threading.Lock()
        self._next: float | None = None
        self._repeat_s = FIRST_REPEAT_S
        self._aborting: FunctionCall | None = None
        self._aborted: FunctionCall | None = None
        """The last call whose abort has returned."""
        self._told = 0
        self._remarks_told = 0
        self._kicked_at = 0.0
        self._breakdown: Callable[[], None] | None = None
        """What a chaos plan wants the main thread to do."""
        self._lost: set[int] = set()
        """Signals that have got another handler, which the log says once."""

    def __enter__(self) -> "Interrupter":
        self._take()
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        with self._lock:
            number, self._signal = self._signal, 0
        if number and signal.getsignal(number) == self._on_signal:
            # SIG_IGN discards a signal that is still pending: the default action would kill the process.
            signal.signal(number, signal.SIG_IGN)
            signal.signal(number, signal.SIG_DFL)

    def ensure(self) -> None:
        """Before a round, in the main thread: get the signal back if the trainer has taken or blocked it."""
        if signal.getsignal(self._signal) != self._on_signal:
            self._take()
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {self._signal})

    def _take(self) -> None:
        """Take the highest real-time signal without a handler."""
        for number in range(signal.SIGRTMAX, signal.SIGRTMIN - 1, -1):
            if signal.getsignal(number) is signal.SIG_DFL:
                signal.signal(number, self._on_signal)
                signal.pthread_sigmask(signal.SIG_UNBLOCK, {number})
                self._signal = number
                return
        raise RuntimeError("every real-time signal has a handler already; leave one of SIGRTMIN..SIGRTMAX to perdure")

    def after_fork(self) -> None:
        """In a forked child: give the signal up, and forget the interrupt."""
        if self._signal and signal.getsignal(self._signal) == self._on_signal:
            signal.signal(self._signal, signal.SIG_DFL)
        self._signal = 0
        if self.call is not None:
            self.call.wanted = None
            self.call.stop.held = False

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        call = self.call
        if call is not None and call.deliver(frame):
            signal_again(number)
        elif self._breakdown is not None and call is not None and call.may_break(frame):
            breakdown, self._breakdown = self._breakdown, None
            breakdown()

    def break_down(self, how: Callable[[], None]) -> None:
        """Have the main thread call `how` in the training function, where it might fail by itself: see `may_break`."""
        self._breakdown = how
        threading.Thread(target=self._press, args=(self.call, how), name="perdure-chaos", daemon=True).start()

    def _press(self, call: FunctionCall | None, how: Callable[[], None]) -> None:
        while self._breakdown is how and call is not None and not call.closed:
            self._kick(call)
            sleep(BREAK_AGAIN_S)
        if self._breakdown is how:
            self._breakdown = None
            self._note(
                "warning", "on purpose: nothing, since the training function was left before the fault could strike"
            )

    # ---- the runtime thread ---------------------------------------------------------------------------------

    def begin(self, call: FunctionCall) -> None:
        if self.call is not None:
            self._tell(self.call)
        self.call = call
        self._next = None
        self._told = self._remarks_told = 0

    def request(self, index: int | None, cause: str) -> bool:
        """End the function call of round `index`, or the present one if that is None. False if it was left already."""
        call = self.call
        if call is None or (index is not None and call.index != index) or not call.request(cause):
            return False
        if self._next is None and self._aborting is not call:
            self._next = monotonic()
            self.tick()
        return True

    @property
    def due(self) -> float | None:
        """When `tick` is to be called, on the monotonic clock."""
        look = self._look_due
        return self._next if self._next is None or look is None else min(self._next, look)

    @property
    def _look_due(self) -> float | None:
        """When to signal again for an interrupt that waits for a safe place: the longer it waits, the less often."""
        call = self.call
        if call is None or not call.waits_since or self._aborting is not call:
            return None
        pause_s = (self._kicked_at - call.waits_since) / 8
        return self._kicked_at + min(max(pause_s, FIRST_LOOK_S), FIRST_REPEAT_S)

    def tick(self) -> None:
        """Take the next step to end the function call, if it is due."""
        call = self.call
        if self._next is None or call is None:
            return
        if call.closed:
            self._tell(call)
            self._next = None
        elif self._aborting is call:
            self._repeat(call)
        elif call.depth:
            self._next = monotonic() + ATOMIC_POLL_S
        else:
            self._aborting = call
            self._next = None
            if call.abort.quick:
                self._abort(call)
                return
            if backends():
                call.aborts_backends = True
                self._kick(call)
                self._repeat_s = FIRST_REPEAT_S
                self._next = monotonic() + FIRST_REPEAT_S
            # In a thread of its own, since the abort may take seconds and the runtime thread has to listen.
            threading.Thread(target=self._abort, args=(call,), name="perdure-abort", daemon=True).start()

    def _abort(self, call: FunctionCall) -> None:
        call.abort.run()
        self._kick(call)
        if self.call is call:
            self._aborted = call
            self._repeat_s = FIRST_REPEAT_S
            self._next = monotonic() + FIRST_REPEAT_S
            self._wake()

    def _repeat(self, call: FunctionCall) -> None:
        now = monotonic()
        if self._next is not None and now < self._next:
            look = self._look_due
            if look is not None and now >= look:
                self._kick(call)
            return
        if self._aborted is call:
            call.abort.again()
        self._kick(call)
        self._tell(call)
        if now - call.wanted_at > EAGER_S:
            self._repeat_s = min(self._repeat_s * 2, LAST_REPEAT_S)
        self._next = monotonic() + self._repeat_s  # with thousands of sockets the abort takes longer than the pause

    def _kick(self, call: FunctionCall) -> None:
        with self._lock:
            if self._signal and not call.closed:
                call.kicks += 1
                self._kicked_at = monotonic()
                signal.pthread_kill(self._main, self._signal)

    def _tell(self, call: FunctionCall) -> None:
        for place in call.swallowed[self._told :]:
            self._note(
                "warning", f"{place} caught RoundInterrupted of round {call.index} and went on; re-raise it there"
            )
            self._told += 1
        for text in call.remarks[self._remarks_told :]:
            self._note("warning", text)
            self._remarks_told += 1
        if call.kicks > 1 and not call.closed and self._signal not in self._lost:
            handler = signal.getsignal(self._signal)
            if handler != self._on_signal:
                self._lost.add(self._signal)
                self._note(
                    "warning",
                    f"signal {self._signal}, with which perdure interrupts the training function, has got another "
                    f"handler, {handler!r}: this rank may not leave round {call.index}",
                )
