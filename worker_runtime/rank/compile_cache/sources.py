"""Identifies the versions of the user's modules, so that the compiled code of edited ones is not kept."""

import functools
import io
import sys
from types import ModuleType
from typing import cast
from zlib import crc32

from ....protocol.user_code import is_editable

_NEVER_THE_USERS = ("perdure", "_perdure_startup", "torch", "__mp_main__")
"""Also the modules that `torch.compile` generates belong to torch."""


def module_versions() -> dict[str, int]:
    """Return the checksum of each of the user's modules in this process. Any thread may call this. It reads files."""
    versions: dict[str, int] = {}
    for name, module in cast("dict[str, object]", sys.modules.copy()).items():
        if name.partition(".")[0] in _NEVER_THE_USERS or not issubclass(type(module), ModuleType):
            continue
        # Not `getattr`, which makes a lazy module import its contents.
        path = object.__getattribute__(module, "__dict__").get("__file__")
        if isinstance(path, str) and path.endswith(".py") and is_editable(path):
            versions[name] = _checksum(path)
    return versions


@functools.cache
def _checksum(path: str) -> int:
    try:
        with io.open_code(path) as file:  # this gives the kept version
            return crc32(file.read()) + 1
    except OSError:
        return 0
