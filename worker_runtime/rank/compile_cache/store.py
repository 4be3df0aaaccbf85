"""The job's set of compiled code in the run directory, as one rank reads and writes it. It never imports torch.

    compiled/.perdure-key-UID           the key, under the rules of a checkpoint directory
    compiled/set-1-ID/ranks-N/RANK      a seal, followed by a `RankFile`
    compiled/set-1-ID/shared/NAME       the compressed shared part of an entry (`entries.py`)

Rules:
1. There is one set. Its ID stands for the world size and the software, and the rank that begins another set deletes it.
2. A rank reads only its own file, and only with a valid seal. The seal covers the shared parts through their names.
3. Each file appears atomically, and the shared parts before the rank's file. So a kill leaves the earlier state.
4. A write keeps the rank's earlier entries, because a new process has not yet reached all of them, such as those of an
   evaluation. They are the first to go if the rank's file is full.
5. The limits need no coordination, and no scan of the ranks. Each rank has an equal share of `ALL_RANKS_BYTES`. One
   listing gives the size of the shared parts, whose limit only simultaneous writes can exceed.
6. torch's keys miss some edits, such as that of a custom operator's fake kernel, and users then clear their cache.
   So nothing is loaded after an edit of the user's modules, and the graphs from before it are never stored again.
"""

import errno
import hashlib
import os
import re
import zlib
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Literal

import msgspec
from msgspec.structs import replace

from ....checkpoint_io.format.directory_key import is_seal, make_key, read_keys, seal
from ....protocol.host.files import TRASH, delete_tree, free_space, remove_file, write_atomic
from ....protocol.host.limited_reads import RECORD_LIMIT, FileTooLarge, read_limited
from .entries import CacheFile, Entry, Kind, divide, join, name_of, size_in

IN_RUN_DIRECTORY = "compiled"
RANKS_PER_DIRECTORY = 1000
SEAL_BYTES = 32

ALL_RANKS_BYTES = 4 << 30
ONE_RANK_BYTES = 64 << 20
SHARED_BYTES = 4 << 30
SHARED_FILES = 8192
OUTDATED_GRAPHS = 256
LEFT_FREE_BYTES = 256 << 20
"""The space that the set leaves for the journal and the logs."""

AOT_AUTOGRAD = "aotautograd/"
"""Release 0.7.0 has stored graphs from this directory of the cache. They are unsafe to load; see `inductor.py`."""

_SET_NAME = re.compile(rf"({re.escape(TRASH)}\w+-)?set-\d+-[0-9a-f]{{16}}")
"""A set, or what its interrupted deletion has left. The run directory may also hold the user's own `compiled/`."""


class Owner(msgspec.Struct, frozen=True):
    """The rank for which code was compiled.

    software: The versions of torch and Python.
    machine: The CPU, the operating system and the installed packages.
    """

    rank: int
    world_size: int
    software: str
    machine: str


class RankFile(msgspec.Struct, frozen=True):
    """A rank's entries, with the most recently used first.

    sources: The checksum of each of the user's modules, by that of its name.
    outdated: The names of the latest graphs that an edit has followed.
    """

    format: Literal[1]
    owner: Owner
    entries: tuple[Entry, ...]
    sources: dict[int, int] = {}
    outdated: tuple[str, ...] = ()


class Unusable(Exception):
    """A rank's stored code must not be loaded. The message gives the reason."""


