"""Keeps what perdure has found in the user's source files, so that a restarted process does not parse them again.

Each analysis has one file in the run directory. Its keys are hashes of the source, so an edit is always noticed. A file
that is missing, damaged, of another format or open to other users counts as empty.
"""

import ast
import hashlib
import os
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Concatenate

import msgspec

from .background import start_thread
from .files import write_atomic
from .ownership import is_own, others_access
from .source import parsed

FORMAT = 1
"""Raise this when an analysis changes its results."""
DIRECTORY = "source-cache"
LIMIT_BYTES = 16 << 20
"""The most that one file's entries may take. The least recently used ones are dropped."""
STORAGE_S = 2.0
"""How long a process waits for the run directory, which may be frozen. It then does without the cache."""
_DIGEST_BYTES = 32

_is_frozen = threading.Event()


class SourceCache[**P, T]:
    """The results of one analysis. As a context manager, it stores new results at the end of the block.

    Args:
        name: The name of the analysis's file.
        analyze: A pure function of a syntax tree and of plain values.
        result_type: What `analyze` returns, which msgspec must be able to encode.
    """

    def __init__(self, name: str, analyze: Callable[Concatenate[ast.Module, P], T], result_type: type[T]) -> None:
        run_dir = os.environ.get("PERDURE_RUN_DIR")
        self._path = Path(run_dir, DIRECTORY, name) if run_dir else None
        self._analyze = analyze
        self._result_type = result_type
        stored: dict[bytes, bytes] = {}
        if path := self._path:
            _with_deadline(lambda: stored.update(_read(path)))
        self._entries = stored.copy()
        self._added: set[bytes] = set()

    def __enter__(self) -> "SourceCache[P, T]":
        return self

    def __exit__(self, *error: object) -> None:
        # All ranks find the same, and thousands of writers would burden a shared file system.
        is_first_of_agent = os.environ.get("PERDURE_SLOT", "").endswith("/0")
        if self._added and is_first_of_agent and (path := self._path):
            _with_deadline(lambda: self._store(path))

    def _store(self, path: Path) -> None:
        stored = _read(path)
        if not self._added <= stored.keys():
            of_others = {key: value for key, value in stored.items() if key not in self._entries}
            _write(path, of_others | self._entries)

    def get(self, source: str | bytes, *args: P.args, **kwargs: P.kwargs) -> T | None:
        """Return the analysis of `source`, or None if that is not valid Python."""
        content = source.encode(errors="surrogatepass") if isinstance(source, str) else source
        key = _digest(ascii((args, kwargs)).encode() + content)
        if key in self._entries:
            self._entries[key] = self._entries.pop(key)  # the most recently used entry is the last
            with suppress(msgspec.DecodeError):
                return msgspec.msgpack.decode(self._entries[key], type=self._result_type)
        tree = parsed(source)
        if tree is None:
            return None
        result = self._analyze(tree, *args, **kwargs)
        self._entries[key] = msgspec.msgpack.encode(result)
        self._added.add(key)
        return result


def _with_deadline(access: Callable[[], None]) -> None:
    if _is_frozen.is_set():
        return
    try:
        thread = start_thread("perdure-source-cache", access)
    except RuntimeError:  # the limit of threads
        return
    thread.join(STORAGE_S)
    if thread.is_alive():
        _is_frozen.set()


def _digest(data: bytes) -> bytes:
    versions = f"{FORMAT} {sys.implementation.cache_tag} "
    return hashlib.sha256(versions.encode() + data).digest()


def _read(path: Path) -> dict[bytes, bytes]:
    with suppress(OSError, msgspec.DecodeError), open(path, "rb") as file:
        status = os.fstat(file.fileno())
        if is_own(status, path.parent) and not others_access(status):
            checksum = file.read(_DIGEST_BYTES)
            data = file.read(2 * LIMIT_BYTES)  # the encoding adds a little to each entry
            if checksum == _digest(data):
                return msgspec.msgpack.decode(data, type=dict[bytes, bytes])
    return {}


def _write(path: Path, entries: dict[bytes, bytes]) -> None:
    size = sum(len(key) + len(value) for key, value in entries.items())
    while size > LIMIT_BYTES:
        oldest = next(iter(entries))
        size -= len(oldest) + len(entries.pop(oldest))
    data = msgspec.msgpack.encode(entries)
    with suppress(OSError):
        path.parent.mkdir(mode=0o700, exist_ok=True)
        write_atomic(path, _digest(data) + data, 0o600)
