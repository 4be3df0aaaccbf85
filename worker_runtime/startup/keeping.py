"""Makes a process run the user's Python files as they were when the job first imported them.

Rules:
1. A file is kept by its path, at its first import. Libraries are not, nor files that did not exist when the job began.
2. A file that an earlier job has left behind may be generated too. It counts as that if this process has written it, or
   if it has been written just before its first import and again before this one.
3. A process never runs a changed file of which the job has only the digest. It ends the job instead.
4. An unchanged file is imported with its cached bytecode, so that keeping reads no further file. Only the first few
   agents' processes read its source. The others leave that to their agent, which usually finds it kept already.

The modules keep their paths and their loaders, because `keeping_patches.py` only patches how files are found and read.
Running the script from a copy of its directory was rejected, because that changes `__file__` and all derived paths.

This runs before the script, in interpreters that may lack perdure. So `begin_keeping.py` loads it under another name,
and it imports only what a fresh interpreter has already loaded.
"""

import _frozen_importlib as bootstrap
import _frozen_importlib_external as external
import os
import sys
import time

from .kept_files import (
    KEPT_CODE,
    NO_STATUS,
    SCRIPT,
    STARTED_NS,
    KeptFile,
    KeptFiles,
    Status,
    digest_of,
    read_present,
    status_of,
)
from .sitecustomize import ALWAYS, installed_in

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Sequence
    from importlib.machinery import ModuleSpec
    from typing import NoReturn

NEVER_KEPT = ("perdure", "transformers_modules", "datasets_modules", *ALWAYS)
"""Packages that are not the user's, wherever they are stored. Hugging Face caches remote code in two of them."""
SPREAD_S = 3.0
"""How long a file that one node has kept may take to reach the others."""
REWRITE_S = 600.0
"""How long after a job has generated a module it may import that."""
REFUSED_S = 10.0
"""How long a process that refuses a file waits for the end of the job, before it exits by itself."""
REFUSED_CODE = 97
_NS = 10**9