class Store:
    """One rank's access to the set. Its methods may block, and raise OSError or NoKey."""

    def __init__(self, run_dir: Path, owner: Owner, versions: Callable[[], Mapping[str, int]] = dict) -> None:
        """versions: returns the checksum of each of the user's modules that this process has loaded"""
        self._versions = versions
        self.owner = owner
        self.root = run_dir / IN_RUN_DIRECTORY
        identity = hashlib.sha256(f"{owner.world_size} {owner.software}".encode()).hexdigest()
        self._set = self.root / f"set-1-{identity[:16]}"
        self._shared = self._set / "shared"
        self.path = self._set / f"ranks-{owner.rank // RANKS_PER_DIRECTORY}" / str(owner.rank)

    def entries(self) -> tuple[Entry, ...]:
        """Return the rank's entries. Raises Unusable."""
        stored = self._read()
        if self._is_edited_since(stored):
            raise Unusable("the script or one of its modules has changed")
        return stored.entries

    def _sources(self) -> dict[int, int]:
        return {zlib.crc32(os.fsencode(name)): version for name, version in self._versions().items()}

    def _is_edited_since(self, stored: RankFile) -> bool:
        if not stored.sources:
            return False
        return any(stored.sources.get(name, version) != version for name, version in self._sources().items())

    def _read_for_update(self) -> RankFile:
        """Return what remains valid of the rank's file."""
        try:
            stored = self._read()
        except Unusable:
            return RankFile(1, self.owner, ())
        if not self._is_edited_since(stored):
            return stored
        graphs = [entry.name for entry in stored.entries if entry.kind is Kind.GRAPH]
        return RankFile(1, self.owner, (), outdated=(*graphs, *stored.outdated)[:OUTDATED_GRAPHS])

    def _read(self) -> RankFile:
        try:
            data = read_limited(self.path)
        except FileTooLarge as error:
            raise Unusable(str(error)) from None
        except FileNotFoundError:
            return RankFile(1, self.owner, ())
        body = data[SEAL_BYTES:]
        if not is_seal(read_keys(self.root), _digest(body), data[:SEAL_BYTES]):
            raise Unusable("it is damaged, or not signed with your key")
        stored = msgspec.msgpack.decode(body, type=RankFile)
        if stored.owner.machine != self.owner.machine:
            raise Unusable("it was compiled for another CPU, operating system or set of packages")
        if stored.owner != self.owner:
            raise Unusable("it belongs to another rank")
        entries = tuple(entry for entry in stored.entries if not entry.path.startswith(AOT_AUTOGRAD))
        return replace(stored, entries=entries)

    def content(self, entry: Entry) -> bytes | None:
        """Return the content of an entry's file, or None if its shared part is missing or damaged."""
        if entry.shared is None:
            return join(entry, b"")
        path = self._shared / entry.shared
        try:
            nbytes = size_in(entry.shared)
            packed = read_limited(path, RECORD_LIMIT + nbytes)
            shared = zlib.decompressobj().decompress(packed, nbytes + 1)
        except FileNotFoundError:
            return None
        except (zlib.error, FileTooLarge):
            shared = b""
        if name_of(shared) != entry.shared:
            remove_file(path)  # so that the next rank with this part writes it again
            return None
        return join(entry, shared)

    def add(self, files: Iterable[CacheFile]) -> bool:
        """Store the files that are new or have changed. Return whether all files fit within the limits."""
        self._create()
        key = make_key(self.root)
        stored = self._read_for_update()
        earlier = {entry.path: entry for entry in stored.entries}
        shared_parts = _SharedParts(self._shared)
        kept = _Selection(min(ONE_RANK_BYTES, ALL_RANKS_BYTES // self.owner.world_size))
        unused = dict(earlier)
        is_complete = True
        for file in files:
            if stored.outdated and name_of(file.content) in stored.outdated:
                continue
            entry = unused.pop(file.path, None)
            if entry is None or entry.name != name_of(file.content) or not shared_parts.has(entry):
                entry, shared = divide(file)
                if kept.has_room(entry):
                    shared_parts.offer(entry, shared)
            if kept.has_room(entry) and shared_parts.has(entry):
                kept.add(entry)
            else:
                is_complete = False
        for entry in unused.values():
            if kept.has_room(entry):
                kept.add(entry)
        if kept.entries != earlier:
            sources = stored.sources | self._sources()
            updated = RankFile(1, self.owner, tuple(kept.entries.values()), sources, stored.outdated)
            body = msgspec.msgpack.encode(updated)
            _write(self.path, seal(key, _digest(body)) + body, alone=True)
        return is_complete

    def _create(self) -> None:
        self.root.mkdir(0o755, exist_ok=True)
        try:
            self._set.mkdir(0o755)
        except FileExistsError:
            pass
        else:
            self._delete_other_sets()
        self._shared.mkdir(0o755, exist_ok=True)
        self.path.parent.mkdir(0o755, exist_ok=True)

    def _delete_other_sets(self) -> None:
        for path in list(self.root.iterdir()):
            if path != self._set and _SET_NAME.fullmatch(path.name):
                delete_tree(path)


class _Selection:
    """The entries for a rank's file of limited size, by path."""

    def __init__(self, limit_bytes: int) -> None:
        self.entries: dict[str, Entry] = {}
        self._free_bytes = limit_bytes

    def has_room(self, entry: Entry) -> bool:
        return len(msgspec.msgpack.encode(entry)) <= self._free_bytes

    def add(self, entry: Entry) -> None:
        self.entries[entry.path] = entry
        self._free_bytes -= len(msgspec.msgpack.encode(entry))


class _SharedParts:
    """The directory of the shared parts. The temporary files of killed ranks count towards its limits."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._names = set(os.listdir(directory))
        self._free_bytes = SHARED_BYTES - sum(map(size_in, self._names))

    def has(self, entry: Entry) -> bool:
        return entry.shared is None or entry.shared in self._names

    def offer(self, entry: Entry, content: bytes) -> None:
        """Write the shared part of `entry`, unless it exists or exceeds the limits."""
        if entry.shared is None or self.has(entry):
            return
        if len(content) > self._free_bytes or len(self._names) >= SHARED_FILES:
            return
        path = self._directory / entry.shared
        if not path.exists():  # another rank may have written it since the listing
            _write(path, zlib.compress(content, 1), alone=False)
        self._names.add(entry.shared)
        self._free_bytes -= len(content)


def _digest(body: bytes) -> bytes:
    return hashlib.blake2b(body, person=b"perdure compiled").digest()


def _write(path: Path, data: bytes, *, alone: bool) -> None:
    free_bytes = free_space(path.parent)
    if free_bytes is not None and free_bytes - len(data) < LEFT_FREE_BYTES:
        raise OSError(errno.ENOSPC, f"less than {LEFT_FREE_BYTES >> 20} MiB would remain free")
    write_atomic(path, data, 0o600, alone=alone)
