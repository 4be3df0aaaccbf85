"""Ends a call of the training function by aborting its communicators and signalling the main thread.

Why a signal
------------
`PyThreadState_SetAsyncExc` does not wake a thread that sleeps or waits for a lock, and gives no control over where the
exception appears. A signal makes such waits return, and its handler sees the interrupted frame and can decline to
raise. The signal is a real-time one, because trainers and schedulers use SIGTERM, SIGUSR1 and the like.

Abort and signal
----------------
Python runs signal handlers only between bytecodes, so a thread inside a collective also needs an abort. The order
matters:

- With gloo alone, the abort comes first. The collective then raises an error, and Python runs again.
- With any other backend, the signal comes first. An aborted NCCL collective raises no error and leaves incomplete data,
  which the trainer would keep using until the abort returned.

Both wait until the main thread has left `Round.atomic()`. So `atomic()` waits for the GPU *before* it opens: queued
collectives may need an abort to finish, and waiting for them inside the block would deadlock.

`Round.update` uses a *shield* instead, which defers both only for a limited time.

Read "Editing these files" in `interrupt.py` before changing this module.
"""

import ctypes
import signal
import threading
from collections.abc import Callable
from time import monotonic, sleep
from types import FrameType, TracebackType

from ....protocol.host.background import start_thread
from ....protocol.host.notes import Note
from ...collectives.backends import backends
from ...cpython.pending_calls import ADD_PENDING_CALL, SET_INTERRUPT
from ...resume_check.check import current_check
from .interrupt import FunctionCall
from .interrupt_delivery import InterruptDelivery

FIRST_REPEAT_S = 0.025
LAST_REPEAT_S = 1.0
"""The initial and the longest interval between two signals."""
EAGER_S = 1.0
"""How long the initial interval lasts before backoff begins. A collective may have several waits to end in turn."""
FIRST_LOOK_S = 0.001
"""The initial interval between signals while the interrupt is deferred."""
ATOMIC_POLL_S = 0.02
"""The polling interval for the end of an atomic block. `leave_atomic` also wakes the runtime thread, but may be
interrupted before it does."""
BREAK_AGAIN_S = 0.005
"""The interval between signals that look for a safe point for an injected fault."""


def signal_again(number: int) -> None:
    """Re-arm the handler of signal `number` for the interpreter's next signal check. Call this last in the handler.

    Sending the signal directly would not work: the handler is Python code, so it would notice the signal itself and
    recurse without the interrupted code ever advancing. Instead this queues `PyErr_SetInterruptEx(number)` as a pending
    call. At each check the interpreter handles signals first and pending calls second. So the simulated signal is set
    just after one check and is found at the next, which is in the interrupted code.
    """
    ADD_PENDING_CALL(SET_INTERRUPT, ctypes.c_void_p(number))


