"""Keeps parallel test workers from starving each other's processes, which would trip the timeouts under test.

There are more workers than cores, because many tests mostly wait. Tests start one at a time, by the rules of
`may_start`. A running test holds a lock on its worker's file, so the test of a crashed worker no longer counts. The
time limit of the running tests bounds every wait.

Most tests take less time than a waiting worker needs to notice their end. So a worker keeps its turn for further
tests until `TURN_S` has passed.

The tests of short timeouts have the marker `alone`. One worker runs them in a row. The other workers finish their
tests first, and then wait before their next ones, so that the wait does not count against a test's time limit.
"""

import fcntl
import os
import time
from collections.abc import Callable, Generator
from contextlib import suppress
from pathlib import Path

import pytest

POLL_S = 0.03
TURN_S = 1.0
SAMPLES = 3
"""A core counts as idle if that many samples in a row show it idle."""
ALONE = "alone"
ALONE_BELOW_S = 5.0
TIMED = "timed"
TIMED_BELOW_S = 10.0


def may_start(running: int, cores: int, *, timed: bool, has_idle_core: Callable[[], bool]) -> bool:
    """Return whether a test may start beside `running` others.

    One test per core always may. A further one needs an idle core. While any of the tests is
    `timed`, there is at most one further test, because waiting tests can all become busy at once.
    """
    return running < cores or (not (timed and running > cores) and has_idle_core())


def reserve_cpu(timeout_s: float) -> None:
    """Wait until the machine is quiet enough for this timeout, and keep it so until the calling test ends."""
    if CpuSharing.active and timeout_s < TIMED_BELOW_S:
        CpuSharing.active.reserve(timeout_s)


def runs_alone(item: pytest.Item | None) -> bool:
    return item is not None and item.get_closest_marker(ALONE) is not None


class CpuSharing:
    """A plugin for an xdist worker. `directory` is shared by all workers."""

    active: "CpuSharing | None" = None

    def __init__(self, directory: Path, clock: Callable[[], float] = time.monotonic) -> None:
        directory.mkdir(exist_ok=True)
        self._directory = directory
        self._own = os.open(directory / f"worker-{os.getpid()}", os.O_RDWR | os.O_CREAT)
        self._queue = os.open(directory / "queue", os.O_RDWR | os.O_CREAT)
        self._machine = os.open(directory / "machine", os.O_RDWR | os.O_CREAT)
        """Each test holds a lock on this file, which is exclusive if the test runs alone."""
        self._admission = os.open(directory / "admission", os.O_RDWR | os.O_CREAT)
        """Is locked while a worker waits for `_machine`, so that new tests cannot starve one that runs alone."""
        self._cores = len(os.sched_getaffinity(0))
        self._timed = False
        self._clock = clock
        self._turn_ends_at = 0.0
        self._keeps_turn = False

    def pytest_sessionstart(self) -> None:
        CpuSharing.active = self
        # With autogroup scheduling, Linux shares the CPU between sessions. Each rank has a session of its own, so all
        # workers together would get as much CPU time as one rank.
        with suppress(PermissionError):
            os.setsid()

    def pytest_unconfigure(self) -> None:
        for descriptor in (self._own, self._queue, self._machine, self._admission):
            os.close(descriptor)

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_protocol(
        self, item: pytest.Item, nextitem: pytest.Item | None
    ) -> Generator[None, object, object]:
        self._item = item
        if not self._keeps_turn:
            self._wait_for_turn(item)
        try:
            return (yield)
        finally:
            self._keeps_turn = self._shares_turn(item, nextitem)
            if not self._keeps_turn:
                fcntl.flock(self._own, fcntl.LOCK_UN)
                fcntl.flock(self._machine, fcntl.LOCK_UN)

    def reserve(self, timeout_s: float) -> None:
        if runs_alone(self._item):
            return
        if timeout_s < ALONE_BELOW_S and self._item.get_closest_marker("release") is None:
            pytest.fail(f"the job has a timeout of {timeout_s:g} s: mark the test `{ALONE}`, or use a longer timeout")
        if not self._timed:
            self._item.add_marker(TIMED)
            fcntl.flock(self._own, fcntl.LOCK_UN)
            self._start(timed=True)

    def _wait_for_turn(self, item: pytest.Item) -> None:
        if runs_alone(item):
            self._lock_machine(fcntl.LOCK_EX)
            return
        self._lock_machine(fcntl.LOCK_SH)
        self._start(timed=item.get_closest_marker(TIMED) is not None)
        self._turn_ends_at = self._clock() + TURN_S

    def _shares_turn(self, item: pytest.Item, nextitem: pytest.Item | None) -> bool:
        """Return whether `nextitem` may start with the locks of `item`, which has just ended."""
        if nextitem is None:
            return False
        if runs_alone(item) or runs_alone(nextitem):
            return runs_alone(item) and runs_alone(nextitem)
        if self._timed or nextitem.get_closest_marker(TIMED):
            return False
        return self._clock() < self._turn_ends_at

    def _lock_machine(self, mode: int) -> None:
        fcntl.flock(self._admission, fcntl.LOCK_EX)
        try:
            fcntl.flock(self._machine, mode)
        finally:
            fcntl.flock(self._admission, fcntl.LOCK_UN)

    def _start(self, *, timed: bool) -> None:
        fcntl.flock(self._queue, fcntl.LOCK_EX)
        try:
            while True:
                others = self._running()
                if may_start(len(others), self._cores, timed=timed or any(others), has_idle_core=self._has_idle_core):
                    break
                time.sleep(POLL_S)
            self._timed = timed
            os.ftruncate(self._own, int(timed))
            fcntl.flock(self._own, fcntl.LOCK_EX)
        finally:
            fcntl.flock(self._queue, fcntl.LOCK_UN)

    def _running(self) -> list[bool]:
        """Return for each running test whether it is `timed`, in which case its file is not empty."""
        found = []
        for path in self._directory.glob("worker-*"):
            with open(path, "rb") as file:
                try:
                    fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
                except BlockingIOError:
                    found.append(bool(file.read()))
        return found

    def _has_idle_core(self) -> bool:
        for _ in range(SAMPLES):
            other_runnable_threads = int(Path("/proc/loadavg").read_text().split()[3].partition("/")[0]) - 1
            if other_runnable_threads >= self._cores:
                return False
            time.sleep(0.001)
        return True
