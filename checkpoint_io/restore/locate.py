"""The first pass of a restore: finds each shard of a checkpoint and reads its sidecar.

A shard's locations are tried nearest first: this node's local tier, the local tiers of other nodes (fetched from their
checkpoint daemons), and the durable tier. A bad shard is reported to the controller (`on_bad`), and its next location
is tried. A durable shard that is missing or unreadable is not reported, because the mount may have failed on this node
only. Shards may come from any mix of locations: each is verified against its own sidecar, which names its checkpoint.

If the checkpoint was staged at a fault (`Resume.writing`), the staging buffers of this or another node come first, and
then the files that exist so far. Nothing is reported as bad then: a shard may move from one location to the next.

A sidecar's own digest proves that it is intact. `Resume.digest`, which covers all sidecars, proves that this job wrote
them, and only that proof allows unpickling. On the durable tier the bundle gives that proof for a single sidecar;
otherwise all sidecars must be read.
"""

import os
import threading
from collections import defaultdict, deque
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from functools import cache, cached_property, lru_cache, partial
from math import prod
from pathlib import Path
from typing import NamedTuple, Protocol

import torch

from ...protocol.checkpoints import Resume, SaveEvent, SaveId, SaveReport, ShardPlace, Tier, places_of
from ...protocol.errors import PerdureError
from ...protocol.host.files import OUTAGE
from ...protocol.host.limited_reads import FileTooLarge
from ...protocol.host.notes import described
from ..directory.catalog import committed_directory
from ..format.bundle import Bundle, NoBundle
from ..format.directory_key import NoKey, contents_of, is_seal, read_keys
from ..format.guide import Guide, decode_guide
from ..format.marks import mark_bad
from ..format.names import local_name, sidecar_name
from ..format.save_index import lies_in
from ..format.shards import read_manifest, save_id_in
from ..format.sidecar import BadFormat, DataFile, Item, Sidecar, checkpoint_digest, decode_sidecar, digest_of
from ..storage.commits.stores import checkpoint_store
from ..storage.location import Location, storage
from ..writer.offers import MemoryFile, request
from ..writer.transfer import OnReport
from .outages import patiently

THREADS = 8
AHEAD = 64
"""Maximum number of sidecars that are read ahead of their use."""
STAGER_PATIENCE_S = 10.0
"""Covers one restart of a daemon. Only the controller knows whether a longer wait, for the write, can succeed."""


class RemoteFiles(Protocol):
    """The data files of a shard on another node."""

    def read_chunk(
        self, number: int, file: DataFile, parts: Sequence[tuple[int, memoryview]], ended: threading.Event
    ) -> None:
        """Fill each buffer from its offset in one chunk of a file, and verify it. Raises OSError, also once `ended`."""


class Fetched(NamedTuple):
    """A shard whose data remains on another node."""

    sidecar: bytes
    files: RemoteFiles


Fetch = Callable[[SaveId, ShardPlace], Fetched | None]


@dataclass(frozen=True)
class ShardLocations:
    """The locations from which one rank can read a checkpoint's shards.

    save: the durable tier's directory.
    local: this node's directory on the local tier.
    node: this node's name.
    fetch: opens a shard on another node's local tier, or copies it into `local` and returns None. Raises on failure.
    fetch_staged: opens a shard in another node's memory. Raises on failure.
    on_bad: receives a report for each unusable shard.
    rank, world_size: the reader's. If the world size is unchanged, the reader's own shard is tried first.
    named: the checkpoint's directory, if the user chose it instead of the job. The digest then comes from that
        directory, so it does not prove authorship. Bad shards in it are not marked.
    locate: asks the locator at an address which nodes have a rank's shard. Raises OSError.
    trainer_save: the directory of the trainer's own checkpoints, which may have been `save` in an earlier job.
    patience_s: how long each read of the durable tier waits for the end of an outage.
    """

    save: Location | None = None
    local: Path | None = None
    node: str = ""
    fetch: Fetch | None = None
    on_bad: OnReport = lambda report: None
    rank: int = -1
    world_size: int = 0
    named: Location | None = None
    locate: Callable[[SaveId, int, str], tuple[ShardPlace, ...]] | None = None
    trainer_save: Path | None = None
    patience_s: float = 0.0
    fetch_staged: Fetch | None = None


class BadShard(Exception):
    """A shard is unusable at this location. The message says why."""


