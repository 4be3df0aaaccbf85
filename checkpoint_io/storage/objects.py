"""`Storage` in an object store: S3, Google Cloud Storage or Azure Blob Storage.

An object appears complete or not at all, and is durable once its request has returned. There is no rename, but a write
can be conditional: on the object's absence, or on its version. A write whose reply is lost may have succeeded, and
would then fail against itself when it is repeated. So the object is read after every failed conditional write.
"""

import errno
import os
import re
import secrets
import tempfile
import time
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO

from ...protocol.host.directory_trial import TRIAL, problem_of
from ...protocol.host.files import TRANSIENT
from ...protocol.host.jitter import jitter
from ...protocol.host.limited_reads import RECORD_LIMIT, FileTooLarge, check_size
from ...protocol.host.memory import room
from ...protocol.host.syscalls import memfd_create
from ..memory_budget import LEAST_FREE
from .client import Purpose, StoreError, request
from .interface import (
    ClaimFile,
    FileInfo,
    Guard,
    OpenClaim,
    ReadInto,
    SmallFileReader,
    Storage,
    Wording,
    WriteFile,
)

PART = 16 << 20
"""Bytes per request of an upload, unless the file would then have more than MAX_PARTS."""
MAX_PARTS = 9_000
"""S3 and Google Cloud Storage allow 10,000."""
TRANSFERS = 8
"""The most requests that one upload or restore has in flight."""
MEMORY_SHARE = 16
"""One upload or restore uses at most this fraction of the free memory, because each rank of the node has one."""
REQUESTS = 16
"""Threads that hide the latency of small requests."""
SWAP_TRIES = 7
FIRST_PAUSE_S = 0.1


Version = dict[str, str]
"""Identifies the contents of an object, for a conditional write."""

_unquoted_etags: dict[str, bool] = {}
"""Whether a bucket has accepted a condition only without the ETag's quotes, as Ceph's gateway does."""


