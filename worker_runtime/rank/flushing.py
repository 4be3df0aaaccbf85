"""Writes out the buffers of a process that is about to be killed, so that the logs have every step that it has run.

After a rescue those steps are not repeated, so their lines would be lost for good. An orderly exit would flush most
files too. But it takes a second with torch, and may wait forever for a thread or an aborted process group.
"""

import gc
import io
import sys
from contextlib import suppress
from typing import Any

from ..identity import trackers

_EVENT_WRITERS = ("tensorboard.summary.writer.event_file_writer", "tensorboardX.event_file_writer")
"""The modules whose class `EventFileWriter` holds TensorBoard's events back for up to two minutes."""


def flush_files() -> None:
    """Flush all open files and the trackers. This may block, as on a file server that does not answer."""
    kinds: set[Any] = {io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom}
    kinds.update(getattr(sys.modules.get(name), "EventFileWriter", None) for name in _EVENT_WRITERS)
    # The script may have replaced the standard streams by objects of any class.
    files: list[Any] = [sys.stdout, sys.stderr]
    gc.unfreeze()  # a frozen object is not listed
    files += [each for each in gc.get_objects() if type(each) in kinds]
    for file in files:
        with suppress(Exception):  # the file is closed, or its disk is full
            file.flush()
    trackers.flush()
