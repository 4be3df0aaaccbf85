"""Verifies every byte of a checkpoint against its digests.

A sidecar has its own digest and one for every 16 MiB of each data file, including framing and padding. A manifest has
its own digest, that of all sidecars, and that of DCP's `.metadata`. So a flipped bit in any file is detected. `BAD`
marks are neither read nor written.
"""

import os
import re
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, suppress
from itertools import islice, takewhile

import msgspec
import xxhash

from ...protocol.checkpoints import SaveId
from ..format.bundle import Bundle, NoBundle
from ..format.checksums import Checksums
from ..format.commit_files import MCORE
from ..format.extra_files import read_extra_files
from ..format.names import DCP_METADATA, MANIFEST, MCORE_METADATA, committed_step, data_name
from ..format.pieces import COMMON
from ..format.shards import digest_of_commit_file, read_manifest, read_sidecar
from ..format.side_files import verify_archives
from ..format.sidecar import CHUNK, BadFormat, DataFile, Manifest, Sidecar, checkpoint_digest, digest_of
from ..storage.commits.found import FoundKind
from ..storage.commits.stores import checkpoint_store
from ..storage.location import Location, storage

THREADS = 8
"""The most cores that a verification keeps busy."""
_DATA_NAME = re.compile(r"__(?P<rank>\d+)_\d+\.distcp")


class ReadProgress(msgspec.Struct, frozen=True):
    """The progress of a verification: `done` of `total` bytes, and any `problem` found since the last report."""

    done: int
    total: int
    problem: str | None = None


def verify_shard(directory: Location, rank: int, is_wanted: Callable[[], bool] = lambda: True) -> list[str]:
    """Return the problems of a shard; empty if it is intact. Once `is_wanted` is false, the rest is not read."""
    try:
        sidecar = read_sidecar(directory, rank).sidecar
    except (OSError, BadFormat) as error:
        return [f"rank {rank}: {error}"]
    chunks = takewhile(lambda _: is_wanted(), _verify_data(directory, [sidecar]))
    return [chunk.problem for chunk in chunks if chunk.problem]


def verify_commit(root: Location, save: SaveId) -> list[str]:
    """Return the problems of the files that the commit of a checkpoint has added to its shards. Raises OSError."""
    founds = checkpoint_store(root).scan({save.step}, reads_shards=False)
    committed = [found for found in founds if found.kind is FoundKind.COMMITTED and found.save == save]
    if not committed:
        return [next((found.why for found in founds if found.why), "it is no longer committed")]
    if not committed[0].usable:
        return [committed[0].why]
    directory = committed[0].path
    try:
        return _verify_directory(directory, read_manifest(directory), [read_sidecar(directory, 0).sidecar])
    except BadFormat as error:
        return [str(error)]


def verify_save(directory: Location) -> Iterator[ReadProgress]:
    """Verify a committed checkpoint, yielding progress and problems. Yields at least once."""
    try:
        manifest = read_manifest(directory)
    except (OSError, BadFormat) as error:
        yield ReadProgress(0, 0, f"{MANIFEST}: {error}")
        return
    sidecars: list[Sidecar] = []
    digests: list[bytes] = []
    problems: list[str] = []
    checksums = Checksums()
    for rank in range(manifest.world_size):
        try:
            sidecar, _, digest = read_sidecar(directory, rank)
        except (OSError, BadFormat) as error:
            problems.append(f"rank {rank}: {error}")
            continue
        digests.append(digest)
        if manifest.version == 1:  # later formats are checked before the commit
            checksums.add(sidecar)
        # Only the first one's items are needed, and those of all ranks take gigabytes.
        sidecars.append(sidecar.without_items() if sidecars else sidecar)
    problems += _verify_directory(directory, manifest, sidecars[:1])
    problems += _verify_bundle(directory, manifest)
    if not problems and checkpoint_digest(digests).hex() != manifest.digest:
        problems.append(f"the sidecars do not match {MANIFEST}")
    problems += verify_archives(directory)
    problems += _verify_belonging(sidecars, manifest)
    if lost := checksums.lost():
        problems.append(lost)
    total = sum(sidecar.nbytes for sidecar in sidecars)
    for problem in problems:
        yield ReadProgress(0, total, problem)
    yield from _verify_data(directory, sidecars)
    yield ReadProgress(total, total)


def verify_replicas(sidecars: Iterable[Sidecar]) -> list[str]:
    """Describe the tensors that a rank left for others to write, but that no shard has with the same checksum."""
    checksums = Checksums()
    for sidecar in sidecars:
        checksums.add(sidecar)
    return [why] if (why := checksums.lost()) else []


