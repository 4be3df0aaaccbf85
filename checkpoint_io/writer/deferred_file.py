"""Writes the small file that a rank has left with its writer process, once that rank is gone."""

from contextlib import suppress

from ...protocol.host.background import start_thread
from ..storage.location import location_of, storage
from .messages import DeferFile

WAIT_S = 1.0
"""How long the readers of a dead rank's shards may be held up, so that they find its file afterwards."""


def write_deferred(file: DeferFile) -> None:
    """Write the file in a thread, and wait up to WAIT_S for that."""
    with suppress(RuntimeError):  # the process cannot start a thread
        start_thread("perdure-deferred", _write, file).join(WAIT_S)


def _write(file: DeferFile) -> None:
    with suppress(Exception):  # no state depends on the file, and the checkpoints report the errors of their storage
        mounted = storage(location_of(file.root)).mounted_path()
        if mounted is not None and not mounted.is_dir():
            return  # a write would create a directory that is only unmounted
        storage(location_of(file.root) / file.name).write_own(file.content)