class Keeper:
    """Decides which version of each file this process runs."""

    def __init__(self, variable: str) -> None:
        address, token, began_ns, reads_sources, has_peers = variable.split()
        self.kept = KeptFiles(address, token)
        self._began_ns = int(began_ns)
        self._reads_sources = reads_sources == "1"
        self._has_peers = has_peers == "1"
        self._libraries: dict[str, bool] = {}
        """Whether each directory that was examined belongs to a library."""
        self._found: set[str] = set()
        """The files that were found as modules."""
        self._present: set[str] = set()
        """The kept files of which this process runs the present version after all."""
        self._written: set[str] = set()
        """The files that this process has written."""
        self._script = os.environ.get(SCRIPT)
        self._relinked: dict[str, str] = {}
        """The script's first directory, by the one to which a symbolic link now leads."""
        self._standard = os.path.dirname(os.__file__)

    # ---- reading ----------------------------------------------------------------------------------------------

    def take(self, path: str, module: str = "") -> KeptFile | None:
        """Return the version of a file that is about to run, and keep it if it is new. None means the present one."""
        if not path.endswith(".py") or module.partition(".")[0] in NEVER_KEPT:
            return None
        path = os.path.abspath(path)
        if self._is_library(os.path.dirname(path)) or not path.isprintable():
            return None
        is_written = path in self._written and path != self._script
        try:
            self.kept.refresh()
            file = None if is_written else self.kept.files.get(path) or self._keep(path)
            if is_written or (file is not None and self._is_generated(file)):
                self.use_present(path)
                self.kept.note_generated(path)
                return None
            if file is None:
                return None
            if file.source is None:
                file = self._with_source(file)
        except OSError:  # the agent has exited
            return None
        if file.script_directory is not None and file.script_directory != real_directory(path):
            self._relinked[real_directory(path)] = file.script_directory
        return file

    def note_write(self, path: str) -> None:
        try:
            self._written.add(os.path.abspath(path))
        except OSError:  # the working directory has been deleted
            return

    def use_present(self, path: str) -> None:
        self._present.add(os.path.abspath(path))
        if "linecache" in sys.modules:
            sys.modules["linecache"].cache.pop(path, None)

    def running(self, path: str) -> KeptFile | None:
        """Return the kept version of a file, unless this process runs the present one."""
        if not path.endswith(".py"):
            return None
        path = os.path.abspath(path)
        if path in self._present or self._is_library(os.path.dirname(path)):
            return None
        self._try_refresh()
        return self.kept.files.get(path)

    def _try_refresh(self) -> None:
        try:
            self.kept.refresh()
        except OSError:  # the agent has exited
            return

    def _keep(self, path: str) -> KeptFile | None:
        status = status_of(path)
        _, modified_ns, changed_ns = status
        # A time in the future comes from another clock. A copy may have the original's time of modification.
        is_new = self._began_ns < modified_ns <= time.time_ns() or _is_just_written(changed_ns)
        is_script = path == self._script
        if status == NO_STATUS or (is_new and path not in self.kept.existing and not is_script):
            return None
        if changed_ns <= self._began_ns and not self._reads_sources and not is_script:
            self.kept.note_import(path, status)
            return None
        source = read_present(path)
        if source is None:
            return None
        status = status if status_of(path) == status else NO_STATUS
        age_s = (time.time_ns() - changed_ns) / _NS
        if self._has_peers and changed_ns > self._began_ns and 0 <= age_s < SPREAD_S:
            time.sleep(SPREAD_S - age_s)  # another node may have imported the earlier version just before the edit
        directory = None if path in self._found else real_directory(path)
        was_rewritten = not is_script and _is_just_written(changed_ns)
        return self.kept.keep(KeptFile(path, digest_of(source), source, status, directory, was_rewritten))

    def _is_generated(self, file: KeptFile) -> bool:
        if not file.was_rewritten or not _is_just_written(status_of(file.path)[2]):
            return False
        # Not by its status, which may stay the same through two writes within a tick of the clock.
        return read_present(file.path) not in (None, file.source)

    def _with_source(self, file: KeptFile) -> KeptFile:
        """Add this node's source to a file of which only the digest is known."""
        status = status_of(file.path)
        source = read_present(file.path)
        if source is None or digest_of(source) != file.digest:
            self._refuse(file.path)
        directory = None if file.path in self._found else real_directory(file.path)
        complete = KeptFile(file.path, file.digest, source, status, directory)
        self.kept.keep(complete)
        return complete

    def _refuse(self, path: str) -> "NoReturn":
        """Have the agent end the job. An exception would not do, because the script may catch it."""
        self.kept.note_refusal(path)
        time.sleep(REFUSED_S)
        os._exit(REFUSED_CODE)

    def _is_library(self, directory: str) -> bool:
        if directory not in self._libraries:
            parent = os.path.dirname(directory)
            is_library = self._is_in_environment(directory) or self._is_in_environment(os.path.realpath(directory))
            self._libraries[directory] = is_library or (parent != directory and self._is_installed(directory))
        return self._libraries[directory]

    def _is_in_environment(self, directory: str) -> bool:
        inside = directory + os.sep
        return "/site-packages/" in inside or "/dist-packages/" in inside or inside.startswith(self._standard + os.sep)

    def _is_installed(self, directory: str) -> bool:
        """Whether `directory` is in a package that `pip install --target` has put on `sys.path`."""
        parent = os.path.dirname(directory)
        if parent in sys.path:
            return directory in installed_in(parent)
        return self._is_library(parent)

    # ---- finding ----------------------------------------------------------------------------------------------

    def find(self, name: str, search: "Sequence[str]", present: "ModuleSpec | None") -> "ModuleSpec | None":
        """Find a module as if no kept file had been moved, deleted or hidden. present: what Python finds now"""
        if name.partition(".")[0] in NEVER_KEPT:
            return present
        try:
            spec = self._find_kept(name, search, present) or present or self._find_editable(name)
            if spec is not None and spec.origin is not None:
                self._found.add(os.path.abspath(spec.origin))
        except OSError:  # the working directory has been deleted
            return present
        return spec

    def with_first_links(self, search: "Sequence[str]") -> "list[str] | None":
        """Return `search` with the script's first directory, or None if no link to the script has changed."""
        if not self._relinked:
            return None
        return [self._relinked.get(entry, entry) for entry in search if type(entry) is str]

    def _find_kept(self, name: str, search: "Sequence[str]", present: "ModuleSpec | None") -> "ModuleSpec | None":
        tail = name.rpartition(".")[2]
        origin = getattr(present, "origin", None)
        if origin is None or not self._is_library(os.path.dirname(origin)):
            self._try_refresh()
        if tail not in self.kept.names:
            return None
        bases = [os.path.join(os.path.abspath(entry), tail) for entry in search if type(entry) is str]
        origin = origin and os.path.abspath(origin)
        for base in bases:
            for path in _files_of_module(base):
                if path == origin and path in self.kept.files:
                    return None
                file = self.kept.files.get(path)
                if file is not None and (origin is None or file.script_directory is None):
                    return external.spec_from_file_location(name, path)
            if origin is not None and origin.startswith((base + os.sep, base + ".")) and not self._is_added(origin):
                return None
        if present is not None:
            return None
        return self._find_namespace(name, bases)

    def _find_editable(self, name: str) -> "ModuleSpec | None":
        """Find a deleted module of `pip install -e`, whose directory setuptools may leave out of `sys.path`."""
        for finder in sys.meta_path:
            owner = getattr(finder, "__module__", None) or ""
            if not owner.startswith("__editable__"):
                continue
            base = getattr(sys.modules.get(owner), "MAPPING", {}).get(name)
            if base is None:
                continue
            for path in _files_of_module(base):
                if path in self.kept.files and not os.path.exists(path):
                    return external.spec_from_file_location(name, path)
        return None

    def _is_added(self, path: str) -> bool:
        return path not in self.kept.files and status_of(path)[1] > self._began_ns

    def _find_namespace(self, name: str, bases: list[str]) -> "ModuleSpec | None":
        paths = list(self.kept.files)
        portions = [base for base in bases if any(path.startswith(base + os.sep) for path in paths)]
        if not portions:
            return None
        spec = bootstrap.ModuleSpec(name, None)
        spec.submodule_search_locations = portions
        return spec


