"""Writes one shard to an object store. The rules of `rename/shard.py` apply, with these differences:

- An object appears only when it is complete, so it needs no temporary name. The sidecar comes last.
- A chunk counts as progress when the upload has room for it, that is, when an earlier part has arrived.
- A failed attempt removes its objects if the store is reachable. Otherwise the deletion of the checkpoint does.
- A request has only a total timeout, which cannot distinguish a stalled part from a slow one. So an upload is tried
  with a short timeout, and after a failure with a long one. The long one stays until the parts arrive quickly again.
"""

from collections.abc import Iterator
from contextlib import suppress
from time import monotonic

from xxhash import xxh3_64

from .....protocol.host.files import OUTAGE
from ....format.names import data_name, sidecar_name
from ....format.sidecar import DataFile, digest_of
from ...client import Purpose, StoreError
from ...objects import ObjectPath
from ..shard import ByteMemory, ByteSource, ShardRequest, ShardUnwritable, WrittenShard

FAST_S = 15.0
"""An upload is fast if it ends this soon after its last chunk, which is about the time of one part."""

_slow_files: set[str] = set()
"""The names of the data files that need the long timeout. A rank's files have the same names in each checkpoint."""


def write_shard(directory: ObjectPath, request: ShardRequest) -> WrittenShard:
    """See `StoredCheckpoint.write_shard`."""
    try:
        request.check()
        _remove_earlier_attempt(directory, request.rank)
        return _upload_or_undo(directory, request)
    except OSError as error:
        raise ShardUnwritable(str(error), error.errno or 0) from error


def _remove_earlier_attempt(directory: ObjectPath, rank: int) -> None:
    if _is_object(directory / sidecar_name(rank)) or _is_object(directory / data_name(rank, 0)):
        directory.unlink_all([sidecar_name(rank), data_name(rank, 0), data_name(rank, 1)])


def _is_object(path: ObjectPath) -> bool:
    try:
        path.stat()
    except FileNotFoundError:
        return False
    return True


def _upload_or_undo(directory: ObjectPath, request: ShardRequest) -> WrittenShard:
    begun: list[str] = []
    try:
        files: list[DataFile] = []
        for number, source in enumerate(request.sources):
            begun.append(data_name(request.rank, number))
            files.append(_upload_file(directory / begun[-1], source, request))
        sidecar = request.sidecar(tuple(files))
        request.check()
        begun.append(sidecar_name(request.rank))
        (directory / begun[-1]).upload([sidecar], len(sidecar))
    except StoreError:
        raise  # the store would not answer a deletion either
    except BaseException:
        with suppress(OSError):
            directory.unlink_all(reversed(begun))
        raise
    return WrittenShard(tuple(files), digest_of(sidecar))


def _upload_file(path: ObjectPath, source: ByteSource, request: ShardRequest) -> DataFile:
    if path.name not in _slow_files:
        try:
            return _try_upload(path, source, request, Purpose.FAST_UPLOAD)
        except StoreError as error:
            if error.errno not in OUTAGE:
                raise
        _slow_files.add(path.name)
    return _try_upload(path, source, request, Purpose.UPLOAD)


def _try_upload(path: ObjectPath, source: ByteSource, request: ShardRequest, purpose: Purpose) -> DataFile:
    digests: list[int] = []
    last_chunk_at = monotonic()
    reuses_memory = not isinstance(source, ByteMemory)

    def hashed_chunks() -> Iterator[bytes | memoryview]:
        nonlocal last_chunk_at
        for chunk in source.chunks():
            request.check()
            data: bytes | memoryview = chunk[0]
            if reuses_memory or len(chunk) > 1:
                data = b"".join(chunk)
            digests.append(xxh3_64(data).intdigest())
            last_chunk_at = monotonic()
            yield data
            request.advance(len(data))

    path.upload(hashed_chunks(), source.size, purpose, is_new=True)
    if monotonic() < last_chunk_at + FAST_S:
        _slow_files.discard(path.name)
    request.advance(0)
    return DataFile(source.size, tuple(digests))