class Unreadable(BadShard):
    """A file system error prevented reading the shard. The shard itself may be intact."""


class Unreachable(Unreadable):
    """The connection to the node that has the shard was refused or lost."""


class RestoreError(PerdureError, RuntimeError):
    """A checkpoint could not be restored. Let this propagate: the next round uses another checkpoint.

    Attributes:
        step: The step of the checkpoint.
        reasons: What went wrong, for example with each shard at each of its locations.
    """

    def __init__(self, save: SaveId, reasons: list[str]) -> None:
        self.step = save.step
        self.reasons = reasons
        # Logs show only the first line of an exception.
        super().__init__(f"{save} cannot be restored: " + "\n  ".join(reasons))


@dataclass(frozen=True)
class FoundShard:
    """A shard at one location.

    rank: the rank that wrote it.
    tier, node: the location; `node` is the source of a local copy.
    directory: the directory with its files.
    files: sizes and digests of its data files, by number.
    digest: the digest of its sidecar.
    more: whether it holds items beyond the rank's share; see `Sidecar.extra`.
    seal, about: the seal on its values, and the digest that the seal must cover; see `directory_key`.
    staged: its data files, if a writer process on this node has them in memory.
    remote: its data files, if they are on another node.
    is_staged: whether it is read from a staging buffer, on any node.
    patience_s: see `ShardLocations`.
    """

    rank: int
    tier: Tier
    node: str
    directory: Location
    files: tuple[DataFile, ...]
    digest: bytes
    more: bool
    seal: bytes
    about: bytes
    staged: tuple[MemoryFile, ...] = ()
    patience_s: float = 0.0
    remote: RemoteFiles | None = None
    is_staged: bool = False

    def __str__(self) -> str:
        return f"shard {self.rank}, {_text(self.tier, self.node)}"


def _text(tier: Tier, node: str) -> str:
    return f"local tier of {node}" if tier is Tier.LOCAL else "durable tier"


class _Location(NamedTuple):
    """A possible location of a shard.

    far: the node to fetch it from, if it is remote.
    may_lack: the shard was not reported to be there, so its absence is no error.
    directory: replaces the tier's directory of the checkpoint.
    is_staged: it is in the memory of a writer process.
    """

    tier: Tier
    node: str
    far: ShardPlace | None = None
    may_lack: bool = False
    directory: Location | None = None
    is_staged: bool = False


