"""The bundle: all sidecars of a committed checkpoint in one indexed file.

Each of M restoring ranks may need all N sidecars. With 10,000 of each, that would be 100 million file opens, too many
for any parallel file system. The index lists each sidecar's digest, and these combine to the digest that the job
committed. So a rank can prove that one sidecar was committed without reading the others.

In version 2, the sidecars are followed by the checkpoint's guide (`guide.py`), between its length and its digest.

The bundle is redundant: if it is damaged or missing, readers fall back to the sidecar files.
"""

import struct
from collections.abc import Generator, Sequence
from contextlib import contextmanager
from itertools import accumulate
from typing import BinaryIO

from ..storage.location import Location, storage
from .names import BUNDLE, sidecar_name
from .sidecar import DIGEST, checkpoint_digest, digest_of, new_digest

_WITHOUT_GUIDE = b"perdure sidecars 1\n"
_WITH_GUIDE = b"perdure sidecars 2\n"
_HEAD = struct.Struct(f"<{len(_WITH_GUIDE)}sQ")
_GUIDE_LENGTH = struct.Struct("<Q")
_ENTRY = struct.Struct(f"<Q{DIGEST}s")
"""An index entry: the length and digest of a sidecar. The sidecars follow the index in rank order."""


class NoBundle(Exception):
    """The file that bundles a checkpoint's sidecars is missing, or does not match the committed digest."""


class NewBundle:
    """A bundle that is being written."""

    def __init__(self, file: BinaryIO, world_size: int) -> None:
        self.guide = b""
        """The encoded guide, if there is one."""
        self._file = file
        self._entries: list[tuple[int, bytes]] = []
        file.seek(_HEAD.size + world_size * _ENTRY.size)

    def add(self, sidecar: bytes, digest: bytes) -> None:
        """Add the next rank's sidecar."""
        self._file.write(sidecar)
        self._entries.append((len(sidecar), digest))

    def finish(self) -> None:
        file = self._file
        if self.guide:
            digest = _guide_digest(self.guide, checkpoint_digest(each for _, each in self._entries))
            file.writelines([_GUIDE_LENGTH.pack(len(self.guide)), self.guide, digest])
        file.seek(0)
        file.write(_HEAD.pack(_WITH_GUIDE if self.guide else _WITHOUT_GUIDE, len(self._entries)))
        file.writelines(_ENTRY.pack(*entry) for entry in self._entries)


def _guide_digest(guide: bytes, committed: bytes) -> bytes:
    """Return the digest of a guide, which also ties it to its checkpoint."""
    digest = new_digest(committed)
    digest.update(guide)
    return digest.digest()


@contextmanager
def new_bundle(directory: Location, world_size: int) -> Generator[NewBundle]:
    """Yield a bundle, whose file appears on exit. Raises OSError."""
    with storage(directory / BUNDLE).new_file() as file:
        bundle = NewBundle(file, world_size)
        yield bundle
        bundle.finish()


def write_bundle(directory: Location, digests: Sequence[bytes], guide: bytes = b"") -> None:
    """Copy the sidecars in `directory` into one file. Raises OSError, or NoBundle if one does not match its digest."""
    with new_bundle(directory, len(digests)) as bundle:
        bundle.guide = guide
        for rank, digest in enumerate(digests):
            path = directory / sidecar_name(rank)
            data = storage(path).read_limited()
            if digest_of(data) != digest:
                raise NoBundle(f"{path} changed while it was copied")
            bundle.add(data, digest)


class Bundle:
    """The open file that bundles a checkpoint's sidecars. Thread-safe. `digests` has each rank's sidecar digest."""

    def __init__(self, directory: Location, world_size: int, digest: bytes) -> None:
        """Open the bundle in `directory`, and verify its index against the committed `digest`. Raises NoBundle."""
        self.path = directory / BUNDLE
        index_bytes = _HEAD.size + world_size * _ENTRY.size
        try:
            self._file = storage(self.path).open()
            index = self._file.read_at(index_bytes, 0)
        except OSError as error:
            raise NoBundle(f"{self.path}: {error.strerror}") from error
        heads = [(_WITHOUT_GUIDE, world_size), (_WITH_GUIDE, world_size)]
        if len(index) < index_bytes or _HEAD.unpack_from(index) not in heads:
            raise NoBundle(f"{self.path} is not the bundle of {world_size} sidecars")
        self._has_guide = index.startswith(_WITH_GUIDE)
        self._committed = digest
        entries = list(_ENTRY.iter_unpack(index[_HEAD.size :]))
        self.digests = tuple(each for _, each in entries)
        if checkpoint_digest(self.digests) != digest:
            raise NoBundle(
                f"{self.path} is damaged, or belongs to another checkpoint: its digests are not those that were "
                "committed"
            )
        # The offset of each sidecar, and lastly the end of the last one.
        self._offsets = list(accumulate((length for length, _ in entries), initial=index_bytes))

    def damage(self) -> str:
        """Describe the damage to the file that bundles all shard sidecars; an empty string if it is intact."""
        bad = [rank for rank in range(len(self.digests)) if self.sidecar(rank) is None]
        if bad:
            return f"{self.path.name}: the sidecar of rank {bad[0]} is corrupt: its digest differs"
        end = self._offsets[-1]
        if self._has_guide:
            if not (guide := self.guide()):
                return f"{self.path.name}: the guide after its sidecars is corrupt: its digest differs"
            end += _GUIDE_LENGTH.size + len(guide) + DIGEST
        size = self._file.size
        return f"{self.path.name} has {size} bytes, its index says {end}" if size != end else ""

    def guide(self) -> bytes:
        """Return the encoded guide, or empty bytes if there is none, or if it is unreadable or damaged."""
        at = self._offsets[-1]
        try:
            if not self._has_guide or at > self._file.size:
                return b""
            (length,) = _GUIDE_LENGTH.unpack(self._file.read_at(_GUIDE_LENGTH.size, at))
            if length > self._file.size:
                return b""
            data = self._file.read_at(length + DIGEST, at + _GUIDE_LENGTH.size)
        except (OSError, struct.error):
            return b""
        guide = data[:length]
        return guide if data[length:] == _guide_digest(guide, self._committed) else b""

    def sidecar(self, rank: int) -> bytes | None:
        """Return a rank's sidecar, or None if it is unreadable or does not match the committed digest."""
        at = self._offsets[rank]
        length = self._offsets[rank + 1] - at
        if length > self._file.size:
            return None
        try:
            data = self._file.read_at(length, at)
        except OSError:
            return None
        return data if digest_of(data) == self.digests[rank] else None
