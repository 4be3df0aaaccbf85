"""Reads the sidecars and the manifest in a checkpoint's directory, and checks that the data files have their sizes.

The data itself is checked only by `directory/verify.py` and by restores.
"""

import re
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Executor
from contextlib import closing, suppress
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from ...protocol.checkpoints import SaveEvent, SaveId, SaveReport, Tier
from ...protocol.host.limited_reads import RECORD_LIMIT, FileTooLarge, check_size
from ...protocol.host.threads import InlineFallbackExecutor
from ..storage.interface import SmallFileReader
from ..storage.location import Location, storage
from .names import DCP_METADATA, MANIFEST, MANIFEST_LIMIT, MCORE_METADATA, data_name, sidecar_name
from .overwritten import is_overwritten
from .sidecar import (
    CHUNK,
    BadFormat,
    Manifest,
    PackedSidecar,
    Sidecar,
    decode_manifest,
    decode_with_digest,
    new_digest,
)

_BATCH = 128
"""Sidecars that are read before the first of them is decoded."""
_METADATA_BYTES_PER_RANK = 16 << 20
"""DCP's `.metadata` lists each rank's part of each tensor. This allows tens of thousands of tensors."""
_SIDECAR = re.compile(r"__(\d{1,9})\.shard")


class ReadSidecar[SidecarT: (Sidecar, PackedSidecar)](NamedTuple):
    """An intact sidecar, with the bytes of its file and their digest."""

    sidecar: SidecarT
    data: bytes
    digest: bytes


def is_unsure(error: Exception) -> bool:
    """Whether an error from reading a checkpoint may be transient. A missing or damaged file is not."""
    return isinstance(error, OSError) and not isinstance(error, FileNotFoundError | NotADirectoryError)


def sidecar_ranks(names: Iterable[str]) -> list[int]:
    """Return the ranks whose sidecars are among these file names."""
    matches = map(_SIDECAR.fullmatch, names)
    return [int(match[1]) for match in matches if match is not None]


def read_manifest(directory: Location) -> Manifest:
    """Read the manifest of the committed checkpoint in `directory`. Raises OSError, BadFormat."""
    return decode_manifest(storage(directory / MANIFEST).read_limited(MANIFEST_LIMIT))


def read_sidecar(directory: Location, rank: int) -> ReadSidecar[Sidecar]:
    """Read and verify the sidecar of a rank's shard in `directory`. Raises OSError, BadFormat."""
    try:
        data = storage(directory / sidecar_name(rank)).read_limited()
    except FileTooLarge as error:
        raise BadFormat(str(error)) from None
    return _decode_verified(data, rank, Sidecar)


def read_commit_file(directory: Location, name: str, manifest: Manifest) -> bytes:
    """Read a file that the commit has written, within a limit that grows with the checkpoint. Raises OSError."""
    return storage(directory / name).read_limited(_commit_file_limit(name, manifest))


def digest_of_commit_file(directory: Location, name: str, manifest: Manifest) -> bytes:
    """Return `digest_of` such a file, without holding it in memory: `.metadata` may have a gigabyte. Raises OSError."""
    digest = new_digest()
    with closing(storage(directory / name).open()) as file:
        check_size(str(directory / name), file.size, _commit_file_limit(name, manifest))
        for at in range(0, file.size, CHUNK):
            digest.update(file.read_at(CHUNK, at))
    return digest.digest()


def _commit_file_limit(name: str, manifest: Manifest) -> int:
    limit = RECORD_LIMIT
    if name == DCP_METADATA:
        limit += manifest.world_size * _METADATA_BYTES_PER_RANK
    elif name != MCORE_METADATA:
        limit += manifest.nbytes  # a file such as `common.pt` is a copy of a saved value
    return limit


def save_id_in(directory: Location) -> SaveId | None:
    """Return the id of the checkpoint in a directory, from its manifest or else its first readable sidecar.

    Return None if that is unknown, or if another writer has overwritten the checkpoint.
    """
    with suppress(OSError):
        if is_overwritten(directory):
            return None
        with suppress(OSError, BadFormat):
            return read_manifest(directory).save
        for rank in sidecar_ranks(storage(directory).names()):
            with suppress(OSError, BadFormat):
                return read_sidecar(directory, rank).sidecar.save
    return None


