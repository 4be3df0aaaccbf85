"""The bundle: all sidecars of a committed checkpoint in one indexed file.

Each of M restoring ranks may need all N sidecars. With 10,000 of each, that would be 100 million file opens, too many
for any parallel file system. The index lists each sidecar's digest, and these combine to the digest that the job
committed. So a rank can prove that one sidecar was committed without reading the others.

The bundle is redundant: if it is damaged or missing, readers fall back to the sidecar files.
"""

import struct
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager
from itertools import accumulate

from ..storage.location import Location, storage
from .names import BUNDLE, sidecar_name
from .sidecar import DIGEST, checkpoint_digest, digest_of

_MAGIC = b"perdure sidecars 1\n"
_HEAD = struct.Struct(f"<{len(_MAGIC)}sQ")
_ENTRY = struct.Struct(f"<Q{DIGEST}s")
"""An index entry: the length and digest of a sidecar. The sidecars follow the index in rank order."""


class NoBundle(Exception):
    """The file that bundles a checkpoint's sidecars is missing, or does not match the committed digest."""


@contextmanager
def new_bundle(directory: Location, world_size: int) -> Generator[Callable[[bytes, bytes], None]]:
    """Yield a function that adds a sidecar and its digest to a bundle file, which appears on exit. Raises OSError."""
    index = [_HEAD.pack(_MAGIC, world_size)]

    def add(data: bytes, digest: bytes) -> None:
        file.write(data)
        index.append(_ENTRY.pack(len(data), digest))

    with storage(directory / BUNDLE).new_file() as file:
        file.seek(_HEAD.size + world_size * _ENTRY.size)
        yield add
        file.seek(0)
        file.writelines(index)


def write_bundle(directory: Location, digests: Sequence[bytes]) -> None:
    """Copy the sidecars in `directory` into one file. Raises OSError, or NoBundle if one does not match its digest."""
    with new_bundle(directory, len(digests)) as add:
        for rank, digest in enumerate(digests):
            path = directory / sidecar_name(rank)
            data = storage(path).read_limited()
            if digest_of(data) != digest:
                raise NoBundle(f"{path} changed while it was copied")
            add(data, digest)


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
        if len(index) < index_bytes or _HEAD.unpack_from(index) != (_MAGIC, world_size):
            raise NoBundle(f"{self.path} is not the bundle of {world_size} sidecars")
        entries = list(_ENTRY.iter_unpack(index[_HEAD.size :]))
        self.digests = tuple(each for _, each in entries)
        if checkpoint_digest(self.digests) != digest:
            raise NoBundle(
                f"{self.path} is damaged, or belongs to another checkpoint: its digests are not those that were "
                "committed"
            )
        # The offset of each sidecar, and lastly the end of the file.
        self._offsets = list(accumulate((length for length, _ in entries), initial=index_bytes))

    def damage(self) -> str:
        """Describe the damage to the file that bundles all shard sidecars; an empty string if it is intact."""
        bad = [rank for rank in range(len(self.digests)) if self.sidecar(rank) is None]
        if bad:
            return f"{self.path.name}: the sidecar of rank {bad[0]} is corrupt: its digest differs"
        end = self._offsets[-1]
        size = self._file.size
        return f"{self.path.name} has {size} bytes, its index says {end}" if size != end else ""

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
