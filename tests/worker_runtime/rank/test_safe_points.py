"""Interrupts real code at each of the interpreter's signal checks in turn, and checks that no resource leaks.

The interpreter itself provides the locations: the handler of a real signal re-arms itself for the next check.
"""

import builtins
import concurrent.futures
import contextlib
import inspect
import logging
import queue
import selectors
import signal
import socket
import sys
import threading
import time
import warnings
import weakref
from collections.abc import Callable, Generator, Iterator
from pathlib import Path
from types import FrameType
from typing import Any

import pytest

from perdure.worker_runtime.cpython.handlers import finishes
from perdure.worker_runtime.rank.interrupts.interrupter import signal_again
from perdure.worker_runtime.rank.interrupts.safe_points import HoldReason, codes_of_handlers, hold

SIGNAL = signal.SIGRTMIN + 5
RUNS = 3000
FREE_S = 5.0


class Out(BaseException):
    """Raised where an interrupt would be."""


class Steps:
    """Runs a function and interrupts it at signal check number `leave`. If `careful`, only safe points count."""

    def __init__(self, leave: int, *, careful: bool = True) -> None:
        self.seen = 0
        self.holds: list[tuple[str, HoldReason | None]] = []
        self._leave = leave
        self._careful = careful
        self._on = False

    def __call__(self, function: Callable[[], object]) -> bool:
        """Return whether the function was interrupted."""
        signal.signal(SIGNAL, self._on_signal)
        try:
            self._on = True
            signal.raise_signal(SIGNAL)
            _call(function)
            return False
        except Out:
            return True
        finally:
            self._on = False
            signal.signal(SIGNAL, signal.SIG_IGN)

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        if self._step(frame):
            signal_again(number)

    def _step(self, frame: FrameType | None) -> bool:
        if not self._on or not _is_inside(frame):
            return self._on
        assert frame is not None
        found = hold(frame, _call.__code__)
        self.holds.append((frame.f_code.co_name, found))
        if self._careful and (found is not None or finishes(frame, _call.__code__)):
            return True
        self.seen += 1
        if self.seen == self._leave:
            self._on = False
            raise Out
        return True


def _call(function: Callable[[], object]) -> None:
    function()


def _is_inside(frame: FrameType | None) -> bool:
    while frame is not None:
        if frame.f_code is _call.__code__:
            return True
        frame = frame.f_back
    return False


Case = tuple[Callable[[], object], Callable[[], bool]]
"""The code to interrupt, and a check that it has released everything."""


def _free(lock: Any) -> bool:
    """Return whether another thread can acquire the lock."""
    got: list[bool] = []
    # An object that was left half made gives its locks back when it is collected; here nothing is left to collect.
    thread = threading.Thread(target=lambda: got.append(lock.acquire(timeout=0.05)))
    thread.start()
    thread.join(FREE_S)
    return got == [True]


def _logging() -> Case:
    log = logging.Logger("torn")
    handler = logging.StreamHandler(_Sink())
    log.addHandler(handler)
    return lambda: (log.info("one"), log.warning("two %d", 2)), lambda: _free(handler.lock)


class _Sink:
    def write(self, text: str) -> int:
        return len(text)

    def flush(self) -> None: ...


def _queue() -> Case:
    items: queue.Queue[int] = queue.Queue()

    def use() -> None:
        items.put(1)
        items.get()
        items.qsize()

    return use, lambda: _free(items.mutex)


def _condition() -> Case:
    condition = threading.Condition()

    def use() -> None:
        with condition:
            condition.wait(0.001)
            condition.notify_all()

    return use, lambda: _free(condition)


def _semaphore() -> Case:
    semaphore = threading.Semaphore(1)

    def use() -> None:
        with semaphore:
            len("held")

    return use, lambda: _free(semaphore)


def _event() -> Case:
    event = threading.Event()

    def use() -> None:
        event.set()
        event.wait()
        event.clear()

    return use, lambda: _free(event._cond)  # pyright: ignore[reportAttributeAccessIssue, reportUnknownMemberType]


