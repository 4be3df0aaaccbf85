"""Finishes the output of a process that is about to be killed: its buffers, and what its threads are writing.

After a rescue no step is repeated, so that output would be lost for good. An orderly exit would flush most
files too. But it takes a second with torch, and may wait forever for a thread or an aborted process group.
"""

import gc
import io
import sys
import threading
from contextlib import suppress
from time import monotonic
from typing import Any

_EVENT_WRITERS = ("tensorboard.summary.writer.event_file_writer", "tensorboardX.event_file_writer")
"""The modules whose class `EventFileWriter` holds TensorBoard's events back for up to two minutes."""
OPTIONAL_INTERNALS = ("_python_exit",)
_POOLS = ("concurrent.futures.thread", "concurrent.futures.process")
THREADS_LIMIT_S = 5.0
"""How long a restart waits for the script's threads. One may run forever, and all ranks wait meanwhile."""


def await_threads() -> list[str]:
    """Wait for the threads that an exit would wait for, such as a background save. Return the unfinished ones."""
    for name in _POOLS:
        # The exit handler of the module lets each pool finish its queue, and ends the idle workers.
        if end_pools := getattr(sys.modules.get(name), "_python_exit", None):
            threading.Thread(target=end_pools, name="perdure-pools", daemon=True).start()
    until = monotonic() + THREADS_LIMIT_S
    threads = [thread for thread in threading.enumerate() if not thread.daemon]
    threads.remove(threading.main_thread())
    for thread in threads:
        thread.join(max(until - monotonic(), 0.0))
    return [thread.name for thread in threads if thread.is_alive()]


def flush_files() -> None:
    """Flush all open files and TensorBoard writers. This may block, as on a file server that does not answer."""
    kinds: set[Any] = {io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom}
    kinds.update(getattr(sys.modules.get(name), "EventFileWriter", None) for name in _EVENT_WRITERS)
    # The script may have replaced the standard streams by objects of any class.
    files: list[Any] = [sys.stdout, sys.stderr]
    files += [each for each in gc.get_objects() if type(each) in kinds]
    for file in files:
        with suppress(Exception):  # the file is closed, or its disk is full
            file.flush()