class Interrupter:
    """Ends calls of the training function by aborting communicators and signalling the main thread.

    The main thread uses it as a context manager, which installs the signal handler. The runtime thread calls `begin`
    for each round, `request` to end the round, and `tick` whenever `due` has passed.
    """

    def __init__(self, wake: Callable[[], None], note: Note) -> None:
        """`wake` wakes the runtime thread. `note` logs a line, given its level and text."""
        self._wake = wake
        self._note = note
        self._main_thread = threading.main_thread().ident or 0
        self._delivery: InterruptDelivery | None = None
        """The signal handler's state for the latest call."""
        self._signal = 0
        """The number of the signal whose handler is installed, or 0."""
        self._signal_lock = threading.Lock()
        self._signalled_at = 0.0
        self._tick_at: float | None = None
        """When to start the abort, or to repeat it and the signal. None if neither is pending."""
        self._repeat_s = FIRST_REPEAT_S
        self._aborting: FunctionCall | None = None
        """The latest call whose abort has begun."""
        self._aborted: FunctionCall | None = None
        """The latest call whose abort has returned."""
        self._injected_fault: Callable[[], None] | None = None
        """The injected fault that the main thread is to execute."""
        self._is_fault_due: Callable[[], bool] = lambda: True
        self._remarks_logged = 0
        self._lost_signals: set[int] = set()
        """Signals whose handler the trainer has replaced. Each is logged once."""

    @property
    def call(self) -> FunctionCall | None:
        """The latest call of the training function."""
        delivery = self._delivery
        if delivery is None:
            return None
        return delivery.call

    # ---- the main thread ------------------------------------------------------------------------------------

    def __enter__(self) -> "Interrupter":
        self._install_handler()
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        with self._signal_lock:
            number = self._signal
            self._signal = 0
        if number and signal.getsignal(number) == self._on_signal:
            # SIG_IGN discards a signal that is still pending: the default action would kill the process.
            signal.signal(number, signal.SIG_IGN)
            signal.signal(number, signal.SIG_DFL)

    def ensure(self) -> None:
        """Before a round, reinstall the interrupt handler if the trainer replaced it, and unblock its signal."""
        if signal.getsignal(self._signal) != self._on_signal:
            self._install_handler()
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {self._signal})

    def _install_handler(self) -> None:
        """Install the interrupt handler on the highest real-time signal that has no handler."""
        for number in range(signal.SIGRTMAX, signal.SIGRTMIN - 1, -1):
            if signal.getsignal(number) is signal.SIG_DFL:
                signal.signal(number, self._on_signal)
                signal.pthread_sigmask(signal.SIG_UNBLOCK, {number})
                self._signal = number
                return
        raise RuntimeError("every real-time signal has a handler already; leave one of SIGRTMIN..SIGRTMAX to perdure")

    def after_fork(self) -> None:
        """Remove the interrupt's signal handler and cancel a requested interrupt, in a forked child."""
        if self._signal and signal.getsignal(self._signal) == self._on_signal:
            signal.signal(self._signal, signal.SIG_DFL)
        self._signal = 0
        call = self.call
        if call is not None:
            call.wanted = None
            call.stop.after_fork()

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        delivery = self._delivery
        if delivery is None:
            return
        if delivery.deliver(frame):
            signal_again(number)
        elif self._injected_fault is not None and self._is_fault_due() and delivery.may_inject_fault(frame):
            # One statement, so that a nested call of this handler cannot execute the same fault.
            fault = self._injected_fault
            self._injected_fault = None
            fault()

    # ---- the runtime thread ---------------------------------------------------------------------------------

    def begin(self, call: FunctionCall) -> None:
        """Make `call` the one that requests and signals apply to."""
        if self.call is not None:
            self._log_delays(self.call)
        self._delivery = InterruptDelivery(call)
        self._tick_at = None
        self._remarks_logged = 0

    def request(self, index: int | None, cause: str) -> bool:
        """Interrupt round `index`, or the current round if None. Returns False if its function has already exited."""
        call = self.call
        if call is None or index not in (None, call.index):
            return False
        current_check().freeze()
        if not call.request(cause):
            return False
        if self._tick_at is None and self._aborting is not call:
            self._tick_at = monotonic()
            self.tick()
        return True

    @property
    def due(self) -> float | None:
        """The monotonic time at which to call `tick`, or None if nothing is pending."""
        tick_at = self._tick_at
        signal_at = self._next_signal_at
        if tick_at is None or signal_at is None:
            return tick_at
        return min(tick_at, signal_at)

    @property
    def _next_signal_at(self) -> float | None:
        """When to send the next signal for a deferred interrupt. The interval grows with the time already waited."""
        call = self.call
        if call is None or not call.waits_since or self._aborting is not call:
            return None
        pause_s = (self._signalled_at - call.waits_since) / 8
        return self._signalled_at + min(max(pause_s, FIRST_LOOK_S), FIRST_REPEAT_S)

    def tick(self) -> None:
        """Advance a requested interrupt: wait for atomic blocks, start the abort, then repeat the signal."""
        call = self.call
        if self._tick_at is None or call is None:
            return
        if call.closed:
            self._log_delays(call)
            self._tick_at = None
        elif self._aborting is call:
            self._repeat(call)
        elif call.depth or call.is_shielded:
            self._tick_at = monotonic() + ATOMIC_POLL_S
        else:
            self._start_abort(call)

    def _start_abort(self, call: FunctionCall) -> None:
        self._aborting = call
        self._tick_at = None
        if call.abort.quick:
            self._abort(call)
            return
        if backends():
            # Signal before aborting, because an aborted NCCL collective looks like a successful one.
            call.aborts_backends = True
            self._send_signal(call)
            self._start_repeating()
        # The abort may take seconds, and the runtime thread must keep reading messages.
        start_thread("perdure-abort", self._abort, call)

    def _abort(self, call: FunctionCall) -> None:
        """Abort the communicators, and then signal the main thread. May run in a thread of its own."""
        call.abort.run()
        self._send_signal(call)
        if self.call is call:
            self._aborted = call
            self._start_repeating()
            self._wake()

    def _start_repeating(self) -> None:
        self._repeat_s = FIRST_REPEAT_S
        self._tick_at = monotonic() + FIRST_REPEAT_S

    def _repeat(self, call: FunctionCall) -> None:
        """Repeat the abort and the signal if that is due. In between, send the signals for a deferred interrupt."""
        now = monotonic()
        if self._tick_at is not None and now < self._tick_at:
            signal_at = self._next_signal_at
            if signal_at is not None and now >= signal_at:
                self._send_signal(call)
            return
        if self._aborted is call:
            # The main thread may have opened new connections since the abort.
            call.abort.again()
        self._send_signal(call)
        self._log_delays(call)
        if now - call.wanted_at > EAGER_S:
            self._repeat_s = min(self._repeat_s * 2, LAST_REPEAT_S)
        self._tick_at = monotonic() + self._repeat_s  # not `now`: with many sockets the abort outlasts the interval

    def _send_signal(self, call: FunctionCall) -> None:
        with self._signal_lock:
            # The lock keeps `__exit__` from restoring the default action, which kills the process, before the send.
            if self._signal and not call.closed:
                call.kicks += 1
                self._signalled_at = monotonic()
                signal.pthread_kill(self._main_thread, self._signal)

    def _log_delays(self, call: FunctionCall) -> None:
        """Log what has delayed the interrupt of `call` and was not logged yet."""
        for text in call.remarks[self._remarks_logged :]:
            self._note("warning", text)
            self._remarks_logged += 1
        if call.kicks > 1 and not call.closed and self._signal not in self._lost_signals:
            handler = signal.getsignal(self._signal)
            if handler != self._on_signal:
                self._lost_signals.add(self._signal)
                self._note(
                    "warning",
                    f"signal {self._signal}, which perdure uses to interrupt the training code, now has the "
                    f"handler {handler!r}: this rank may be unable to leave round {call.index}",
                )

    # ---- fault injection ------------------------------------------------------------------------------------

    def inject(self, fault: Callable[[], None], is_due: Callable[[], bool]) -> None:
        """Make the main thread call `fault` at the training function's next safe point at which `is_due` is true."""
        self._is_fault_due = is_due
        self._injected_fault = fault
        start_thread("perdure-chaos", self._signal_until_injected, self.call, fault)

    def _signal_until_injected(self, call: FunctionCall | None, fault: Callable[[], None]) -> None:
        while self._injected_fault is fault and call is not None and not call.closed:
            self._send_signal(call)
            sleep(BREAK_AGAIN_S)
        if self._injected_fault is fault:
            self._injected_fault = None
            self._note("warning", "fault injection skipped: the training code exited before a safe point was reached")
