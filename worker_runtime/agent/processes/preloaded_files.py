"""Notices an edit of a preloaded module that is not installed, such as one in a checkout of Megatron.

With `keep_code` off, a fresh process would run the edited code, so the fork server must import it again.
"""

import os
import sys
import time
import types
from collections.abc import Generator
from contextlib import contextmanager

from ....protocol.user_code import is_editable

_EDITED_MEANWHILE = -1


class PreloadedFiles:
    """The editable files that one fork server has imported."""

    def __init__(self) -> None:
        self._changed_ns: dict[str, int | None] = {}

    def __len__(self) -> int:
        return len(self._changed_ns)

    @contextmanager
    def recording(self) -> Generator[None]:
        """Record the files that the block imports."""
        known = set(sys.modules)
        began_ns = time.time_ns()
        yield
        for name in sys.modules.keys() - known:
            file = _file_of(sys.modules[name])
            if file is None or not is_editable(file):
                continue
            changed_ns = _changed_ns(file)
            is_new = changed_ns is not None and began_ns <= changed_ns <= time.time_ns()
            if not is_new:
                self._changed_ns[file] = changed_ns
            elif "." in name:  # outside of a package, it is a temporary module that the import has generated
                self._changed_ns[file] = _EDITED_MEANWHILE

    def first_edited(self) -> str | None:
        return next((file for file, known in self._changed_ns.items() if _changed_ns(file) != known), None)


def _file_of(module: object) -> str | None:
    if not issubclass(type(module), types.ModuleType):
        return None
    # Not `getattr`, which makes a lazy module import its contents.
    file = object.__getattribute__(module, "__dict__").get("__file__")
    return file if isinstance(file, str) and file.endswith(".py") else None


def _changed_ns(file: str) -> int | None:
    try:
        return os.stat(file).st_ctime_ns
    except OSError:
        return None