def check_sizes(files: SmallFileReader, sidecar: Sidecar | PackedSidecar) -> str:
    """Describe a shard's data file that is missing or has the wrong size; empty if none. Other errors raise OSError."""
    for number, file in enumerate(sidecar.files):
        name = data_name(sidecar.rank, number)
        try:
            size = files.size(name)
        except FileNotFoundError:
            return f"{name} is missing"
        if size != file.size:
            return f"{name} has {size} bytes, its sidecar says {file.size}"
    return ""


def read_all(directory: Location, save: SaveId, world_size: int) -> Iterator[ReadSidecar[PackedSidecar]]:
    """Yield the sidecars of all ranks in order, one at a time, because those of 10,000 ranks take gigabytes.

    Raises OSError or BadFormat for a bad shard, possibly after yielding its sidecar, so exhaust the iterator.
    """
    # The threads only do IO, and never while sidecars are decoded or used: contention for the GIL took a third of the
    # commit time.
    files = storage(directory).small_file_reader()
    threads = files.threads_for(world_size)
    with InlineFallbackExecutor(max(threads, 1)) as pool:
        for first in range(0, world_size, _BATCH):
            ranks = range(first, min(first + _BATCH, world_size))
            try:
                contents = _map_in_threads(pool, threads, files.read, [sidecar_name(rank) for rank in ranks])
            except FileTooLarge as error:
                raise BadFormat(str(error)) from None
            without_items: list[PackedSidecar] = []
            for rank, data in zip(ranks, contents, strict=True):
                shard = _decode_of_save(data, rank, save, world_size)
                without_items.append(replace(shard.sidecar, items=(), held=(), checks={}))
                yield shard
            problems = _map_in_threads(pool, threads, partial(check_sizes, files), without_items)
            for rank, problem in zip(ranks, problems, strict=True):
                if problem:
                    raise BadFormat(f"rank {rank}: {problem}")


def read_uncommitted(directory: Location, save: SaveId) -> list[SaveReport]:
    """Return a WRITTEN report for each shard of a checkpoint that is fully written but not committed.

    Raises OSError or BadFormat if a shard is missing or bad.
    """
    ranks = sidecar_ranks(storage(directory).names())
    if not ranks:
        raise BadFormat("no shard in it is finished")
    world_size = read_sidecar(directory, ranks[0]).sidecar.world_size
    if len(ranks) < world_size:  # no need to read the sidecars
        raise BadFormat(f"{len(ranks)} of {world_size} shards in it are finished")
    return [
        SaveReport(
            save,
            SaveEvent.WRITTEN,
            Tier.DURABLE,
            sidecar.rank,
            world_size=sidecar.world_size,
            nbytes=sidecar.nbytes,
            digest=digest,
            function=sidecar.function,
        )
        for sidecar, _, digest in read_all(directory, save, world_size)
    ]


def _map_in_threads[T, R](pool: Executor, threads: int, function: Callable[[T], R], arguments: list[T]) -> list[R]:
    """Apply `function` to the arguments in one task per thread, because a task costs more than a cached file."""
    if threads == 0:
        return [function(argument) for argument in arguments]
    share = -(-len(arguments) // threads)
    shares = [arguments[at : at + share] for at in range(0, len(arguments), share)]
    tasks = [pool.submit(list[R], map(function, part)) for part in shares]
    return [result for task in tasks for result in task.result()]


def _decode_verified[SidecarT: (Sidecar, PackedSidecar)](
    data: bytes, rank: int, kind: type[SidecarT]
) -> ReadSidecar[SidecarT]:
    sidecar, digest = decode_with_digest(data, kind)
    if sidecar.rank != rank:
        raise BadFormat(f"{sidecar_name(rank)} is the sidecar of rank {sidecar.rank}")
    return ReadSidecar(sidecar, data, digest)


def _decode_of_save(data: bytes, rank: int, save: SaveId, world_size: int) -> ReadSidecar[PackedSidecar]:
    """Decode a sidecar. Raises BadFormat unless it belongs to this rank and checkpoint."""
    try:
        shard = _decode_verified(data, rank, PackedSidecar)
    except BadFormat as error:
        raise BadFormat(f"rank {rank}: {error}") from error
    sidecar = shard.sidecar
    if sidecar.save != save or sidecar.world_size != world_size:
        raise BadFormat(
            f"rank {rank}: its shard belongs to {sidecar.save}, world size {sidecar.world_size}, not to {save}, world "
            f"size {world_size}"
        )
    return shard
