"""Reports which versions of the user's source files this process runs, so that the controller notices an edit.

A process keeps the code that it has loaded, whatever happens to the file. So each module is examined once, soon after
its import. Rank 0 hashes all files. Another rank may have a newer process, so it hashes those that have changed since
the job began.
"""

import functools
import os
import sys
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from itertools import islice
from types import ModuleType
from typing import Any, NamedTuple
from weakref import WeakValueDictionary
from zlib import crc32

from ...protocol.messages.agent_rank import Enter
from ...protocol.optional.switches import RESUME_CHECK
from ...protocol.reports.loaded_code import REPLACED, LoadedCode
from ...protocol.training import start_time_of
from ...protocol.user_code import is_editable

FILES_PER_REPORT = 30
"""A message has room for this many of the longest paths. Ranks other than 0 send only one."""
_NEVER_THE_USERS = ("perdure", "torch")
"""Also the modules that `torch.compile` generates belong to torch."""


class _Loaded(NamedTuple):
    """A module's file, as it was when the module was first seen. is_replaced: an edit had followed the import."""

    package: str
    path: str
    status: os.stat_result
    is_replaced: bool


class SourceFiles:
    """The user's modules in this process."""

    def __init__(self) -> None:
        self._seen = WeakValueDictionary[str, ModuleType]()
        self._module_count = 0
        self._preloaded_count = 0
        self._last_preloaded: str | None = None
        """The number of the fork server's modules, and the name of the newest one."""
        self._unreported: dict[str, _Loaded] = {}
        self._scanned_at = time.time()
        self._by_module: dict[str, _Loaded] = {}

    def versions(self) -> dict[str, int]:
        """Return the checksum of each module that a scan has found. Any thread may call this, and it reads files."""
        return {name: _version_of(file) for name, file in self._by_module.copy().items()}

    def scan_preloaded(self) -> None:
        """Examine the fork server's modules there. A fork that touched them all would copy thousands of pages."""
        self.scan()
        self._preloaded_count = len(sys.modules)
        self._last_preloaded = next(reversed(sys.modules))

    def note_fork(self) -> None:
        self._scanned_at = time.time()

    @RESUME_CHECK.local()
    def scan(self) -> None:
        """Note the state of the files that were imported since the last call."""
        since = self._scanned_at
        self._scanned_at = time.time()
        for name, attributes in self._new_modules():
            package = name.partition(".")[0]
            path = attributes.get("__file__")
            if package in _NEVER_THE_USERS or not isinstance(path, str) or not _is_users_source(path):
                continue
            with suppress(OSError):
                status = os.stat(path)
                is_replaced = since < status.st_mtime <= self._scanned_at and _was_loaded_before(attributes, status)
                self._unreported[path] = _Loaded(package, path, status, is_replaced)
                self._by_module[name] = self._unreported[path]

    def _new_modules(self) -> Iterator[tuple[str, dict[str, Any]]]:
        # A round that runs the script again has a new `__main__`.
        if len(sys.modules) == self._module_count and self._seen.get("__main__") is sys.modules.get("__main__"):
            return
        self._module_count = len(sys.modules)
        for name in self._names_since_preloading():
            module: Any = sys.modules.get(name)
            is_alias = name == "__mp_main__"
            if not is_alias and self._seen.get(name) is not module and issubclass(type(module), ModuleType):
                self._seen[name] = module
                # Not `vars`, which makes a lazy module import its contents.
                yield name, object.__getattribute__(module, "__dict__")

    def _names_since_preloading(self) -> list[str]:
        """Return the names of the modules that the fork server has not examined, or of all if the order has changed."""
        added = len(sys.modules) - self._preloaded_count
        if self._last_preloaded is not None and added >= 0:
            with suppress(RuntimeError):  # another thread is importing
                *newer, boundary = islice(reversed(sys.modules), added + 1)
                if boundary == self._last_preloaded:
                    return ["__main__", *reversed(newer)]
        return list(sys.modules.copy())

    @RESUME_CHECK.local()
    def report_all(self, round: int, send: Callable[[LoadedCode], object], preloaded: Collection[str] = ()) -> None:
        """Report all files that are not reported yet, except those of the packages in `preloaded`."""
        files = self._take(preloaded)
        while part := list(islice(files, FILES_PER_REPORT)):
            send(_report_of(round, part))

    def report(self, enter: Enter, send: Callable[[LoadedCode], object]) -> None:
        """Report this rank's part of the files that are not reported yet."""
        # A new process gets these packages from the fork server, and so does not see their edits.
        preloaded = {name.strip().partition(".")[0] for name in (enter.settings.preload or "").split(",")}
        if enter.rank == 0:
            self.report_all(enter.round, send, preloaded)
            return
        began = start_time_of(enter.original_attempt_id)
        recent = [file for file in self._take(preloaded) if file.status.st_ctime >= began]
        if recent and enter.round:
            send(_report_of(enter.round, recent[:FILES_PER_REPORT]))

    def _take(self, preloaded: Collection[str]) -> Iterator[_Loaded]:
        self.scan()
        files = self._unreported.values()
        self._unreported = {}
        return (file for file in files if file.package not in preloaded)


def _is_users_source(path: str) -> bool:
    return is_editable(path) and path.endswith(".py") and path.isprintable()


def _was_loaded_before(attributes: dict[str, Any], status: os.stat_result) -> bool:
    """Whether a module is known to be older than its file, which has been written during the script's set-up."""
    if attributes.get("__name__") == "__main__":
        return True
    # Otherwise the script may have generated the file. An import of the new version would have renewed the bytecode,
    # unless both are of the same second.
    with suppress(OSError):
        return os.stat(str(attributes.get("__cached__"))).st_mtime < int(status.st_mtime)
    return False


@functools.cache
def _version_of(file: _Loaded) -> int:
    return _report_of(0, [file]).digests.get(file.path, REPLACED)


def _report_of(round: int, files: list[_Loaded]) -> LoadedCode:
    digests: dict[str, int] = {}
    for file in files:
        with suppress(OSError), open(file.path, "rb") as source:
            if file.is_replaced or os.fstat(source.fileno()).st_mtime_ns != file.status.st_mtime_ns:
                digests[file.path] = REPLACED
            else:
                digests[file.path] = crc32(source.read()) + 1  # never `REPLACED`
    return LoadedCode(round, digests)


SOURCE_FILES = SourceFiles()
os.register_at_fork(after_in_child=SOURCE_FILES.note_fork)