class Shards:
    """Tracks, for each shard of a checkpoint, the nearest copy that is not known to be bad.

    `locate` yields each sidecar once and does not keep it, because those of 10,000 ranks may not fit in memory.
    """

    def __init__(self, resume: Resume, where: ShardLocations, wanted: Container[str] | None = None) -> None:
        """wanted: the names whose metadata is validated in each sidecar; None means all. Opens no file."""
        self.resume = resume
        self.same_world = where.rank >= 0 and where.world_size == resume.world_size
        self.source_rank = where.rank % resume.world_size if where.rank >= 0 and resume.world_size else 0
        """The saving rank whose per-rank values the reader gets, at any world size."""
        self.present: dict[int, FoundShard] = {}
        """The copy in use, for each rank whose shard has been found."""
        self.no_key = ""
        """Why a seal could not be checked, if that was tried."""
        self.wanted = wanted
        self._where = where
        self._remote: dict[int, list[ShardPlace]] = {}
        """The other nodes that have each rank's shard."""
        self._here: set[int] = set()
        """The ranks whose shards this node is known to have."""
        self._copies: dict[int, list[_Location]] = {}
        """The untried locations, for each rank whose shard has been looked for."""
        self._located: set[int] = set()
        """The ranks whose locations have been requested from the locators."""
        self._refused: set[Tier] = set()
        self._reasons = defaultdict[int, list[str]](list)
        """For each rank, the error at each location that was tried."""
        self._pending_reports: list[SaveReport] = []
        self._local = where.local / local_name(resume.save) if where.local and resume.local else None
        for place in resume.places if self._local else ():
            if place.node == where.node:
                self._here.add(place.rank)
            else:
                self._remote.setdefault(place.rank, []).append(place)
        self._staged = dict(resume.staged)
        self._stagers = {place.rank: place for place in places_of(resume.stagers) if place.node != where.node}
        self._durable = where.named
        if where.save and resume.durable and where.named is None:
            self._durable = committed_directory(where.save, resume.save)

    # ---- choosing shards --------------------------------------------------------------------------------------

    @property
    def own(self) -> int | None:
        """The rank whose shard to try first. None if the world size has changed, or if all sidecars must be read to
        check them against the committed digest."""
        if self._local is None and self._bundle is None and self.resume.writing is None:
            return None
        return self._where.rank if self.same_world else None

    @cached_property
    def guide(self) -> Guide | None:
        """The checkpoint's guide, if it has an intact one, and all shards are read from the durable tier."""
        if self._local is not None or self.resume.writing is not None or self._bundle is None:
            return None
        try:
            guide = decode_guide(self._bundle.guide())
        except BadFormat:
            return None
        world = range(self.resume.world_size)
        return guide if all(rank in world for rank in (*guide.witnesses, *guide.first_ranks)) else None

    def is_near(self, rank: int) -> bool:
        """Whether the shard can be read without a transfer between nodes."""
        if self.resume.writing is not None:
            return rank in self._staged or rank in self.present
        if self._local is None or not (rank in self._remote or self.resume.locators):
            return True
        return rank in self.present or os.path.exists(self._local / sidecar_name(rank))  # False if the disk fails

    # ---- reading sidecars -------------------------------------------------------------------------------------

    def try_next_copy(self, rank: int) -> Sidecar | None:
        """Switch to the shard's nearest untried copy and return its sidecar, or None if none is left."""
        sidecar = self._find(rank)
        self._flush_reports()
        return sidecar

    def locate(self, ranks: Iterable[int]) -> Iterator[Sidecar]:
        """Yield the sidecars of those ranks whose shards are not located yet. The caller must exhaust the iterator."""
        ranks = [rank for rank in ranks if rank not in self.present]
        # Reading many small files serially would be slow.
        for sidecar in self._in_threads(ranks) if len(ranks) > 1 else map(self._find, ranks):
            if sidecar is not None:
                yield sidecar
        self._flush_reports()

    def lost(self) -> list[str]:
        """Return an error line for each shard that could not be read at any location."""
        return [
            f"shard {rank}: " + "; ".join(self._reasons.get(rank, ["no node is known to have it"]))
            for rank in sorted(self._copies.keys() - self.present.keys())
        ]

    def raise_if_lost(self) -> None:
        """Raise RestoreError if a shard could not be read at any location."""
        if lost := self.lost():
            raise RestoreError(self.resume.save, lost)

    def _in_threads(self, ranks: Sequence[int]) -> Iterator[Sidecar | None]:
        threads = ThreadPoolExecutor(min(THREADS, len(ranks)), "perdure-look")
        waiting: deque[Future[Sidecar | None]] = deque()
        try:
            for rank in ranks:
                waiting.append(threads.submit(self._find, rank))
                if len(waiting) == AHEAD:
                    yield waiting.popleft().result()
            while waiting:
                yield waiting.popleft().result()
        finally:
            # Do not wait: the round may have been interrupted while a thread is blocked on a disk or another node.
            threads.shutdown(wait=False, cancel_futures=True)

    def _find(self, rank: int) -> Sidecar | None:
        """Record the shard's next good copy in `present`, and return its sidecar. Runs in any thread."""
        copies = self._copies.get(rank)
        if copies is None:
            copies = self._copies[rank] = self._copies_of(rank)
        while copies or self._ask_locators(rank, copies):
            location = copies.pop(0)
            tier = location.tier
            directory = location.directory or (self._local if tier is Tier.LOCAL else self._durable)
            if directory is None or tier in self._refused or (location.far and self._where.fetch is None):
                continue
            patience_s = self._patience_for_node_s(copies) if location.far else self._patience_s(tier)
            try:
                return self._open(rank, location, directory, patience_s)
            except FileNotFoundError:
                if not location.may_lack:
                    self._bad(rank, tier, location.node, f"{directory / sidecar_name(rank)} is missing")
            except BadShard as error:
                self._bad(rank, tier, location.node, error, has_waited=patience_s > 0)
        return None

    def _open(self, rank: int, location: _Location, directory: Location, patience_s: float) -> Sidecar:
        """Record the shard at `location` in `present`, and return its sidecar. Raises FileNotFoundError, BadShard."""
        staged: tuple[MemoryFile, ...] = ()
        remote = None
        if fetched := self._fetch(location, patience_s):
            data, remote = fetched
        elif location.is_staged:
            data, staged = self._read_staged(self._staged[rank])
        else:
            data = self._read(directory, rank, location.tier)
            patience_s = self._patience_s(location.tier)
        sidecar = self._decoded(data, directory, rank)
        self.present[rank] = FoundShard(
            rank,
            location.tier,
            location.node,
            directory,
            sidecar.files,
            digest_of(data),
            more=sidecar.extra > 0,
            seal=sidecar.seal,
            about=contents_of(sidecar) if sidecar.seal else b"",
            staged=staged,
            patience_s=patience_s,
            remote=remote,
            is_staged=location.is_staged,
        )
        return sidecar

    def _patience_for_node_s(self, untried: list[_Location]) -> float:
        """Return how long a read waits for a checkpoint daemon that is restarting.

        For the last copy, that is as long as for any storage: an agent pauses before it replaces a daemon that has died
        often. A checkpoint that is being written has another chance in the next round.
        """
        if self._stagers:
            return min(STAGER_PATIENCE_S, self._where.patience_s)
        if self._durable is not None or any(location.far for location in untried):
            return 0.0
        return self._where.patience_s

    def _patience_s(self, tier: Tier) -> float:
        """Return how long a read waits for a tier that fails. A local shard has other copies to try instead."""
        if tier is Tier.DURABLE:
            return self._where.patience_s
        return 0.0

    def _copies_of(self, rank: int) -> list[_Location]:
        far = self._remote.get(rank, [])
        may_lack = rank not in self._here and (self.resume.partial or bool(far))
        here = _Location(Tier.LOCAL, self._where.node, may_lack=may_lack)
        copies = [here, *(_Location(Tier.LOCAL, place.node, place) for place in far), _Location(Tier.DURABLE, "")]
        tier = self.resume.writing
        root = self._where.save
        save = self.resume.save
        if tier is Tier.DURABLE and root is not None:
            directories = checkpoint_store(root).directories_around_commit(save)
            copies = [_Location(tier, "", directory=directory) for directory in directories]
        if tier is not None and self._staged.get(rank):
            copies.insert(0, _Location(tier, self._where.node, directory=Path("memory"), is_staged=True))
        elif tier is not None and (stager := self._stagers.get(rank)):
            copies.insert(0, _Location(tier, stager.node, stager, directory=Path("memory"), is_staged=True))
        return copies

    def _read_staged(self, writer: str) -> tuple[bytes, tuple[MemoryFile, ...]]:
        """Return a staged shard's sidecar and its data files. Raises Unreadable."""
        try:
            return request(writer, self.resume.save)
        except OSError as error:
            raise Unreadable(f"not in memory: {error}") from error

    def _ask_locators(self, rank: int, copies: list[_Location]) -> bool:
        """Add the locations that the controller did not send to `copies`. Return whether there are any."""
        if rank in self._located or rank in self._remote or self._where.locate is None:
            return False
        self._located.add(rank)
        for address in self.resume.locators_of(rank):
            try:
                places = self._where.locate(self.resume.save, rank, address)
            except OSError as error:
                self._reasons[rank].append(f"could not be located: {error}")
                continue
            copies += [_Location(Tier.LOCAL, place.node, place) for place in places if place.node != self._where.node]
            break
        return bool(copies)

    def _fetch(self, location: _Location, patience_s: float) -> Fetched | None:
        """Open a shard on another node. Return None if it is on this node, or has been copied here. Raises BadShard."""
        fetch = self._where.fetch_staged if location.is_staged else self._where.fetch
        if location.far is None or fetch is None:
            return None
        try:
            return patiently(partial(fetch, self.resume.save, location.far), patience_s)
        except ConnectionError as error:
            raise Unreachable(f"could not be fetched: {described(error)}") from error
        except Exception as error:
            raise Unreadable(f"could not be fetched: {described(error)}") from error

    def _read(self, directory: Location, rank: int, tier: Tier) -> bytes:
        """Return a sidecar's bytes, from the bundle file if possible. Raises FileNotFoundError, BadShard."""
        bundle = self._bundle if tier is Tier.DURABLE else None
        if bundle is not None and (data := bundle.sidecar(rank)) is not None:
            return data
        path = directory / sidecar_name(rank)
        try:
            data = patiently(storage(path).read_limited, self._patience_s(tier))
        except FileNotFoundError:
            raise
        except FileTooLarge as error:
            raise BadShard(str(error)) from None
        except OSError as error:
            raise Unreadable(f"{path}: {error}") from error
        if bundle is not None and digest_of(data) != bundle.digests[rank]:
            raise BadShard(f"{path} is not the sidecar that was committed: its digest differs")
        return data

    def _decoded(self, data: bytes, directory: Location, rank: int) -> Sidecar:
        """Decode a sidecar. Raises BadShard if it is invalid or belongs to another shard."""
        save = self.resume.save
        world_size = self.resume.world_size
        try:
            sidecar = decode_sidecar(data)
        except BadFormat as error:
            raise BadShard(f"{directory / sidecar_name(rank)}: {error}") from error
        if (sidecar.save, sidecar.rank, sidecar.world_size) != (save, rank, world_size):
            raise BadShard(
                f"{directory / sidecar_name(rank)} belongs to {sidecar.save}, rank {sidecar.rank} of "
                f"{sidecar.world_size}, not to {save}, rank {rank} of {world_size}"
            )
        wanted = self.wanted
        for item in sidecar.items:
            if wanted is None or item.fqn in wanted:
                _check(item, sidecar.files)
        return sidecar

    # ---- bad shards -------------------------------------------------------------------------------------------

    def reject(self, shard: FoundShard, why: BadShard) -> None:
        """Report this copy of a shard as bad, so that `try_next_copy` moves on to the next one."""
        self._bad(shard.rank, shard.tier, shard.node, why, has_waited=shard.patience_s > 0)
        del self.present[shard.rank]
        self._flush_reports()

    def refuse_uncommitted(self) -> bool:
        """Stop using a tier whose shards are intact but are not the committed ones. Return whether that happened."""
        digest = self._digest()
        if not self.resume.digest or digest in (b"", self.resume.digest) or not self._must_match():
            return False
        shards = [self.present.pop(rank) for rank in range(self.resume.world_size)]
        tier = shards[0].tier
        node = self._where.node if tier is Tier.LOCAL else ""
        why = f"its sidecars' digest is {digest.hex()}, but the committed digest is {self.resume.digest.hex()}"
        self._refused.add(tier)
        for shard in shards:
            self._reasons[shard.rank].append(f"{_text(shard.tier, shard.node)}: {why}")
        self._pending_reports.append(SaveReport(self.resume.save, SaveEvent.BAD, tier, node=node, why=why))
        return True

    def _must_match(self) -> bool:
        """Whether `Resume.digest` must match the shards in `present`.

        The digest covers the local shards if the job resumes from the local tier, and otherwise the durable ones. The
        two differ if local shards hold extra items, and a checkpoint on both tiers may then have either digest.
        """
        tiers = {shard.tier for shard in self.present.values()}
        if tiers == {Tier.DURABLE}:
            return not self.resume.local
        more = any(shard.more for shard in self.present.values())
        return tiers == {Tier.LOCAL} and not (more and self.resume.durable)

    def _bad(self, rank: int, tier: Tier, node: str, why: str | BadShard, *, has_waited: bool = False) -> None:
        self._reasons[rank].append(f"{_text(tier, node)}: {why}")
        if self.resume.writing is not None:
            return
        # A holder that cannot be reached says nothing about its copy, unless it has outlasted the whole wait.
        if isinstance(why, Unreachable) and not has_waited:
            return
        if tier is Tier.DURABLE:
            if not isinstance(why, BadShard) or isinstance(why, Unreadable):
                return  # missing or unreadable, perhaps on this node only
            self._mark(rank, str(why))
        self._pending_reports.append(
            SaveReport(self.resume.save, SaveEvent.BAD, tier, rank, node, self.resume.world_size, why=str(why))
        )

    def _mark(self, rank: int, why: str) -> None:
        """Mark a durable shard as bad for later jobs. Local shards are not marked: a good copy may replace them."""
        if self._durable is not None and self._where.named is None:
            with suppress(OSError):
                # A newer controller may have replaced the checkpoint that this rank was ordered to read.
                if save_id_in(self._durable) in (None, self.resume.save):
                    mark_bad(self._durable, why, rank)

    def _flush_reports(self) -> None:
        """Pass pending reports of bad shards to `on_bad`, in the restoring thread, whichever thread found them."""
        while self._pending_reports:
            self._where.on_bad(self._pending_reports.pop(0))

    # ---- authorship -------------------------------------------------------------------------------------------

    def is_sealed(self, shard: FoundShard) -> bool:
        """Whether the shard's pickled values are authenticated by this user's key, whichever job wrote them."""
        if not shard.seal:
            self.no_key = "it has no seal"
            return False
        return is_seal(self._keys, shard.about, shard.seal)

    def is_committed(self, shard: FoundShard) -> bool | None:
        """Whether the job committed this shard. None if all sidecars must be read to decide."""
        if shard.is_staged:
            return True  # it comes from this user's process, at an address that the controller has sent
        if self._where.named is not None or not self.resume.digest:
            return False
        if self._bundle is not None:
            return shard.digest == self._bundle.digests[shard.rank]
        if len(self._copies) < self.resume.world_size:
            return None
        return self._digest() == self.resume.digest and self.present.get(shard.rank) is shard

    @cached_property
    def _bundle(self) -> Bundle | None:
        """The sidecar bundle, checked against the committed digest.

        For another job's checkpoint the manifest's digest is used; the bundle then serves as an index but proves
        nothing. It is opened lazily, so that a hung durable tier does not block a restore from the local tier.
        """
        if self._durable is None:
            return None
        try:
            digest = self.resume.digest or bytes.fromhex(read_manifest(self._durable).digest)
            return Bundle(self._durable, self.resume.world_size, digest)
        except (NoBundle, BadFormat, OSError, ValueError):
            return None

    @cached_property
    def _keys(self) -> tuple[bytes, ...]:
        """The keys that authenticate the checkpoint's pickles. Read lazily, because the durable tier may hang."""
        where = self._where
        keys = list[bytes]()
        # A job seals with the key in `save` if it has one, and the jobs of one training may differ in that.
        homes = [where.named.parent] if where.named else [where.save, where.local, where.trainer_save]
        for number, home in enumerate(each for each in homes if each is not None):
            try:
                if home == where.save:
                    keys += patiently(partial(_read_durable_keys, home), where.patience_s)
                else:
                    keys += read_keys(home)
            except NoKey as error:
                self.no_key = self.no_key if number else str(error)
        return tuple(keys)

    def _digest(self) -> bytes:
        """Return the combined digest of all shards, or empty bytes if one is missing."""
        if len(self.present) < self.resume.world_size:
            return b""
        return checkpoint_digest(self.present[rank].digest for rank in range(self.resume.world_size))


