"""Finishes the output of a process that is about to be killed: its buffers, and what its threads are writing.

After a rescue no step is repeated, so that output would be lost for good. An orderly exit would flush most
files too. But it takes a second with torch, and may wait forever for a thread or an aborted process group.
"""

import io
import sys
import threading
from contextlib import suppress
from time import monotonic, sleep
from typing import Any

from ....protocol.host.background import start_thread
from .frozen_heap import FROZEN_HEAP
from .thread_activity import THREAD_POOLS, Activity, State, observe_threads, written_bytes

_EVENT_WRITERS = ("tensorboard.summary.writer.event_file_writer", "tensorboardX.event_file_writer")
"""The modules whose class `EventFileWriter` holds TensorBoard's events back for up to two minutes."""
OPTIONAL_INTERNALS = ("_python_exit",)
IDLE_LIMIT_S = 5.0
"""How long a restart waits for threads that only wait or sleep. One may do so forever, and all ranks wait meanwhile."""
POLLING_LIMIT_S = 1.0
"""The limit if each of them does so in a `while` loop, as a monitor does. It lets a thread notice a pending task."""
SAVE_BYTES = 64 * 1024
"""A thread that writes this much between its sleeps is saving. A monitor's log grows more slowly."""
BARRIER_SHARE = 0.75
"""The share of `barrier_timeout` for threads that work. The flush and the health checks need the rest."""
_POLL_S = 0.005


def await_threads(until: float) -> list[str]:
    """Wait for the script's threads, such as a background save, and return the names of the unfinished ones.

    until: the monotonic time after which even a working thread is given up.
    """
    _end_pools("concurrent.futures.process")
    until = max(until, monotonic() + IDLE_LIMIT_S)
    idleness = _Idleness()
    are_pools_open = True
    while threads := observe_threads():
        idleness.observe(threads)
        all_wait = all(activity.state in (State.WAITS, State.HAS_NO_TASK) for activity in threads.values())
        if are_pools_open and all_wait and idleness.seconds > 2 * _POLL_S:
            _end_pools(THREAD_POOLS)  # only now, because any other thread may still submit an upload
            are_pools_open = False
        if monotonic() > until or idleness.is_too_long(threads):
            break
        sleep(_POLL_S)
    return [thread.name for thread, activity in threads.items() if activity.state is not State.HAS_NO_TASK]


class _Idleness:
    """Measures how much longer the threads have been idle than at work, since one last wrote a part of a save.

    Work does not simply restart the count, because a monitor also works for a moment whenever it wakes up.
    """

    def __init__(self) -> None:
        self.seconds = 0.0
        self._observed_at = monotonic()
        self._written: dict[threading.Thread, int] = {}
        self._savers: set[threading.Thread] = set()

    def observe(self, threads: dict[threading.Thread, Activity]) -> None:
        elapsed_s = monotonic() - self._observed_at
        self._observed_at += elapsed_s
        if any(activity.state is State.WORKS for activity in threads.values()):
            self.seconds = max(self.seconds - elapsed_s, 0.0)
        else:
            self.seconds += elapsed_s
        for thread in threads:
            written = written_bytes(thread)
            if written >= self._written.setdefault(thread, written) + SAVE_BYTES:
                self._written[thread] = written
                self._savers.add(thread)
                self.seconds = 0.0

    def is_too_long(self, threads: dict[threading.Thread, Activity]) -> bool:
        with_task = [activity for activity in threads.values() if activity.state is not State.HAS_NO_TASK]
        if self._savers.isdisjoint(threads) and all(activity.polls for activity in with_task):
            return self.seconds > POLLING_LIMIT_S
        return self.seconds > IDLE_LIMIT_S


def _end_pools(module: str) -> None:
    """Run the module's exit handler, which lets each pool finish its queue, and ends the idle workers."""
    if end := getattr(sys.modules.get(module), "_python_exit", None):
        start_thread("perdure-pools", end)


def flushed_classes() -> set[Any]:
    writers = {getattr(sys.modules.get(name), "EventFileWriter", None) for name in _EVENT_WRITERS}
    return {io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom, *writers}


def flush_files() -> None:
    """Flush all open files and TensorBoard writers. This may block, as on a file server that does not answer."""
    # The script may have replaced the standard streams by objects of any class.
    files: list[Any] = [sys.stdout, sys.stderr]
    files += FROZEN_HEAP.instances(flushed_classes())
    for file in files:
        with suppress(Exception):  # the file is closed, or its disk is full
            file.flush()