def _acquire_and_try() -> Case:
    lock = threading.Lock()

    def use() -> None:
        lock.acquire()
        try:
            len("held")
        finally:
            lock.release()
        if not lock.acquire(timeout=10):
            raise ValueError
        count = 0
        try:
            count += 1
        finally:
            lock.release()

    return use, lambda: _free(lock)


def _finally() -> Case:
    """Reached without an exception, in a `try` and in a loop, and by `return`."""
    locks = [threading.Lock(), threading.Lock()]

    def use() -> None:
        for _ in range(2):
            locks[0].acquire()
            try:
                locks[1].acquire()
                try:
                    len("held")
                finally:
                    len("something that comes first")
                    locks[1].release()
                if locks[1].locked():
                    return
            finally:
                sum(each for each in (1, 2))
                locks[0].release()

    return use, lambda: all(map(_free, locks))


def _plain_with() -> Case:
    lock, other = threading.Lock(), threading.RLock()

    def use() -> None:
        with lock, other:
            len("held")

    return use, lambda: _free(lock) and _free(other)


class _Wrapper:
    """A lock wrapper, as in tqdm."""

    def __init__(self) -> None:
        self.lock = threading.Lock()

    def acquire(self) -> bool:
        return self.lock.acquire()

    def release(self) -> None:
        self.lock.release()

    def __enter__(self) -> None:
        self.acquire()

    def __exit__(self, *error: object) -> None:
        self.release()


def _wrapper() -> Case:
    lock = _Wrapper()

    def use() -> None:
        with lock:
            len("held")
        lock.acquire()
        try:
            len("held")
        finally:
            lock.lock.release()

    return use, lambda: _free(lock.lock)


def _context_manager() -> Case:
    lock = threading.Lock()

    @contextlib.contextmanager
    def held() -> Generator[None]:
        lock.acquire()
        try:
            yield
        finally:
            lock.release()

    def use() -> None:
        with held():
            len("held")
        with contextlib.ExitStack() as stack:
            stack.enter_context(held())
            len("held")

    return use, lambda: _free(lock)


def _import() -> Case:
    name = "wave"

    def use() -> None:
        sys.modules.pop(name, None)
        __import__(name)

    return use, lambda: hasattr(sys.modules.get(name, threading), "open") or name not in sys.modules


def _warnings() -> Case:
    before = list(warnings.filters)

    def use() -> None:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            warnings.warn("unheard", UserWarning, stacklevel=1)

    return use, lambda: list(warnings.filters) == before


def _finalizer() -> Case:
    reported: list[object] = []

    class Thing:
        def __del__(self) -> None:
            reported.append(len("a destructor that runs whole"))

    def use() -> None:
        thing = Thing()
        weakref.WeakSet([thing])
        begun = len(reported)
        del thing
        assert len(reported) > begun or sys.exception()

    return use, lambda: True


def _executor() -> Case:
    pool = concurrent.futures.ThreadPoolExecutor(1)
    pool.submit(len, "warm").result()

    def use() -> None:
        pool.submit(len, "work").result()

    return use, lambda: _free(pool._shutdown_lock)  # pyright: ignore[reportPrivateUsage, reportUnknownMemberType, reportUnknownArgumentType, reportAttributeAccessIssue]


CASES = {
    make.__name__[1:]: make
    for make in (
        _logging,
        _queue,
        _condition,
        _semaphore,
        _event,
        _acquire_and_try,
        _finally,
        _plain_with,
        _wrapper,
        _context_manager,
        _import,
        _warnings,
        _finalizer,
        _executor,
    )
}
LEAK_OTHERWISE = {"queue", "acquire_and_try", "finally", "wrapper", "context_manager"}
"""The cases that leak without safe points. Before Python 3.13, logging does too."""


