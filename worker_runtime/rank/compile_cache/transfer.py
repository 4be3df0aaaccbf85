"""Moves one rank's files between its node's cache and the `Store`, in threads. This module never imports torch.

Rules:
1. Code is loaded only into a cache that is empty for this rank. The directory itself seldom is, because the node's
   other ranks and earlier jobs use it too. So a *mark* there records that it has the rank's code. A rank that finds its
   mark does not wait for the run directory.
2. A key that the cache already has keeps its value, because another tuning can change the bits.
3. The training waits for a thread only within a compilation, and with a deadline.
4. The ranks of a large job spread their writes over time.
5. An error of the storage gets a warning. A failed write is repeated together with the next one.
"""

import os
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

from ....checkpoint_io.format.directory_key import NoKey
from ....protocol.host.background import start_thread
from ....protocol.host.files import write_atomic
from ....protocol.host.limited_reads import read_limited
from ....protocol.optional.switches import COMPILED_CODE
from .entries import CacheFile, Entry, Kind
from .store import Store, Unusable

LOAD_LIMIT_S = 20.0
GATHER_S = 2.0
"""How long a new file waits for further ones, so that they share a write."""
WRITES_PER_S = 200
"""About how many ranks of a job write in one second, at most."""


class Transfer:
    """The transfers of one rank in one process. warn: logs a text once for the job, so no text names the rank."""

    def __init__(self, store: Store, cache_dir: Path, warn: Callable[[str], None]) -> None:
        self._store = store
        self._cache_dir = cache_dir
        self._warn = warn
        owner = store.owner
        self._mark = cache_dir / "perdure" / f"rank-{owner.rank}-of-{owner.world_size}"
        self._delay_s = GATHER_S + (owner.world_size + owner.rank) / WRITES_PER_S
        self._is_load_abandoned = False
        self._has_loaded = False
        self._is_closed = False
        self._is_urgent = threading.Event()
        self._lock = threading.Lock()
        """Protects `_pending` and `_writer`."""
        self._pending: dict[str, CacheFile] = {}
        self._writer: threading.Thread | None = None

    def close(self) -> None:
        """Begin no further write, because another process may have the rank now."""
        self._is_closed = True
        self._is_urgent.set()

    # ---- into the cache -------------------------------------------------------------------------------------

    def load(self, *, with_graphs: bool = True) -> bool:
        """Copy the rank's stored code into the cache, unless that has it already. Return whether any was copied."""
        if self._is_marked():
            return False
        loader = start_thread("perdure-code-loader", partial(self._load, with_graphs=with_graphs))
        loader.join(LOAD_LIMIT_S)
        if loader.is_alive():
            self._is_load_abandoned = True
            self._warn_of_load(f"reading it takes more than {LOAD_LIMIT_S:g} s")
        return self._has_loaded

    @COMPILED_CODE.local()
    def _load(self, *, with_graphs: bool) -> None:
        try:
            wanted = [entry for entry in self._store.entries() if with_graphs or entry.kind is not Kind.GRAPH]
            missing = [entry for entry in wanted if not self._is_cached(entry)]
            for entry in missing:
                content = self._store.content(entry)
                if self._is_load_abandoned:
                    return
                if content is not None:
                    self._put(entry, content)
                    self._has_loaded = True
        except (OSError, NoKey, Unusable) as error:
            self._warn_of_load(_reason(error))

    def _is_cached(self, entry: Entry) -> bool:
        path = self._cache_dir / entry.path
        if entry.kind is Kind.GRAPH:
            return any(path.parent.glob("[!.]*"))
        return path.exists()

    def _put(self, entry: Entry, content: bytes) -> None:
        path = self._cache_dir / entry.path
        path.parent.mkdir(parents=True, exist_ok=True)
        with suppress(FileExistsError):  # the ranks of a node load the same libraries
            write_atomic(path, content, replace=False)

    def _warn_of_load(self, reason: str) -> None:
        self._warn(f"a rank compiles again, because it cannot load its code from {self._store.root}: {reason}")

    def _is_marked(self) -> bool:
        try:
            return read_limited(self._mark) == os.fsencode(self._store.path)
        except OSError:
            return False

    def _set_mark(self) -> None:
        with suppress(OSError):  # the next process then reads the rank's file
            self._mark.parent.mkdir(exist_ok=True)
            self._mark.write_bytes(os.fsencode(self._store.path))

    # ---- into the store -------------------------------------------------------------------------------------

    def add(self, file: CacheFile) -> None:
        """Have a file stored that the rank has compiled, or has found in its cache."""
        with self._lock:
            self._pending[file.path] = file
            if self._writer is None:
                self._is_urgent.clear()
                self._writer = start_thread("perdure-code-writer", self._write_all)

    def flush(self, limit_s: float) -> None:
        """Write now and wait for up to `limit_s`, unless the job has too many ranks to write at once."""
        writer = self._writer
        if writer is not None and self._store.owner.world_size <= WRITES_PER_S:
            self._is_urgent.set()
            writer.join(limit_s)

    @COMPILED_CODE.local()
    def _write_all(self) -> None:
        while True:
            self._is_urgent.wait(self._delay_s)
            if self._is_closed:
                return
            with self._lock:
                files = self._pending
                self._pending = {}
            has_failed = not self._write(files)
            with self._lock:
                if has_failed:
                    self._pending = files | self._pending
                if has_failed or not self._pending:
                    self._writer = None
                    return

    def _write(self, files: dict[str, CacheFile]) -> bool:
        """Return whether the storage has worked."""
        self._set_mark()
        root = self._store.root
        try:
            is_complete = self._store.add(files.values())
        except (OSError, NoKey) as error:
            self._warn(
                f"the compiled code cannot be stored in {root}: {_reason(error)}. A rank on a new node will compile "
                "again (copy_compiled_code)"
            )
            return False
        if not is_complete:
            self._warn(
                f"the compiled code exceeds the size limit of {root}, so a rank on a new node will compile a part of "
                "it again. Set TORCHINDUCTOR_CACHE_DIR to a shared directory instead, and turn copy_compiled_code off"
            )
        return True


def _reason(error: Exception) -> str:
    """Describe an error without the name of a rank's file."""
    if isinstance(error, OSError) and error.strerror:
        return error.strerror
    return str(error)
