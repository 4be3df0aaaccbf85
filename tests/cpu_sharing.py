"""Keeps parallel test workers from starving each other's processes, which would trip the timeouts under test.

There are more workers than cores, because many tests mostly wait. While the running tests keep all cores busy, another
test adds no throughput, so its start is delayed.
"""

import os
import time
from collections.abc import Generator
from contextlib import suppress
from pathlib import Path

import pytest

POLL_S = 0.1
MAX_DELAY_S = 10.0
"""Limits the delay of a test, because the rest of its group may be waiting for the same worker."""


def runnable_tasks() -> int:
    """Return how many other threads on this machine are running or waiting for a CPU."""
    return int(Path("/proc/loadavg").read_text().split()[3].partition("/")[0]) - 1


class CpuSharing:
    """A plugin for an xdist worker. `directory` is shared by all workers, and has a file for each running test."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir(exist_ok=True)
        self._marker = directory / str(os.getpid())
        self._cores = len(os.sched_getaffinity(0))
        # With autogroup scheduling, Linux shares the CPU between sessions. Each rank has a session of its own, so all
        # workers together would get as much CPU time as one rank.
        with suppress(PermissionError):
            os.setsid()

    def _is_saturated(self) -> bool:
        """The number of running tests is checked too, so that other programs' load cannot hold up all workers."""
        return min(len(os.listdir(self._marker.parent)), runnable_tasks()) > self._cores

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_protocol(self) -> Generator[None, object, object]:
        deadline = time.monotonic() + MAX_DELAY_S
        while self._is_saturated() and time.monotonic() < deadline:
            time.sleep(POLL_S)
        self._marker.touch()
        try:
            return (yield)
        finally:
            self._marker.unlink(missing_ok=True)
