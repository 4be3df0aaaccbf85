"""Turns a path or a URL into a location, and finds the storage of a location."""

import os
from pathlib import Path

from ...protocol.host.paths import absolute_path
from ...protocol.host.urls import is_store_url, local_path, store_url
from .directory import DirectoryStorage
from .interface import Storage
from .objects import ObjectPath

Location = Path | ObjectPath
"""A file or directory. Both have `/`, `name`, `parent`, `with_name`, `absolute`, `read_bytes`, `exists`, `unlink`."""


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


def absolute_location(given: str) -> str:
    """Return a path or the URL of an object store in a form that does not depend on the working directory."""
    return given if is_store_url(given) else absolute_path(given)
