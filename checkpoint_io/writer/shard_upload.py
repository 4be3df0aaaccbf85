"""Writes one shard to an object store. The rules of `shard_file.py` apply, with these differences:

- An object appears only when it is complete, so it needs no temporary name. The sidecar comes last.
- A chunk counts as progress when the upload has room for it, that is, when an earlier part has arrived.
- A failed attempt removes its objects if the store is reachable. Otherwise the deletion of the checkpoint does.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress

from xxhash import xxh3_64

from ..format.names import data_name, sidecar_name
from ..format.sidecar import DataFile
from ..storage.client import StoreError
from ..storage.objects import ObjectPath


class ShardUpload:
    """One attempt to write a rank's shard into `folder`. See `write_shard` for `check` and `advance`."""

    def __init__(
        self, folder: ObjectPath, rank: int, check: Callable[[], None], advance: Callable[[int], None]
    ) -> None:
        self._folder, self._rank, self._check, self._advance = folder, rank, check, advance
        self._names: list[str] = []

    def __enter__(self) -> "ShardUpload":
        self._check()
        if self._exists(sidecar_name(self._rank)) or self._exists(data_name(self._rank, 0)):  # an earlier attempt
            self._folder.unlink_all([sidecar_name(self._rank), *(data_name(self._rank, number) for number in (0, 1))])
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if error is not None and not isinstance(error, StoreError):
            with suppress(OSError):
                self._folder.unlink_all(reversed(self._names))

    def _exists(self, name: str) -> bool:
        with suppress(FileNotFoundError):
            return bool((self._folder / name).stat())
        return False

    def add_file(self, chunks: Iterable[Sequence[memoryview]], size: int, *, is_reused: bool) -> DataFile:
        """Upload the next data file. is_reused: the next chunk overwrites the memory of the previous one."""
        digests: list[int] = []

        def hashed() -> Iterator[bytes | memoryview]:
            for chunk in chunks:
                self._check()
                data = b"".join(chunk) if is_reused or len(chunk) > 1 else chunk[0]
                digests.append(xxh3_64(data).intdigest())
                yield data
                self._advance(len(data))

        self._names.append(data_name(self._rank, len(self._names)))
        (self._folder / self._names[-1]).upload(hashed(), size, is_new=True)
        self._advance(0)
        return DataFile(size, tuple(digests))

    def finish(self, sidecar: bytes) -> None:
        self._check()
        self._names.append(sidecar_name(self._rank))
        (self._folder / self._names[-1]).upload([sidecar], len(sidecar))