def transfers_at_once(part: int = PART) -> int:
    """Return how many requests of `part` bytes the memory budget allows at once."""
    return max(1, min(TRANSFERS, (room().nbytes - LEAST_FREE) // (MEMORY_SHARE * part)))


@dataclass(frozen=True, order=True)
class ObjectPath:
    """An object or a prefix in a bucket. Implements `Storage`, and a part of `pathlib.Path`.

    It is deliberately not `os.PathLike`: the functions of `os` would take its URL for a relative path.

    root: the bucket's URL, such as `s3://bucket`.
    key: the path in the bucket, without a leading or trailing slash.
    """

    root: str
    key: str

    def __str__(self) -> str:
        return f"{self.root}/{self.key}" if self.key else self.root

    def __truediv__(self, name: str) -> "ObjectPath":
        return ObjectPath(self.root, f"{self.key}/{name}" if self.key else name)

    @property
    def name(self) -> str:
        return self.key.rpartition("/")[2]

    @property
    def parent(self) -> "ObjectPath":
        return ObjectPath(self.root, self.key.rpartition("/")[0])

    def with_name(self, name: str) -> "ObjectPath":
        return self.parent / name

    def absolute(self) -> "ObjectPath":
        return self

    def _request[T](self, send: Callable[[Any], T], purpose: Purpose = Purpose.REQUEST) -> T:
        return request(self.root, str(self), send, purpose)

    # ---- the place --------------------------------------------------------------------------------------------

    wording = Wording(
        requirement="the bucket must be usable",
        remedy="correct the credentials or the endpoint, choose another location",
        not_found="has no objects",
        absent="has no objects",
    )

    def mounted_path(self) -> Path | None:
        return None

    def real_path(self) -> str:
        return str(self)

    def is_same(self, other: Storage) -> bool:
        return isinstance(other, ObjectPath) and self._spelling() == other._spelling()

    def _spelling(self) -> str:
        """Return a text that is the same for the different schemes of one service."""
        return re.sub("^(azure|abfss?|adl):", "az:", re.sub("^s3a:", "s3:", str(self)))

    # ---- reading ----------------------------------------------------------------------------------------------

    def exists(self) -> bool:
        """Whether this is an object, or the prefix of one."""
        with suppress(FileNotFoundError):
            return bool(self.key and self.stat()) or bool(self.names())
        return bool(self.names())

    def names(self) -> list[str]:
        found = self._request(lambda client: client.list_with_delimiter(self.key or None))
        keys: list[str] = [*found["common_prefixes"], *(meta["path"] for meta in found["objects"])]
        return sorted({key.rpartition("/")[2] for key in keys if key != self.key})  # consoles create folder objects

    def can_list(self) -> bool:
        return True

    def is_directory(self) -> bool:
        return self.exists()

    def is_vacant(self) -> bool:
        return not self.names()

    def rejects_writes(self) -> bool:
        return False

    def small_file_reader(self) -> SmallFileReader:
        return _ListedObjects(self, self.files())

    def measure(self) -> FileInfo:
        files = self.files().values()
        newest = max((file.modified for file in files), default=time.time())
        return FileInfo(sum(file.size for file in files), newest)

    def changed_at(self, witness: str) -> float:
        return (self / witness).stat().modified

    def files(self) -> dict[str, FileInfo]:
        """Return all objects below this prefix, by their relative keys."""
        found: list[Any] = self._request(lambda client: client.list(self.key or None).collect())
        start = len(self.key) + 1 if self.key else 0
        return {meta["path"][start:]: _info(meta) for meta in found if meta["path"][start:]}

    def stat(self) -> FileInfo:
        return _info(self._request(lambda client: client.head(self.key)))

    def open(self) -> "OpenObject":
        return OpenObject(self, self.stat().size)

    def reads_at_once(self, busy_cores: int) -> int:
        return transfers_at_once()

    def read_note(self) -> str:
        try:
            return os.fsdecode(self.read_limited()).strip()
        except FileNotFoundError:
            return ""

    def read_bytes(self) -> bytes:
        return self.read_versioned()[0]

    def read_limited(self, limit: int = RECORD_LIMIT) -> bytes:
        return self.read_versioned(limit)[0]

    def read_versioned(self, limit: int | None = None) -> tuple[bytes, Version]:
        def get(client: Any) -> tuple[bytes, Version]:
            reply = client.get(self.key)
            if limit is not None:
                check_size(str(self), reply.meta["size"], limit)
            version = {name: reply.meta[name] for name in ("e_tag", "version") if reply.meta[name] is not None}
            return bytes(reply.bytes()), version

        return self._request(get)

    def read_range(self, nbytes: int, at: int) -> memoryview:
        """Read `nbytes` from offset `at`, which must be inside the object."""
        return memoryview(self._request(lambda client: client.get_range(self.key, start=at, length=nbytes)))

    # ---- writing ----------------------------------------------------------------------------------------------

    def write(self, data: bytes, *, replace: bool = True, guard: Guard | None = None) -> None:
        if not replace:
            self.swap(data, None, guard)
            return
        if guard is not None:
            guard()
        self._put(data, Purpose.REQUEST, use_multipart=False)

    def write_own(self, data: bytes, *, sync: bool = True) -> None:
        self.write(data)

    def write_note(self, text: str) -> None:
        self.write(os.fsencode(text) + b"\n")

    def create_empty(self) -> None:
        self.write(b"")

    def claim_file(self) -> ClaimFile:
        return _ClaimObject(self)

    def swap(self, data: bytes, version: Version | None, guard: Guard | None = None) -> None:
        """Write the object if it still has `version`, or for None, if it is absent. Otherwise raise FileExistsError.

        guard: called immediately before each try, which it prevents by raising.
        """
        is_unquoted = _unquoted_etags.get(self.root, False)
        for tries in range(1, SWAP_TRIES + 1):
            if guard is not None:
                guard()
            try:
                self._put(data, Purpose.ONCE, mode=_condition(version, is_unquoted=is_unquoted))
                if version is not None:
                    _unquoted_etags[self.root] = is_unquoted
                return
            except FileExistsError:
                is_unquoted = not is_unquoted  # another try follows only if the condition did hold
            except OSError as error:
                if error.errno != errno.EIO or tries == SWAP_TRIES:
                    raise
            found: tuple[bytes, Version] | tuple[None, None] = None, None
            with suppress(FileNotFoundError):
                found = self.read_versioned(max(len(data), RECORD_LIMIT))
            if found[0] == data:
                return
            if found[1] != version:
                raise FileExistsError(errno.EEXIST, "another process has written it", str(self))
            if tries < SWAP_TRIES:  # the store may have throttled the write, or aborted it for a concurrent one
                time.sleep(jitter(0.5, 1.0) * FIRST_PAUSE_S * 2**tries)
        raise StoreError(errno.ENXIO, "the store rejects a conditional write whose condition holds", str(self))

    def upload(
        self,
        chunks: Iterable[bytes | memoryview],
        size: int,
        purpose: Purpose = Purpose.UPLOAD,
        *,
        is_new: bool = False,
    ) -> None:
        """Write `size` bytes with parallel requests. A chunk must not change until this returns.

        An exception from `chunks` aborts the upload, and is raised here.

        is_new: the object does not exist yet, so its existence afterwards proves that the upload has succeeded.
        """
        if size <= PART:
            self._put(b"".join(chunks), purpose, use_multipart=False)
            return
        ended: list[BaseException | None] = []

        def feed() -> Iterator[bytes | memoryview]:
            try:
                yield from chunks
            except BaseException as error:
                ended.append(error)
                raise
            ended.append(None)

        part = PART * -(-size // (PART * MAX_PARTS))
        try:
            self._put(feed(), purpose, chunk_size=part, max_concurrency=transfers_at_once(part))
        except OSError:
            is_fed = bool(ended)
            if is_fed and (own := ended.pop()) is not None:
                raise own from None
            with suppress(OSError):  # the reply to the last request may have been lost
                if is_new and is_fed and self.stat().size == size:
                    return
            raise

    def _put(self, data: object, purpose: Purpose, **options: object) -> None:
        try:
            self._request(lambda client: client.put(self.key, data, **options), purpose)
        except FileNotFoundError:
            raise StoreError(errno.EIO, "the bucket or the unfinished upload does not exist", str(self)) from None

    @contextmanager
    def new_file(self) -> Generator[BinaryIO]:
        with _scratch_file() as file:
            yield file
            size = file.seek(0, 2)
            file.seek(0)
            self.upload(iter(partial(file.read, PART), b""), size)

    @contextmanager
    def new_directory(self) -> Generator[WriteFile]:
        """An object store cannot rename, so each file appears when it is complete."""
        names: list[str] = []

        def write(name: str, size: int, contents: Iterable[bytes]) -> None:
            if (self / name).exists():
                raise FileExistsError(f"another process has written {self / name}")
            names.append(name)
            (self / name).upload(contents, size, is_new=True)

        try:
            yield write
        except BaseException:
            with suppress(OSError):
                self.unlink_all(names)
            raise

    def make(self, *, parents: bool = True) -> None:
        """A prefix exists as soon as an object has it."""

    def sync(self) -> None:
        """Each request is durable by itself."""

    # ---- deleting ---------------------------------------------------------------------------------------------

    def unlink(self, missing_ok: bool = True) -> None:
        """Delete the object. S3 does not report whether it existed, so `missing_ok` has no effect."""
        self.unlink_all([""])

    def unlink_all(self, names: Iterable[str]) -> None:
        """Delete the objects with these relative keys, many in each request."""
        keys = [(self / name).key if name else self.key for name in names]
        if len(keys) == 1:
            with suppress(FileNotFoundError):
                self._request(lambda client: client.delete(keys[0]))
        elif keys:
            try:
                self._request(lambda client: client.delete(keys))
            except FileNotFoundError:  # the other services stop at the first missing object
                for key in keys:
                    ObjectPath(self.root, key).unlink()

    def remove(self) -> None:
        with suppress(OSError):
            self.unlink()

    def delete(self) -> list[str]:
        try:
            self.unlink_all(self.files())
        except OSError as error:
            return [f"{self} cannot be deleted: {error.strerror}"]
        return []

    # ---- the test at the start ----------------------------------------------------------------------------------

    def check(self, *, commits: bool = True) -> str | None:
        trial = self / f"{TRIAL}{secrets.token_hex(8)}"
        action = "list"
        try:
            self.names()
            action = "write into"
            trial.write(b"first", replace=False)
            problem = trial._check_conditions()
            action = "delete from"
            trial.unlink()
        except OSError as error:
            if error.errno not in TRANSIENT and action != "list":
                trial.remove()
            return problem_of(f"cannot {action} {self}: {error.strerror}", error)
        if problem is None:
            return None
        rule = "perdure commits checkpoints with them, so upgrade the store or use a directory"
        return f"the store of {self} ignores conditional writes ({problem}); {rule}"

    def free_space(self) -> int | None:
        return None

    def check_space(self, needed_bytes: int) -> str | None:
        return self.check()  # a bucket does not show its quota

    def _check_conditions(self) -> str | None:
        """Return which condition the store does not enforce on this existing object, or None."""
        first = self.read_versioned()[1]
        with suppress(FileExistsError):
            self.swap(b"second", None)
            return "it has replaced an object that had to be absent"
        self.swap(b"third", first)
        with suppress(FileExistsError):
            self.swap(b"fourth", first)
            return "it has replaced an object whose version had changed"
        return None


@dataclass(frozen=True)
class OpenObject:
    """Implements `OpenFile` with one request for each read."""

    path: ObjectPath
    size: int

    def read_at(self, nbytes: int, at: int) -> bytes:
        nbytes = min(nbytes, self.size - at)
        return bytes(self.path.read_range(nbytes, at)) if nbytes > 0 else b""

    def prepare_range(self, begin: int, end: int) -> ReadInto:
        nbytes = min(end, self.size) - begin
        data = self.path.read_range(nbytes, begin) if nbytes > 0 else memoryview(b"")

        def read_into(buffers: list[memoryview], at: int) -> int:
            done = 0
            for buffer in buffers:
                start = at - begin + done
                piece = data[start : start + len(buffer)]
                buffer[: len(piece)] = piece
                done += len(piece)
            return done

        return read_into

    def close(self) -> None:
        """Nothing is held between requests."""


@dataclass(frozen=True)
class _ListedObjects:
    """Implements `SmallFileReader`. One listing saves a request for each size."""

    prefix: ObjectPath
    listed: dict[str, FileInfo]

    def threads_for(self, count: int) -> int:
        return REQUESTS

    def read(self, name: str) -> bytes:
        return (self.prefix / name).read_limited()

    def size(self, name: str) -> int:
        if name in self.listed:
            return self.listed[name].size
        return (self.prefix / name).stat().size


class _ClaimObject:
    """Implements `ClaimFile`. Its holder refreshes the object by writing it again."""

    release_s = 3.0

    def __init__(self, path: ObjectPath) -> None:
        self._path = path
        self._written_at: float | None = None
        """When the claim was last refreshed, if this process holds it."""

    @contextmanager
    def open(self) -> Generator[OpenClaim]:
        refreshed = self._path.stat().modified
        try:
            content = self._path.read_limited()
        except FileTooLarge:
            content = b""  # like any damaged claim, it expires
        yield OpenClaim(content, refreshed)

    def write(self, content: bytes) -> None:
        self._path.write(content)

    def create(self, content: bytes, content_if_locked: Callable[[int], bytes]) -> None:
        self.write(content)

    def confirm(self) -> None:
        self._written_at = float("-inf")  # the next refresh is not skipped

    def refresh(self, content: bytes, fresh_s: float, is_evicted: Callable[[], bool]) -> bool:
        if self._written_at is None:
            return False
        began = time.monotonic()
        if began < self._written_at + fresh_s:
            return True  # it cannot have expired, and Google allows one write per second to an object
        try:
            with self.open():
                pass
        except FileNotFoundError:
            return False
        self.write(content)
        if is_evicted():  # the write has recreated a claim that was evicted a moment earlier
            self._path.remove()
            return False
        self._written_at = began
        return True

    def close(self) -> None:
        self._written_at = None


def _condition(version: Version | None, *, is_unquoted: bool) -> Version | str:
    """Return obstore's `mode` for a write that requires `version`."""
    if version is None:
        return "create"
    if is_unquoted:
        return {name: value.strip('"') for name, value in version.items()}
    return version


def _scratch_file() -> BinaryIO:
    try:
        return tempfile.TemporaryFile()
    except OSError:  # a container may have no writable directory
        return open(memfd_create("perdure-upload"), "w+b")


def _info(meta: Any) -> FileInfo:
    return FileInfo(meta["size"], meta["last_modified"].timestamp())
