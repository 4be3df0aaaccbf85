"""The marker of a node's local directory in which no checkpoint has been complete yet.

The shards of one node do not show whether the other nodes ever wrote theirs. The marker lets the next job distinguish
a first checkpoint that was never finished, which it may ignore, from a complete one whose other shards are on a disk
that is missing. A directory without shards gets the marker. It is removed when the controller confirms the first
complete local checkpoint. Without a marker, as in directories of earlier releases, shards count as confirmed.
"""

import os
import threading
from contextlib import suppress
from pathlib import Path

from ...protocol.host.files import remove_file, sync_directory
from ..format.names import local_save

UNCONFIRMED = ".perdure-unconfirmed"
_CONTENT = b'{"version":1}\n'


class UnconfirmedMarker:
    """A file that says that no local checkpoint was complete yet. Thread-safe. Methods block, and ignore IO errors."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._is_confirmed = False
        self._mutex = threading.Lock()

    def create_if_empty(self) -> None:
        with self._mutex, suppress(OSError):
            if not self._is_confirmed and self._is_empty():
                (self._directory / UNCONFIRMED).write_bytes(_CONTENT)

    def remove_if_empty(self) -> None:
        with self._mutex, suppress(OSError):
            if self._is_empty():
                remove_file(self._directory / UNCONFIRMED)

    def confirm(self) -> None:
        """Permanently remove the file that says that no local checkpoint was complete yet, because one now is."""
        with self._mutex, suppress(OSError):
            self._is_confirmed = True
            os.unlink(self._directory / UNCONFIRMED)
            sync_directory(self._directory)

    def _is_empty(self) -> bool:
        return not any(local_save(name) is not None for name in os.listdir(self._directory))


def is_unconfirmed(directory: Path) -> bool:
    return (directory / UNCONFIRMED).exists()
