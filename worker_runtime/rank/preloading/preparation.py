"""Lets a waiting hot spare do ahead what its first round would need, and what needs none of the user's code.

The spare imports perdure's `LATE_MODULES`, and repeats the ranks' `FirstUses`. It works in the main thread and checks
for an order after each task, so an order waits for at most one task, which the round would have needed too. A task that
fails ends the preparation, and the trainer gets the error if it needs the same.
"""

import os
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Any

import msgspec

from ....protocol.host.background import start_thread
from ....protocol.host.limited_reads import read_limited
from ....protocol.messages.agent_rank import Enter
from ....protocol.names import RESERVE
from ...collectives.devices import uses_cuda
from ...shared.late_imports import LATE_MODULES
from ...shared.torchrun_variables import SPARE
from .first_uses import IMPORTED_AHEAD, FirstUses, report_path, surroundings

Task = Callable[[], object]

IDLE_S = 1.0
"""A hot spare waits this long before it imports, so that it does not slow down the start of the ranks."""
POLL_S = 0.5
"""The interval at which a hot spare looks for a new report."""


class Preparation:
    """The preparation of this process, if it is a hot spare that has imported torch and has not run a round."""

    def __init__(self, agent: int) -> None:
        """agent: the file descriptor of the socket to the agent."""
        self._agent = agent
        self._is_wanted = False
        self._tasks: deque[Task] = deque(partial(import_module, name) for name in LATE_MODULES)
        self._reports: deque[FirstUses] = deque(maxlen=1)
        self._over = threading.Event()
        self._discard_writer: Task = lambda: None
        if SPARE in os.environ:
            self._begin()

    def _begin(self) -> None:
        if self._is_wanted or self._over.is_set() or "torch" not in sys.modules:
            return
        self._is_wanted = True
        path = report_path()
        if path is not None:
            # In a thread, because the run directory may be frozen.
            with suppress(RuntimeError):  # out of threads
                start_thread("perdure-spare", self._read_reports, path)

    def add(self, task: Task) -> None:
        self._tasks.append(task)

    def await_order[T](self, orders: SimpleQueue[T]) -> T:
        """Wait for an order, and prepare meanwhile."""
        timeout_s = IDLE_S
        while self._is_wanted and not self._over.is_set():
            with suppress(Empty):
                return orders.get(timeout=timeout_s)
            if self._reports:
                self._tasks.extend(self._tasks_for(self._reports.pop()))
            try:
                if self._tasks:
                    self._tasks.popleft()()
            except Exception:
                self.end()
            timeout_s = 0 if self._tasks else POLL_S
        order = orders.get()
        # A failed rank's replacement starts with that rank's variables, and learns only now that a spare has the rank.
        if isinstance(order, Enter) and order.rank == RESERVE:
            self._begin()
        return order

    def end(self) -> None:
        """Prepare nothing more. Call this before the process's first round."""
        self._over.set()

    def close(self) -> None:
        self.end()
        self._discard_writer()

    def _tasks_for(self, report: FirstUses) -> Iterator[Task]:
        if report.has_writer:
            yield self._start_writer
        IMPORTED_AHEAD.update(dict.fromkeys(report.modules))
        for name in report.modules:
            if name not in sys.modules:
                yield partial(_import_library, name)
        if report.gpu is not None:
            yield partial(_create_context, report.gpu)

    def _start_writer(self) -> None:
        from ....checkpoint_io.saving.writer_client import EARLY_WRITER  # other processes may never need it

        self._discard_writer = EARLY_WRITER.discard
        before = surroundings()
        EARLY_WRITER.start(self._agent, still_fits=lambda: surroundings() == before)

    def _read_reports(self, path: Path) -> None:
        """Pass on each report that is made from now on. An older one may describe another script."""
        known = None
        while not self._over.is_set():
            with suppress(OSError, msgspec.DecodeError):
                modified = _modification_time(path)
                is_new = known is not None and modified != known
                known = modified
                if is_new:
                    self._reports.append(msgspec.json.decode(read_limited(path), type=FirstUses))
            self._over.wait(POLL_S)


def _modification_time(path: Path) -> int:
    """Return 0 for a missing file. Opening the file makes NFS refresh its attributes."""
    try:
        with path.open("rb") as file:
            return os.fstat(file.fileno()).st_mtime_ns
    except FileNotFoundError:
        return 0


def _import_library(name: str) -> None:
    """Import a module only if it belongs to torch or the standard library, whose names the user's files may have."""
    package = name.partition(".")[0]
    if package == "torch" or (package in sys.stdlib_module_names and _is_in_standard_library(package)):
        import_module(name)


def _is_in_standard_library(package: str) -> bool:
    origin = getattr(find_spec(package), "origin", None) or ""
    return origin in ("built-in", "frozen") or Path(origin).is_relative_to(Path(os.__file__).parent)


def _create_context(ranks_gpu: int) -> None:
    """Create the CUDA context on this slot's GPU. The rank that has reported uses `ranks_gpu`, its `LOCAL_RANK`."""
    cuda: Any = sys.modules["torch"].cuda
    gpu = int(os.environ["LOCAL_RANK"])
    may_always_use_first_gpu = ranks_gpu == 0 and gpu != 0
    if not uses_cuda() and not may_always_use_first_gpu and gpu < cuda.device_count():
        cuda.synchronize(gpu)
