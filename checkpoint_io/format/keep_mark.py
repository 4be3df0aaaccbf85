"""Decides the race between a process that marks a checkpoint as kept and one that deletes it, without a lock.

Each first writes a file of its own into the checkpoint, and then looks for that of the other. So at least one sees the
other, on a file system and in an object store. A deletion that sees the mark gives up. A process that sees a deletion
waits for its outcome.
"""

import secrets
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress

from ...protocol.host.files import TRANSIENT, UNWRITABLE
from ..storage.location import Location, storage
from .marks import KEEP

DELETING = "DELETING-"
"""Begins the name of the file by which one process announces the checkpoint's deletion."""
OUTCOME_S = 10.0
POLL_S = 0.05


class CheckpointKept(Exception):
    """A checkpoint was not deleted, because it has the mark KEEP. The argument is its directory."""


class NotKept(Exception):
    """A checkpoint could not be marked as kept. The message says why."""


@contextmanager
def deleting(directory: Location) -> Generator[None]:
    """Guard a block that deletes a checkpoint. It must make the checkpoint unusable before it removes other files.

    Raises CheckpointKept and OSError before the block.
    """
    mounted = storage(directory).mounted_path()
    target = directory if mounted is None else mounted.resolve()  # the target of a link outlives the deletion
    announcement = storage(target / f"{DELETING}{secrets.token_hex(4)}")
    try:
        try:
            announcement.create_empty()
        except OSError as error:
            # A full disk needs this deletion. Where no file can be created, a new mark cannot be either.
            if error.errno in TRANSIENT - UNWRITABLE:
                raise
        with suppress(FileNotFoundError, NotADirectoryError):
            storage(directory / KEEP).stat()  # `exists` may hide an error of the storage
            raise CheckpointKept(directory)
        yield
    finally:
        announcement.remove()


def keep(directory: Location, is_intact: Callable[[], bool]) -> None:
    """Mark a committed checkpoint, so that no deletion that `deleting` guards can follow. Raises NotKept, OSError.

    is_intact: returns whether `directory` still holds the checkpoint that is meant.
    """
    mark = storage(directory / KEEP)
    was_kept = (directory / KEEP).exists()
    try:
        mark.create_empty()
        storage(directory).sync()
        rivals = _await_deletions(directory)
    except FileNotFoundError:
        raise NotKept("it has just been deleted") from None
    if not rivals and is_intact() and (directory / KEEP).exists():
        return
    if not was_kept:
        mark.remove()
    if rivals:
        fix = f"if no job or `prune` is running, that process has died: remove {directory / rivals[0]}, and try again"
        raise NotKept(f"its deletion has begun; {fix}")
    raise NotKept("it has just been deleted or replaced")


def _await_deletions(directory: Location) -> list[str]:
    """Wait until no deletion is announced. Return the announcements that remain after OUTCOME_S."""
    deadline = time.monotonic() + OUTCOME_S
    while True:
        announced = [name for name in storage(directory).names() if name.startswith(DELETING)]
        if not announced or time.monotonic() >= deadline:
            return announced
        time.sleep(POLL_S)


def unkeep(directory: Location) -> None:
    """Remove a checkpoint's mark KEEP, if it has one. Raises OSError."""
    with suppress(FileNotFoundError):
        (directory / KEEP).unlink()
        storage(directory).sync()
