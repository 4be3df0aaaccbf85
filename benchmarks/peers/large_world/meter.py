"""Counts perdure's work in one process of large_world.py, in a file that outlives the process.

In the rank, work is perdure's unless the innermost frame of a known package is Megatron's or the script's. So perdure
is also charged for what it makes torch do, for torch's work below its patches, and for all other threads, including the
one that serves the store. The CPU time of the main thread is sampled.
"""

import mmap
import os
import signal
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

FOLDER = "LARGE_WORLD_FOLDER"
"""The environment variable with the job's directory."""
TIMES = ("cpu_us", "checksums_us", "gloo_us")
"""CPU time: in all, in the comparison of checksums, and in the creation and the abort of Megatron's gloo groups."""
COUNTS = ("gloo_groups", "store", "gathers", "files", "proc")
"""Those groups, requests to the store, calls of `all_gather_object`, and file operations outside and inside /proc."""
MEASURES = TIMES + COUNTS
FILE_FUNCTIONS = ("stat", "lstat", "readlink")
FILE_EVENTS = {"open", "os.listdir", "os.scandir", "os.mkdir", "os.rename", "os.remove", "os.link", "os.utime"}
"""The audit events of file operations. FILE_FUNCTIONS have none."""
SAMPLE_S = 0.002
NOT_PERDURES = ("megatron.", "perdure.tests.", "nvidia_resiliency_ext.", "__main__")


def folder() -> Path:
    return Path(os.environ[FOLDER])


def totals() -> Counter[str]:
    """Return the work of all processes so far, by names such as `rank.files`."""
    found = Counter[str]()
    for path in folder().glob("*.meter"):
        role, pid, _ = path.name.split(".")
        values = dict(zip(MEASURES, memoryview(path.read_bytes()).cast("q"), strict=True))
        if role != "rank":
            with suppress(OSError):  # the agent replaces its first daemon once it has the script's settings
                values["cpu_us"] = time.clock_gettime_ns(~int(pid) << 3 | 2) // 1000  # as in clock_getcpuclockid(3)
        found.update({f"{role}.{name}": value for name, value in values.items()})
    return found


class Meter:
    """The counters of this process. role: `rank`, `agent` or `daemon`."""

    def __init__(self, role: str) -> None:
        path = folder() / f"{role}.{os.getpid()}.meter"
        path.write_bytes(bytes(8 * len(MEASURES)))
        with path.open("r+b") as file:
            self._values = memoryview(mmap.mmap(file.fileno(), 0)).cast("q")
        self._is_rank = role == "rank"
        self._pid = os.getpid()
        self._simulating: set[int] = set()
        """The threads that are doing the work of other ranks."""
        self._others_s = time.process_time()
        """The CPU time that is not perdure's. A fork server would have spared the rank its imports so far."""
        self._sampled_at = time.thread_time()
        sys.addaudithook(self._on_event)
        for name in FILE_FUNCTIONS:
            setattr(os, name, self._counting_files(getattr(os, name)))
        if self._is_rank:
            signal.signal(signal.SIGPROF, self.sample)
            signal.siginterrupt(signal.SIGPROF, False)
            signal.setitimer(signal.ITIMER_PROF, SAMPLE_S, SAMPLE_S)

    def count(self, measure: str) -> None:
        if os.getpid() == self._pid and self._is_perdures():
            self._values[MEASURES.index(measure)] += 1

    def sample(self, *signal_arguments: object) -> None:
        """Attribute the main thread's CPU time since the previous sample."""
        now = time.thread_time()
        if not self._is_perdures():
            self._others_s += now - self._sampled_at
        self._sampled_at = now
        if not self._simulating:
            self._values[0] = int(1e6 * (time.process_time() - self._others_s))

    @contextmanager
    def simulating(self) -> Iterator[None]:
        """Leave out this thread's work in the block, which belongs to other ranks."""
        began = time.thread_time()
        self._simulating.add(threading.get_ident())
        try:
            yield
        finally:
            if threading.current_thread() is not threading.main_thread():
                self._others_s += time.thread_time() - began
            self._simulating.remove(threading.get_ident())

    def _is_perdures(self) -> bool:
        if not self._is_rank:
            return True
        if threading.get_ident() in self._simulating:
            return False
        frame = sys._getframe()
        while frame is not None:
            module = frame.f_globals.get("__name__") or ""
            if module.startswith(NOT_PERDURES):
                return False
            if module.startswith("perdure."):
                return True
            frame = frame.f_back
        return False

    def _count_file(self, path: object) -> None:
        is_in_proc = isinstance(path, str) and path.startswith("/proc/")
        self.count("proc" if is_in_proc else "files")

    def _on_event(self, event: str, arguments: tuple[object, ...]) -> None:
        if event in FILE_EVENTS:
            self._count_file(arguments[0])

    def _counting_files(self, function: Callable[..., Any]) -> Callable[..., Any]:
        def counted(path: object, **options: object) -> Any:
            self._count_file(path)
            return function(path, **options)

        for support in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):  # shutil looks there
            if function in support:
                support.add(counted)
        return counted

    def timing(self, measure: str, function: Callable[..., Any]) -> Callable[..., Any]:
        """Return a wrapper of `function` that adds the calling thread's CPU time to `measure`."""

        def timed(*args: object, **kwargs: object) -> Any:
            began = time.thread_time()
            try:
                return function(*args, **kwargs)
            finally:
                self._values[MEASURES.index(measure)] += int(1e6 * (time.thread_time() - began))

        return timed

    def counting(self, measure: str, function: Callable[..., Any]) -> Callable[..., Any]:
        """Return a wrapper of `function` that counts its calls as `measure`."""

        def counted(*args: object, **kwargs: object) -> Any:
            self.count(measure)
            return function(*args, **kwargs)

        return counted
