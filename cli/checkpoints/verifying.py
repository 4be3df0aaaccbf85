"""Checks every byte of a checkpoint against its digests, or against the CRCs of Megatron's or torch's writer."""

from collections.abc import Iterator
from contextlib import suppress
from typing import NamedTuple

from ...checkpoint_io.directory.verify import verify_replicas, verify_save, verify_shard
from ...checkpoint_io.format.extra_files import TRAIN_STATE
from ...checkpoint_io.format.names import DCP_METADATA
from ...checkpoint_io.format.origin import read_origin
from ...checkpoint_io.format.overwritten import has_own_manifest
from ...checkpoint_io.format.pieces import COMMON
from ...checkpoint_io.format.shards import read_sidecar
from ...checkpoint_io.format.sidecar import BadFormat, Sidecar
from ...checkpoint_io.format.torch_records import (
    Crcs,
    compare_file,
    metadata_damage,
    records_by_file,
    whole_file,
)
from ...checkpoint_io.storage.commits.copy_source import Progress
from ...checkpoint_io.storage.commits.found import FoundKind
from ...checkpoint_io.storage.location import Location
from .listing import Row

MEGATRONS_FILES = (COMMON, TRAIN_STATE)
"""The files that Megatron may write with `torch.save`, beside the shards."""


class Verification(NamedTuple):
    """has_checksums: False if torch was set to omit its CRCs, so that no problem means nothing."""

    problems: tuple[str, ...]
    has_checksums: bool = True


def verify(row: Row, progress: Progress) -> None:
    """Check a checkpoint, if it is finished and has checksums. Sets `row.verified` and `.problems`."""
    if row.kind is FoundKind.COMMITTED:
        row.problems = tuple(committed_problems(row.directory, progress))
    elif row.kind is FoundKind.SHARD:
        row.problems = tuple(shard_problems(row, progress))
    elif row.kind is FoundKind.FOREIGN:
        row.problems, has_checksums = verify_records(row.directory, progress)
        if not has_checksums and not row.problems:
            return
    else:
        return
    if not any(directory.exists() for directory in row.directories):
        row.problems = ()
        return
    if row.damaged and not row.problems:
        row.problems = (row.why,)
    row.verified = not row.problems


def verify_directory(directory: Location, progress: Progress) -> Verification:
    """Check the directory of one checkpoint of any name and any writer."""
    if has_own_manifest(directory) or not (directory / DCP_METADATA).exists():
        return Verification(tuple(committed_problems(directory, progress)))
    return verify_records(directory, progress)


def verify_records(directory: Location, progress: Progress) -> Verification:
    """Check a checkpoint of Megatron's or torch's writer. The first problem in a file stands for all of them."""
    try:
        if damage := metadata_damage(directory, read_origin(directory).metadata):
            return Verification((damage,))
        shards = records_by_file(directory)
        small_files = {name: whole_file(directory / name) for name in MEGATRONS_FILES if (directory / name).exists()}
    except (OSError, BadFormat) as error:
        return Verification((str(error),))
    problems: dict[str, str] = {}
    has_checksums = False
    for name, records in sorted((shards | small_files).items()):
        try:
            for record, crcs in compare_file(directory / name, records):
                progress(record.length)
                has_checksums |= crcs is Crcs.MATCH and name in shards
                if crcs is Crcs.DIFFER:
                    problems.setdefault(name, record.described_as_corrupt(name))
        except OSError as error:
            problems.setdefault(name, f"{name}: {error}")
    return Verification(tuple(problems.values()), has_checksums)


def committed_problems(directory: Location, progress: Progress) -> Iterator[str]:
    done = 0
    for step in verify_save(directory):
        progress(step.done - done)
        done = step.done
        if step.problem:
            yield step.problem


def shard_problems(row: Row, progress: Progress) -> Iterator[str]:
    """Verify every copy of a local checkpoint's shards that is visible on this host, and yield the problems."""
    sidecars: dict[int, Sidecar] = {}
    for found in row.found:
        if found.kind is FoundKind.SHARD:
            problems = verify_shard(found.path.parent, found.rank)
            if found.path.parent.exists():
                yield from (f"on {found.node}: {problem}" for problem in problems)
            with suppress(OSError, BadFormat):  # reported above
                sidecars[found.rank] = read_sidecar(found.path.parent, found.rank).sidecar
            progress(found.nbytes)
    if all(len(sidecars) == each.world_size for each in sidecars.values()):
        yield from verify_replicas(sidecars.values())