def _files_of_module(base: str) -> tuple[str, str]:
    return os.path.join(base, "__init__.py"), base + ".py"


def real_directory(script: str) -> str:
    """Return the directory that Python puts on `sys.path` for a script."""
    return os.path.dirname(os.path.realpath(script))


def _is_just_written(changed_ns: int) -> bool:
    """Whether this rank, or another that has started with it, may have written a file for its next import."""
    started_ns = int(os.environ.get(STARTED_NS) or time.time_ns())
    now_ns = time.time_ns()
    return max(started_ns, now_ns - REWRITE_S * _NS) < changed_ns <= now_ns


def has_stale_bytecode(path: str, status: Status) -> bool:
    """Whether Python may take bytecode for that of `path`, although the source has changed after it was written.

    Python compares only the size and the second of the modification.
    """
    _, written_ns, changed_ns = status_of(external.cache_from_source(path))
    is_copy = changed_ns - written_ns > _NS  # as in a container's image, where the times of changes mean nothing
    return 0 < written_ns < status[1 if is_copy else 2]


def keeper_of_environment() -> Keeper | None:
    """Return the keeper that the agent has asked for, or None if this process cannot reach the node's copy."""
    keeper = Keeper(os.environ[KEPT_CODE])
    try:
        keeper.kept.refresh()
    except OSError:
        return None
    return keeper
