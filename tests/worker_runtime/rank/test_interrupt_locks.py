"""Tests interrupts that arrive while the main thread waits for a lock or has just acquired it."""

import sys
import threading
import time
from collections.abc import Callable, Iterator

import pytest

from perdure.worker_runtime.rank.interrupts.interrupt import FunctionCall, RoundInterrupted
from perdure.worker_runtime.rank.interrupts.interrupter import Interrupter

SWITCH_S = 0.05


class NoCommunicators:
    quick, has_ended_waits = True, False

    def run(self) -> None: ...
    def again(self) -> None: ...


@pytest.fixture(autouse=True)
def slow_switches() -> Iterator[None]:
    """Make a thread that has acquired a lock wait long for the GIL, as on a busy machine."""
    before = sys.getswitchinterval()
    sys.setswitchinterval(SWITCH_S)
    yield
    sys.setswitchinterval(before)


class OtherThread:
    """Holds the lock for less time than an interrupt waits, and keeps the GIL busy after releasing it."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.has_lock = threading.Event()
        self._over = threading.Event()
        self._thread = threading.Thread(target=self._run)

    def __enter__(self) -> "OtherThread":
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._over.set()
        self._thread.join()

    def _run(self) -> None:
        while not self._over.is_set():
            with self.lock:
                self.has_lock.set()
                self._over.wait(0.015)
            self.has_lock.clear()
            until = time.monotonic() + 2 * SWITCH_S
            while time.monotonic() < until:
                pass


def interrupted(function: Callable[[None], None], when: threading.Event) -> bool:
    """Request an interrupt once `function` runs and `when` is set. Returns whether that ended the function."""
    awake, runs = threading.Event(), threading.Event()

    def run(_: None) -> None:
        runs.set()
        function(_)

    with Interrupter(awake.set, print) as interrupter:
        call = FunctionCall(0, NoCommunicators(), awake.set)
        interrupter.begin(call)

        def ask() -> None:
            runs.wait()
            when.wait()
            interrupter.request(0, "a rank died")
            while not call.closed:
                due = interrupter.due
                awake.wait(None if due is None else max(due - time.monotonic(), 0.0))
                awake.clear()
                interrupter.tick()

        runtime = threading.Thread(target=ask)
        runtime.start()
        try:
            call.run(run, None)
        except RoundInterrupted:
            return True
        finally:
            call.close()
            awake.set()
            runtime.join()
    return False


def test_a_lock_acquired_just_as_its_waiter_looks_blocked_is_not_leaked() -> None:
    with OtherThread() as other:

        def train(_: None) -> None:
            while True:
                other.lock.acquire()
                try:
                    time.sleep(0)
                finally:
                    other.lock.release()

        for _ in range(6):
            assert interrupted(train, other.has_lock)
            is_free = other.lock.acquire(timeout=20.0)
            other.lock.release()
            assert is_free, "the interrupt has left the lock taken"


def test_a_wait_for_a_lock_that_is_never_released_is_interrupted() -> None:
    lock, waits = threading.Lock(), threading.Event()
    lock.acquire()

    def train(_: None) -> None:
        waits.set()
        lock.acquire()
        try:
            raise AssertionError("nobody gives it back")
        finally:
            lock.release()

    assert interrupted(train, waits)
    assert lock.locked()
