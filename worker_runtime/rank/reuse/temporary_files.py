"""Removes the files of the `tempfile` objects of a process that is about to be replaced, as its exit would.

Otherwise each restart would leave a copy of what the script has unpacked there. The process cannot simply run its exit
handlers, because one of the script's could save a half-updated model.

A directory that a library has created in the fork server stays, because the next process uses it too. The server holds
no temporary file, because it preloads no library that keeps a writable file open.
"""

import os
import tempfile
import weakref
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from time import monotonic
from typing import Any

from ....protocol.host.background import start_thread
from .frozen_heap import FROZEN_HEAP

OPTIONAL_INTERNALS = ("_TemporaryFileCloser", "_registry", "_index_iter", "_finalizer")
FILE_CLOSER = getattr(tempfile, "_TemporaryFileCloser", None)
"""The class whose destructor deletes the file of a `NamedTemporaryFile`."""
MIN_WAIT_S = 1.0
"""The time for the removal even if the script's threads have used up all that the restart had."""


class _Inherited:
    """The finalizers of `weakref` are numbered. Those below `count` were created before this process was forked."""

    count = 0


def _note_fork() -> None:
    _Inherited.count = next(getattr(weakref.finalize, "_index_iter", iter(())), 0)


os.register_at_fork(after_in_child=_note_fork)


def remove_temporary_files(until: float, *, kept: Sequence[str | None]) -> bool:
    """Remove the process's temporary files and directories, and return whether that has finished in time.

    until: the monotonic time after which the removal is given up, as on a file server that does not answer.
    kept: the checkpoint directories. A temporary directory that contains one stays.
    """
    thread = start_thread("perdure-tempfiles", _remove, kept)
    thread.join(max(until - monotonic(), MIN_WAIT_S))
    return not thread.is_alive()


def _remove(kept: Sequence[str | None]) -> None:
    for closer in FROZEN_HEAP.instances({FILE_CLOSER}):
        with suppress(Exception):  # the script has moved the file
            closer.__del__()  # respects `delete=False`
    checkpoints = [Path(directory).resolve() for directory in kept if directory]
    for path, finalizer in _own_directories().items():
        if not any(directory.is_relative_to(path) for directory in checkpoints):
            with suppress(Exception):  # also the ResourceWarning, if warnings are errors
                finalizer()


def _own_directories() -> dict[Path, Any]:
    """Return the finalizer of each `TemporaryDirectory` that this process has created, and would run at its exit."""
    registry: dict[Any, Any] = getattr(weakref.finalize, "_registry", {})
    found: dict[Path, Any] = {}
    for finalizer, entry in registry.copy().items():
        owner = entry.weakref()
        if entry.index < _Inherited.count or not issubclass(type(owner), tempfile.TemporaryDirectory):
            continue
        if finalizer.atexit and finalizer is getattr(owner, "_finalizer", None):
            found[Path(os.fsdecode(owner.name)).resolve()] = finalizer
    return found
