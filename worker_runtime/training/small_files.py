"""Reads and writes an adapter's small files in `save`, which is a directory or the URL of an object store."""

from ...checkpoint_io.storage.location import location_of, storage
from ..identity.record import current


def read_file(place: str) -> bytes | None:
    """Return the file's contents, or None if it does not exist. Raises OSError."""
    try:
        return storage(location_of(place)).read_limited()
    except FileNotFoundError:
        return None


def write_file(place: str, data: bytes) -> None:
    """Replace the file atomically and durably. Raises OSError."""
    location = location_of(place)
    storage(location.parent).make()
    storage(location).write(data)
    storage(location.parent).sync()


def set_flag(name: str) -> None:
    """Store a flag among the values of the training's run. A failure is logged."""
    if (record := current()) is not None:
        record.put(name, value=True)


def has_flag(name: str) -> bool:
    record = current()
    return record is not None and bool(record.get(name))


def remove_file(place: str) -> None:
    """Remove the file, ignoring errors."""
    storage(location_of(place)).remove()