def _verify_directory(directory: Location, manifest: Manifest, first: list[Sidecar]) -> list[str]:
    """Verify the files that the commit wrote. first: the sidecar of rank 0, if it is readable."""
    problems: list[str] = []
    step = committed_step(directory.name)
    if step is not None and step != manifest.step:
        problems.append(f"{directory.name} has the {MANIFEST} of step {manifest.step}")
    common = [
        (COMMON, item.digest.hex()) for each in first for item in each.items if (item.fqn, item.file) == (COMMON, 1)
    ]
    try:
        extra = read_extra_files(directory, (item for each in first for item in each.items))
        common += [(name, digest_of(content).hex()) for name, content in extra.items()]
    except (OSError, BadFormat) as error:
        problems.append(str(error))
    if step is not None or common:  # the drop-in `save` leaves a script's own file of this name in place
        common.insert(0, (MCORE_METADATA, digest_of(MCORE).hex()))
    for name, wanted in ((DCP_METADATA, manifest.metadata), *common):
        try:
            if digest_of_commit_file(directory, name, manifest).hex() != wanted:
                problems.append(f"{name} is corrupt: its digest differs")
        except OSError as error:
            problems.append(f"{name}: {error}")
    return problems


def _verify_bundle(directory: Location, manifest: Manifest) -> list[str]:
    try:
        damage = Bundle(directory, manifest.world_size, bytes.fromhex(manifest.digest)).damage()
    except (NoBundle, ValueError) as error:
        damage = str(error)
    return [damage] if damage else []


def _verify_belonging(sidecars: list[Sidecar], manifest: Manifest) -> list[str]:
    """Report intact sidecars that belong to another checkpoint, and a total size that contradicts the manifest."""
    save = manifest.save
    problems = [
        f"rank {each.rank}: its shard belongs to {each.save}, world size {each.world_size}"
        for each in sidecars
        if (each.save, each.world_size) != (save, manifest.world_size)
    ]
    total = sum(each.nbytes for each in sidecars)
    if len(sidecars) == manifest.world_size and total != manifest.nbytes:
        problems.append(f"the shards have {total} bytes, {MANIFEST} says {manifest.nbytes}")
    return problems


# ---- data files -----------------------------------------------------------------------------------------------


class PartialVerification:
    """Verifies the parts of a checkpoint that another program reads, each chunk only once.

    A file whose sidecar is missing or damaged is not verified, because that program can do without sidecars.
    """

    def __init__(self, directory: Location) -> None:
        self._directory = directory
        self._files: dict[str, DataFile | None] = {}
        self._verified: set[tuple[str, int]] = set()

    def problem_in(self, name: str, offset: int, length: int) -> str | None:
        """Describe a corrupt chunk that overlaps this range of a data file, or return None. Raises OSError."""
        if name not in self._files:
            self._describe(name)
        file = self._files[name]
        if file is None:
            return None
        for index in range(offset // CHUNK, min(-(-(offset + length) // CHUNK), len(file.digests))):
            if (name, index) in self._verified:
                continue
            at = index * CHUNK
            if problem := _verify_chunk(self._directory / name, at, min(CHUNK, file.size - at), file.digests[index]):
                return problem
            self._verified.add((name, index))
        return None

    def _describe(self, name: str) -> None:
        self._files[name] = None
        if match := _DATA_NAME.fullmatch(name):
            with suppress(FileNotFoundError, BadFormat):
                sidecar = read_sidecar(self._directory, int(match["rank"])).sidecar
                self._files |= {data_name(sidecar.rank, number): file for number, file in enumerate(sidecar.files)}


def _verify_data(directory: Location, sidecars: list[Sidecar]) -> Iterator[ReadProgress]:
    """Verify all chunks of a checkpoint's data files against their digests, a few at a time."""
    total = sum(sidecar.nbytes for sidecar in sidecars)
    done = 0
    width = storage(directory).reads_at_once(min(THREADS, os.cpu_count() or 1))
    with ThreadPoolExecutor(width) as threads:
        checks = _start_checks(directory, sidecars, threads)
        waiting = deque(islice(checks, 2 * THREADS))
        while waiting:
            waiting.extend(islice(checks, 1))
            path, size, check = waiting.popleft()
            done += size
            try:
                problem = check.result()
            except OSError as error:
                problem = f"{path.name}: {error}"
            yield ReadProgress(done, total, problem)


def _start_checks(
    directory: Location, sidecars: list[Sidecar], threads: ThreadPoolExecutor
) -> Iterator[tuple[Location, int, Future[str | None]]]:
    """Start one check at each iteration. Yield its file, the number of bytes that it reads, and its outcome."""
    for sidecar in sidecars:
        for number, file in enumerate(sidecar.files):
            path = directory / data_name(sidecar.rank, number)
            yield path, 0, threads.submit(_verify_length, path, file.size, len(file.digests))
            for index, digest in enumerate(file.digests):
                at = index * CHUNK
                size = max(0, min(CHUNK, file.size - at))
                yield path, size, threads.submit(_verify_chunk, path, at, size, digest)


def _verify_chunk(path: Location, at: int, size: int, digest: int) -> str | None:
    with closing(storage(path).open()) as file:
        data = file.read_at(size, at)
    if len(data) < size:
        return None  # the length check reports this
    if xxhash.xxh3_64_intdigest(data) != digest:
        return f"{path.name}: bytes {at} to {at + size} are corrupt: their digest differs"
    return None


def _verify_length(path: Location, size: int, digests: int) -> str | None:
    there = storage(path).stat().size
    if there != size:
        return f"{path.name} has {there} bytes, its sidecar says {size}"
    if digests != -(-size // CHUNK):
        return f"{path.name} has {size} bytes and {digests} digests: parts of it cannot be verified"
    return None