def _read_durable_keys(home: Location) -> tuple[bytes, ...]:
    """Like `read_keys`, but raise OSError in an outage, because a missing key ends the job for good."""
    try:
        return read_keys(home)
    except NoKey as error:
        cause = error.__context__
        while isinstance(cause, NoKey):
            cause = cause.__context__
        if isinstance(cause, OSError) and cause.errno in OUTAGE:
            raise cause from None
        raise


# ---- sidecar validation ---------------------------------------------------------------------------------------


@cache
def dtype_of(name: str) -> torch.dtype:
    """Return the torch dtype with this name. Raises BadShard if this torch lacks it."""
    dtype = getattr(torch, name, None)
    if not isinstance(dtype, torch.dtype):
        raise BadShard(f"its sidecar names a dtype that this torch does not have: {name!r}")
    return dtype


@lru_cache(maxsize=1024)  # the layers of a model are alike
def _bytes_of_chunk(offsets: tuple[int, ...], sizes: tuple[int, ...], shape: tuple[int, ...], dtype: str) -> int | None:
    """Return the chunk's size in bytes, or None if it does not fit in a tensor of `shape`."""
    return prod(sizes) * dtype_of(dtype).itemsize if lies_in(offsets, sizes, shape) else None


def _check(item: Item, files: Sequence[DataFile]) -> None:
    """Check that an item lies within its file and its tensor, and that its length matches its elements."""
    size = files[item.file].size if 0 <= item.file < len(files) else -1
    good = item.at >= 0 and 0 < item.length <= size - item.at
    if good and item.offsets is not None:
        good = (
            item.nbytes == _bytes_of_chunk(item.offsets, item.sizes, item.shape, item.dtype)
            and item.at <= item.data_at <= item.at + item.length - item.nbytes
        )
    if not good:
        raise BadShard(f"invalid metadata for {item.fqn} in the shard's sidecar: {item}")