@pytest.fixture(autouse=True)
def no_unraisable_exceptions(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Fail the test if an exception is raised in a destructor."""
    reported: list[object] = []
    monkeypatch.setattr(sys, "unraisablehook", reported.append)
    yield
    assert not reported


def _places(make: Callable[[], Case], *, careful: bool) -> tuple[int, int]:
    """Return the number of interruption points, and how many of them caused a leak."""
    torn = 0
    for leave in range(1, RUNS):
        use, whole = make()
        left = Steps(leave, careful=careful)(use)
        if not left:
            assert whole()
            return leave - 1, torn
        torn += not whole()
    raise AssertionError(f"not through after {RUNS} runs")


@pytest.mark.parametrize("case", CASES)
def test_no_safe_point_leaks_a_resource(case: str) -> None:
    places, torn = _places(CASES[case], careful=True)
    assert torn == 0
    assert places > 0


@pytest.mark.parametrize("case", sorted(LEAK_OTHERWISE))
def test_resources_leak_without_safe_points(case: str) -> None:
    assert _places(CASES[case], careful=False)[1] > 0


Wait = tuple[Callable[[], object], Callable[[], object]]
"""A function that waits, and one that ends the wait."""


def _wait_queue() -> Wait:
    items: queue.Queue[int] = queue.Queue()
    return items.get, lambda: items.put(1)


def _wait_event() -> Wait:
    event = threading.Event()
    return event.wait, event.set


def _wait_join() -> Wait:
    event = threading.Event()
    thread = threading.Thread(target=event.wait)
    thread.start()
    return thread.join, event.set


def _wait_selector() -> Wait:
    ours, theirs = socket.socketpair()

    def wait() -> None:
        with ours, selectors.DefaultSelector() as selector:
            selector.register(ours, selectors.EVENT_READ)
            selector.select()

    return wait, theirs.close


@pytest.mark.parametrize("make", [_wait_queue, _wait_event, _wait_join, _wait_selector])
def test_an_interruptible_wait_is_a_safe_point(make: Callable[[], Wait]) -> None:
    wait, release = make()
    thread = threading.Thread(target=_call, args=(wait,))
    thread.start()
    end = time.monotonic() + FREE_S
    try:
        # The place where the thread sleeps is safe. Before it gets there, it may be seen elsewhere.
        while hold(frame := _frame_of(thread), _call.__code__) is not None or not _waits(frame):
            assert time.monotonic() < end, frame
    finally:
        release()
        thread.join()


def _frame_of(thread: threading.Thread) -> FrameType:
    return sys._current_frames()[thread.ident or 0]  # pyright: ignore[reportPrivateUsage]


def _waits(frame: FrameType) -> bool:
    return frame.f_code.co_name in ("wait", "join", "_wait_for_tstate_lock", "select")


def _here() -> FrameType | None:
    frame = inspect.currentframe()
    return frame and frame.f_back


def test_the_stack_ends_where_the_function_was_called(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A function that is called during an import can be interrupted, except in its own imports."""
    found: list[HoldReason | None] = []
    monkeypatch.setattr(builtins, "look", lambda: found.append(hold(_here(), _call.__code__)), raising=False)
    monkeypatch.setattr(builtins, "carry", _call, raising=False)
    monkeypatch.syspath_prepend(tmp_path)  # pyright: ignore[reportUnknownMemberType]
    (tmp_path / "calls_it.py").write_text("carry(look)\ncarry(lambda: __import__('is_imported_in_it'))")
    (tmp_path / "is_imported_in_it.py").write_text("look()")
    __import__("calls_it")
    assert found == [None, HoldReason.IMPORT]


def test_signal_handlers_and_tracers_are_not_interrupted() -> None:
    found: list[HoldReason | None] = []

    def handler(number: int, frame: FrameType | None) -> None:
        found.append(hold(_here(), _call.__code__, codes_of_handlers()))

    def tracer(frame: FrameType, event: str, argument: object) -> None:
        sys.setprofile(None)
        sys.setprofile(tracer)
        found.append(hold(_here(), _call.__code__))

    before = signal.signal(signal.SIGUSR2, handler)
    profiler = sys.getprofile()
    try:
        _call(lambda: signal.raise_signal(signal.SIGUSR2))
        sys.setprofile(tracer)
        _call(lambda: None)
    finally:
        sys.setprofile(profiler)
        signal.signal(signal.SIGUSR2, before)
    assert set(found) == {HoldReason.LOCK}
