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
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Any, TypeVar

import msgspec

from ..collectives.devices import uses_cuda
from ..shared.late_imports import LATE_MODULES
from ..shared.torchrun_variables import SPARE
from .first_uses import FirstUses, report_path, surroundings

T = TypeVar("T")
Task = Callable[[], object]

IDLE_S = 1.0
"""A hot spare waits this long before it imports, so that it does not slow down the start of the ranks."""
POLL_S = 0.5
"""The interval at which a hot spare looks for a new report."""


class Preparation:
    """The preparation of this process, if it was started as a hot spare and its script has imported torch."""

    def __init__(self, agent: int) -> None:
        """agent: the file descriptor of the socket to the agent."""
        self._agent = agent
        self._is_wanted = SPARE in os.environ and "torch" in sys.modules
        self._tasks: deque[Task] = deque(partial(import_module, name) for name in LATE_MODULES)
        self._reports: deque[FirstUses] = deque(maxlen=1)
        self._over = threading.Event()
        self._discard_writer: Task = lambda: None
        path = report_path()
        if self._is_wanted and path is not None:
            # In a thread, because the run directory may be frozen.
            reader = threading.Thread(target=self._read_reports, args=(path,), name="perdure-spare", daemon=True)
            with suppress(RuntimeError):  # out of threads
                reader.start()

    def await_order(self, orders: SimpleQueue[T]) -> T:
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
        return orders.get()

    def end(self) -> None:
        """Prepare nothing more. Call this before the process's first round."""
        self._over.set()

    def close(self) -> None:
        self.end()
        self._discard_writer()

    def _tasks_for(self, report: FirstUses) -> Iterator[Task]:
        if report.has_writer:
            yield self._start_writer
        for name in report.modules:
            if name not in sys.modules:
                yield partial(import_module, name)
        if report.gpu is not None:
            yield partial(_create_context, report.gpu)

    def _start_writer(self) -> None:
        from ...checkpoint_io.saving.writer_client import EARLY_WRITER  # other processes may never need it

        self._discard_writer = EARLY_WRITER.discard
        before = surroundings()
        EARLY_WRITER.start(self._agent, still_fits=lambda: surroundings() == before)

    def _read_reports(self, path: Path) -> None:
        """Pass on each report that is written from now on. An older one may describe another script."""
        known = _read(path)
        while not self._over.wait(POLL_S):
            data = _read(path)
            if data != known:
                known = data
                with suppress(msgspec.DecodeError):
                    self._reports.append(msgspec.json.decode(data, type=FirstUses))


def _read(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except OSError:
        return b""


def _create_context(ranks_gpu: int) -> None:
    """Create the CUDA context on this slot's GPU. The rank that has reported uses `ranks_gpu`, its `LOCAL_RANK`."""
    cuda: Any = sys.modules["torch"].cuda
    gpu = int(os.environ["LOCAL_RANK"])
    may_always_use_first_gpu = ranks_gpu == 0 and gpu != 0
    if not uses_cuda() and not may_always_use_first_gpu and gpu < cuda.device_count():
        cuda.synchronize(gpu)
