"""Checks every byte of a checkpoint against its digests."""

from collections.abc import Iterator
from contextlib import suppress

from ...checkpoint_io.directory.verify import verify_replicas, verify_save, verify_shard
from ...checkpoint_io.format.shards import read_sidecar
from ...checkpoint_io.format.sidecar import BadFormat, Sidecar
from ...checkpoint_io.storage.commits.copy_source import Progress
from ...checkpoint_io.storage.commits.found import FoundKind
from ...checkpoint_io.storage.location import Location
from .listing import Row


def verify(row: Row, progress: Progress) -> None:
    """Check a checkpoint against its digests, if it is finished and has any. Sets `row.verified` and `.problems`."""
    if row.kind is FoundKind.COMMITTED:
        row.problems = tuple(committed_problems(row.directory, progress))
    elif row.kind is FoundKind.SHARD:
        row.problems = tuple(shard_problems(row, progress))
    else:
        return
    if not any(directory.exists() for directory in row.directories):
        row.problems = ()
        return
    if row.damaged and not row.problems:
        row.problems = (row.why,)
    row.verified = not row.problems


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
