"""Turns a path or a URL into a location, and finds the storage of a location."""

import os
from pathlib import Path

from ...protocol.host.urls import is_store_url, local_path, store_url
from .directory import DirectoryStorage
from .interface import Storage
from .objects import ObjectPath

Location = Path | ObjectPath
"""A file or directory. Both kinds have `/`, `name`, `parent`, `with_name`, `read_bytes` and `exists`."""


def location_of(given: str | os.PathLike[str] | ObjectPath, name: str = "path") -> Location:
    """Convert the argument called `name`. Raises ValueError for a URL that is not that of an object store."""
    if isinstance(given, ObjectPath):
        return given
    if not is_store_url(given):
        return local_path(given, name)
    try:
        scheme, _, rest = store_url(given).partition("://")
    except ValueError as error:
        raise ValueError(f"{name}: {error}") from None
    bucket, _, key = rest.partition("/")
    return ObjectPath(f"{scheme}://{bucket}", key)


def storage(location: Location) -> Storage:
    return location if isinstance(location, ObjectPath) else DirectoryStorage(location)


def write_own_file(path: Location, data: bytes) -> None:
    """Atomically write a file that has only one writer, and create its directory. Raises OSError."""
    if isinstance(path, ObjectPath):
        path.write(data)
        return
    path.parent.mkdir(parents=True, exist_ok=True)
    with open(path.with_suffix(".new"), "wb") as file:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())
    os.replace(file.name, path)
