"""A node's copy of the job's kept code: a file in memory that the agent holds, and to which its processes append.

No import therefore waits for the run directory, or fails if that is full. `agent/kept_code/` synchronizes the two.

Each record is appended by one write, after a random token. There is no lock, which a suspended process could hold. The
first record for a path wins, and the token shows where the next record begins after a write that a kill has cut short.

This module imports only what a fresh interpreter has already loaded; see `keeping.py`.
"""

import _frozen_importlib_external as external
import _imp
import marshal
import os
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

KEPT_CODE = "PERDURE_KEPT_CODE"
"""The environment variable with the arguments of `keeping.Keeper`."""
STARTED_NS = "PERDURE_STARTED_NS"
"""The environment variable with the Unix time at which the agent has started the rank."""
SCRIPT = "PERDURE_SCRIPT"
"""The environment variable with the path of the script that the job's command names, which is never generated."""
BEGIN_KEEPING = os.path.join(os.path.dirname(__file__), "begin_keeping.py")
LIMIT_BYTES = 64 << 20
"""The most source code that a job keeps. Of further files it keeps only the digests."""

Status = tuple[int, int, int]
"""A file's size, and the times of its last modification and of its last change, in nanoseconds."""
NO_STATUS: Status = (-1, 0, 0)


def names_of_script(path: str) -> dict[str, object]:
    """Return the globals that the interpreter gives to a script."""
    names: dict[str, object] = {"__file__": path, "__loader__": external.SourceFileLoader("__main__", path)}
    if sys.version_info < (3, 15):
        names["__cached__"] = None
    return names


def status_of(path: str) -> Status:
    try:
        status = os.stat(path)
    except OSError:
        return NO_STATUS
    return status.st_size, status.st_mtime_ns, status.st_ctime_ns


def read_present(path: str) -> bytes | None:
    try:
        with open(path, "rb") as file:
            return file.read()
    except OSError:
        return None


def digest_of(source: bytes) -> int:
    """Return Python's own hash of a source file, because `hashlib` is not loaded yet."""
    return int.from_bytes(_imp.source_hash(0, source), "little", signed=True)


class KeptFile:
    """A Python file, as it was when the job first imported it.

    source: None if only the digest is known.
    status: That of the file at the time.
    script_directory: For a file that was run and not imported, its directory without symbolic links.
    was_rewritten: The file had been written after the start of the process that imported it.
    """

    def __init__(
        self,
        path: str,
        digest: int,
        source: bytes | None = None,
        status: Status = NO_STATUS,
        script_directory: str | None = None,
        was_rewritten: bool = False,
    ) -> None:
        self.path = path
        self.digest = digest
        self.source = source
        self.status = status
        self.script_directory = script_directory
        self.was_rewritten = was_rewritten

    def is_unchanged(self) -> bool:
        """Whether the file still has the kept content."""
        if self.status != NO_STATUS and status_of(self.path) == self.status:
            return True
        present = read_present(self.path)
        return present is not None and digest_of(present) == self.digest


class KeptFiles:
    """One process's view of the node's copy. Its methods raise OSError once the agent has closed that.

    Attributes:
        files: The kept files by path.
        imported: The status of each file that a process has imported, and has left to the agent to keep.
        existing: Files that existed when the job began, and that it may import later.
        generated: Kept files that have turned out to be generated, so that their changes are no edits.
        refused: Files that a process had to import, but that have changed and of which only the digest is known.
        names: The names of the kept modules and of their directories.
    """

    def __init__(self, address: str, token: str) -> None:
        """address: the path of the agent's descriptor in /proc"""
        self.address = address
        self.token = token
        self.files: dict[str, KeptFile] = {}
        self.imported: dict[str, Status] = {}
        self.existing: set[str] = set()
        self.generated: set[str] = set()
        self.refused: list[str] = []
        self.names: set[str] = set()
        self.size = 0
        self._kept_bytes = 0
        self._read_from = 0

    def refresh(self) -> None:
        """Read the records that have been appended since the last call."""
        if os.stat(self.address).st_size == self.size:
            return
        start = self._read_from
        with open(self._open(os.O_RDONLY), "rb") as file:
            file.seek(start)
            data = file.read()
        token = self.token.encode()
        unread = len(token) - 1  # the beginning of the next token may be there already
        for record in data.split(token)[1:]:
            try:
                fields = marshal.loads(record)
            except (EOFError, ValueError, TypeError):
                unread = len(token) + len(record)  # if it is the last one, its write may still be in progress
            else:
                unread = len(token) - 1
                self._take(*fields)
        self.size = start + len(data)
        self._read_from = max(self.size - unread, 0)

    def _take(self, kind: str, content: "Any") -> None:
        if kind == "file":
            self._take_file(KeptFile(**content))
        elif kind == "imported":
            self.imported.setdefault(*content)
        elif kind == "existing":
            self.existing.update(content)
        elif kind == "generated":
            self.generated.add(content)
        elif kind == "refused":
            self.refused.append(content)

    def _take_file(self, file: KeptFile) -> None:
        if self.is_new(file):
            self.files[file.path] = file
            self.names.update(file.path.removesuffix(".py").split(os.sep))
            self._kept_bytes += len(file.source or b"")

    def is_new(self, file: KeptFile) -> bool:
        """Whether `file` has a new path, or the source for a known digest."""
        known = self.files.get(file.path)
        if known is None:
            return True
        return known.source is None and file.source is not None and known.digest == file.digest

    def keep(self, file: KeptFile) -> KeptFile:
        """Keep `file`, unless another process has kept that path before. Return the version that counts."""
        self.refresh()
        if self._kept_bytes + len(file.source or b"") > LIMIT_BYTES:
            file = KeptFile(file.path, file.digest, None, file.status, file.script_directory, file.was_rewritten)
        if self.is_new(file):
            self._append("file", vars(file))
        return self.files.get(file.path, file)

    def note_import(self, path: str, status: Status) -> None:
        if path not in self.imported:
            self._append("imported", (path, status))

    def note_existing(self, paths: list[str]) -> None:
        if new := [path for path in paths if path not in self.existing]:
            self._append("existing", new)

    def note_generated(self, path: str) -> None:
        if path in self.files and path not in self.generated:
            self._append("generated", path)

    def note_refusal(self, path: str) -> None:
        self._append("refused", path)

    def _append(self, kind: str, content: "Any") -> None:
        descriptor = self._open(os.O_WRONLY | os.O_APPEND)
        try:
            os.write(descriptor, self.token.encode() + marshal.dumps((kind, content), 4))
        finally:
            os.close(descriptor)
        self.refresh()

    def _open(self, flags: int) -> int:
        # In a container, or after the agent has closed the copy, the address may be that of another file.
        if self.token not in os.readlink(self.address):
            raise FileNotFoundError(f"{self.address} is not the job's kept code")
        return os.open(self.address, flags)
