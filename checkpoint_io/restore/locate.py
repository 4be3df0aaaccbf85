"""The first pass of a restore: where each shard of one save is, and what its sidecar says.

The places of a shard, nearest first: this node's local tier; the local tiers of other nodes, whose depots bring it into
this node's folder; the durable tier. A shard that is not what it should be is told to the controller (`on_bad`), and
its next place is tried. What the durable tier does not give is not told: all nodes read it, and the mount may have
failed on this one alone. The parts of a save may come from any mix of places, since each is checked against the digests
in its own sidecar, and each sidecar names the save that it belongs to.

Two things are known of a save: that its shards are whole (each sidecar ends with its own digest), and that they are the
ones that this job wrote (`Resume.digest`, which covers all sidecars). Only the second one allows to unpickle from it.
On the durable tier the bundle of all sidecars says the second of each single one; else all have to be looked at.
"""

import os
from collections import deque
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from functools import cache, cached_property, lru_cache
from math import prod
from pathlib import Path
from typing import NamedTuple

import torch

from ...protocol.checkpoints import Resume, SaveEvent, SaveId, SaveReport, ShardPlace, Tier
from ...protocol.errors import PerdureError
from ..folder.catalog import mark_bad, read_manifest
from ..format.bundle import Bundle, NoBundle
from ..format.folder_key import NoKey, contents_of, is_seal, read_keys
from ..format.names import local_name, published_name, sidecar_name
from ..format.save_index import lies_in
from ..format.sidecar import BadFormat, DataFile, Item, Sidecar, decode_sidecar, digest_of, digest_of_save

THREADS = 8
AHEAD = 64
"""Sidecars that may be read and wait to be looked into."""

Fetch = Callable[[SaveId, ShardPlace], None]


def _ignore(report: SaveReport) -> None:
    """Nobody to be told."""


@dataclass(frozen=True)
class Where:
    """What one rank can read.

    save: the durable tier's folder.
    local: this node's folder of the local tier.
    node: its name.
    fetch: brings the shard of another node into `local`, over whatever is there of it, and raises if it cannot.
    on_bad: is told of each shard found unusable.
    rank, world_size: the reader's own; what it saved itself in a world of that size is looked at first.
    named: the folder of the save, if somebody named it instead of the job. Its digest was found in it, so it does not
        tell who wrote it; and shards of it that are bad are not marked.
    """

    save: Path | None = None
    local: Path | None = None
    node: str = ""
    fetch: Fetch | None = None
    on_bad: Callable[[SaveReport], None] = _ignore
    rank: int = -1
    world_size: int = 0
    named: Path | None = None


class BadShard(Exception):
    """A shard cannot be used as it lies there. The text says why."""


class Unreadable(BadShard):
    """The file system failed: another time it may be good."""


class RestoreError(PerdureError, RuntimeError):
    """A checkpoint could not be restored. Let this propagate: the next round uses another checkpoint.

    Attributes:
        step: The step of the checkpoint.
        reasons: What went wrong, for example with each shard at each of its locations.
    """

    def __init__(self, save: SaveId, reasons: list[str]) -> None:
        self.step = save.step
        self.reasons = reasons
        # The first line is what logs show of an exception.
        super().__init__(f"{save} cannot be restored: " + "\n  ".join(reasons))


@dataclass(frozen=True)
class FoundShard:
    """One shard where it was found.

    rank: which shard.
    tier, node: where; the node is the one whose copy it is, on the local tier.
    folder: has its files.
    files: sizes and digests of its data files, by number.
    digest: of its sidecar.
    more: it holds more than its share, see `Sidecar.extra`.
    seal, about: whose its values are, and what the seal has to be about; see `folder_key`.
    """

    rank: int
    tier: Tier
    node: str
    folder: Path
    files: tuple[DataFile, ...]
    digest: bytes
    more: bool
    seal: bytes
    about: bytes

    def __str__(self) -> str:
        return f"shard {self.rank}, {_text(self.tier, self.node)}"


def _text(tier: Tier, node: str) -> str:
    return f"local tier of {node}" if tier is Tier.LOCAL else "durable tier"


class _Copy(NamedTuple):
    """Where a shard may be.

    far: the node that it has to be fetched from first.
    may_lack: nobody said that it is there.
    """

    tier: Tier
    node: str
    far: ShardPlace | None = None
    may_lack: bool = False


class Shards:
    """The shards of one save: of each the nearest copy that is not known to be bad.

    `look` finds them, and gives out each sidecar once: those of ten thousand ranks may be more than fits in memory.
    """

    def __init__(self, resume: Resume, where: Where, wanted: Container[str] | None = None) -> None:
        """wanted: names that must be in order in each sidecar; None: all. Nothing is opened yet."""
        self.resume = resume
        self.same_world = where.rank >= 0 and where.world_size == resume.world_size
        self.kin = where.rank % resume.world_size if where.rank >= 0 and resume.world_size else 0
        """The rank whose own values the reader gets, of a world of whatever size."""
        self.present: dict[int, FoundShard] = {}
        """By rank, of those that were looked at: the copy that is used."""
        self.no_key = ""
        """Why there are no keys, once they were looked for."""
        self.wanted = wanted
        self._where = where
        self._far: dict[int, list[ShardPlace]] = {}
        """By rank: which other nodes have it."""
        self._here: set[int] = set()
        """Those that this node is known to have."""
        self._copies: dict[int, list[_Copy]] = {}
        """By rank, of those that were looked at: which others there may be."""
        self._refused: set[Tier] = set()
        self._reasons: dict[int, list[str]] = {}
        """By rank: why its shard could not be read where it was looked for."""
        self._untold: list[SaveReport] = []
        self._local = where.local / local_name(resume.save) if where.local and resume.local else None
        for place in resume.places if self._local else ():
            if place.node == where.node:
                self._here.add(place.rank)
            else:
                self._far.setdefault(place.rank, []).append(place)
        self._durable = where.named
        if where.save and resume.durable and where.named is None:
            self._durable = where.save / published_name(resume.save.step)

    # ---- which shards to look at ------------------------------------------------------------------------------

    @property
    def own(self) -> int | None:
        """The rank whose shard is most likely the one that the reader wants. None: it saved in another world, or only
        a look at all shards tells whether they are those that were committed."""
        if self._local is None and self._bundle is None:
            return None
        return self._where.rank if self.same_world else None

    def is_near(self, rank: int) -> bool:
        """Whether looking at the shard costs no transfer between nodes."""
        if self._local is None or rank not in self._far:
            return True
        return rank in self.present or os.path.exists(self._local / sidecar_name(rank))  # False if the disk fails

    # ---- looking at them --------------------------------------------------------------------------------------

    def look_at(self, rank: int) -> Sidecar | None:
        """The sidecar of the nearest copy that was not tried yet, which is present then. None: there is none left."""
        sidecar = self._find(rank)
        self._tell()
        return sidecar

    def look(self, ranks: Iterable[int]) -> Iterator[Sidecar]:
        """`look_at` all of these that are not present yet. Go through it to the end."""
        ranks = [rank for rank in ranks if rank not in self.present]
        # Many small files: one after the other would take long.
        for sidecar in self._in_threads(ranks) if len(ranks) > 1 else map(self._find, ranks):
            if sidecar is not None:
                yield sidecar
        self._tell()

    def lost(self) -> list[str]:
        """A line for each shard that was looked for and could be read nowhere."""
        return [
            f"shard {rank}: " + "; ".join(self._reasons.get(rank, ["no node is known to have it"]))
            for rank in sorted(self._copies.keys() - self.present.keys())
        ]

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
            # The end of a round may be raised here, while a thread waits for a file system or another node.
            threads.shutdown(wait=False, cancel_futures=True)

    def _find(self, rank: int) -> Sidecar | None:
        """The sidecar of the next copy that is good, which is present then. In any thread."""
        copies = self._copies.get(rank)
        if copies is None:
            copies = self._copies[rank] = self._copies_of(rank)
        while copies:
            tier, node, far, may_lack = copies.pop(0)
            folder = self._local if tier is Tier.LOCAL else self._durable
            if folder is None or tier in self._refused or not self._is_here(far):
                continue
            try:
                data, digest = self._read(folder, rank, tier)
                sidecar = self._decoded(data, folder, rank)
            except FileNotFoundError:
                if not may_lack:
                    self._bad(rank, tier, node, f"{folder / sidecar_name(rank)} is missing")
            except BadShard as error:
                self._bad(rank, tier, node, error)
            else:
                about = contents_of(sidecar) if sidecar.seal else b""
                more = sidecar.extra > 0
                self.present[rank] = FoundShard(
                    rank, tier, node, folder, sidecar.files, digest, more, sidecar.seal, about
                )
                return sidecar
        return None

    def _copies_of(self, rank: int) -> list[_Copy]:
        far = self._far.get(rank, [])
        may_lack = rank not in self._here and (self.resume.partial or bool(far))
        here = _Copy(Tier.LOCAL, self._where.node, may_lack=may_lack)
        return [here, *(_Copy(Tier.LOCAL, place.node, place) for place in far), _Copy(Tier.DURABLE, "")]

    def _is_here(self, far: ShardPlace | None) -> bool:
        """Whether the copy is, or could be brought, where this node can read it."""
        if far is None:
            return True
        if self._where.fetch is None:
            return False
        try:
            self._where.fetch(self.resume.save, far)
        except Exception as error:
            self._bad(far.rank, Tier.LOCAL, far.node, f"could not be fetched: {type(error).__name__}: {error}")
            return False
        return True

    def _read(self, folder: Path, rank: int, tier: Tier) -> tuple[bytes, bytes]:
        """A sidecar, out of the bundle if it is there, and its digest. Raises FileNotFoundError, or BadShard."""
        bundle = self._bundle if tier is Tier.DURABLE else None
        if bundle is not None and (data := bundle.sidecar(rank)) is not None:
            return data, bundle.digests[rank]
        path = folder / sidecar_name(rank)
        try:
            data = path.read_bytes()
        except FileNotFoundError:
            raise
        except OSError as error:
            raise Unreadable(f"{path}: {error}") from error
        digest = digest_of(data)
        if bundle is not None and digest != bundle.digests[rank]:
            raise BadShard(f"{path} is not the sidecar that was committed: its digest differs")
        return data, digest

    def _decoded(self, data: bytes, folder: Path, rank: int) -> Sidecar:
        """Raises BadShard if this is not the sidecar of that shard, or says what cannot be."""
        save, world_size = self.resume.save, self.resume.world_size
        try:
            sidecar = decode_sidecar(data)
        except BadFormat as error:
            raise BadShard(f"{folder / sidecar_name(rank)}: {error}") from error
        if (sidecar.save, sidecar.rank, sidecar.world_size) != (save, rank, world_size):
            raise BadShard(
                f"{folder / sidecar_name(rank)} belongs to {sidecar.save}, rank {sidecar.rank} of "
                f"{sidecar.world_size}, not to {save}, rank {rank} of {world_size}"
            )
        wanted = self.wanted
        for item in sidecar.items:
            if wanted is None or item.fqn in wanted:
                _check(item, sidecar.files)
        return sidecar

    # ---- what is bad ------------------------------------------------------------------------------------------

    def reject(self, shard: FoundShard, why: BadShard) -> None:
        """This copy is bad; `look_at` the next one."""
        self._bad(shard.rank, shard.tier, shard.node, why)
        del self.present[shard.rank]
        self._tell()

    def refuse_uncommitted(self) -> bool:
        """Use no shard of a tier any more, if all are whole and others than those that were committed."""
        digest = self._digest()
        if not self.resume.digest or digest in (b"", self.resume.digest) or not self._must_match():
            return False
        shards = [self.present.pop(rank) for rank in range(self.resume.world_size)]
        tier = shards[0].tier
        node = self._where.node if tier is Tier.LOCAL else ""
        why = f"its sidecars' digest is {digest.hex()}, but the committed digest is {self.resume.digest.hex()}"
        self._refused.add(tier)
        for shard in shards:
            self._reasons.setdefault(shard.rank, []).append(f"{_text(shard.tier, shard.node)}: {why}")
        self._untold.append(SaveReport(self.resume.save, SaveEvent.BAD, tier, node=node, why=why))
        return True

    def _must_match(self) -> bool:
        """Whether the present shards are the very ones that the digest is of.

        It is of the local ones if the save is resumed from there, else of the durable ones. Those differ if the local
        shards hold more than their share, and then a save that is on both tiers may have been named by either.
        """
        tiers = {shard.tier for shard in self.present.values()}
        if tiers == {Tier.DURABLE}:
            return not self.resume.local
        more = any(shard.more for shard in self.present.values())
        return tiers == {Tier.LOCAL} and not (more and self.resume.durable)

    def _bad(self, rank: int, tier: Tier, node: str, why: str | BadShard) -> None:
        self._reasons.setdefault(rank, []).append(f"{_text(tier, node)}: {why}")
        if tier is Tier.DURABLE:
            if not isinstance(why, BadShard) or isinstance(why, Unreadable):
                return  # missing, or the file system failed: maybe only here
            self._mark(rank, str(why))
        self._untold.append(
            SaveReport(self.resume.save, SaveEvent.BAD, tier, rank, node, self.resume.world_size, why=str(why))
        )

    def _mark(self, rank: int, why: str) -> None:
        """Say it to later jobs too. A node's own copy may be replaced by a good one, and is not marked."""
        if self._durable is not None and self._where.named is None:
            with suppress(OSError):
                mark_bad(self._durable, why, rank)

    def _tell(self) -> None:
        """In the reader's own thread, whichever one found it."""
        while self._untold:
            self._where.on_bad(self._untold.pop(0))

    # ---- who wrote it -----------------------------------------------------------------------------------------

    def is_sealed(self, shard: FoundShard) -> bool:
        """Whether its values were written by this user, whichever job that was."""
        if not shard.seal:
            self.no_key = "it has no seal"
            return False
        return is_seal(self._keys, shard.about, shard.seal)

    def is_committed(self, shard: FoundShard) -> bool | None:
        """Whether this is the shard that the job committed. None: only a look at all of them tells."""
        if self._where.named is not None or not self.resume.digest:
            return False
        if self._bundle is not None:
            return shard.digest == self._bundle.digests[shard.rank]
        if len(self._copies) < self.resume.world_size:
            return None
        return self._digest() == self.resume.digest and self.present.get(shard.rank) is shard

    @cached_property
    def _bundle(self) -> Bundle | None:
        """By the digest that the job committed. If that is not known, since another job did, by the one that lies with
        the bundle: it is an index as good, and proves nothing. Opened when it is wanted: a durable tier that hangs must
        not hold up who reads the local one."""
        if self._durable is None:
            return None
        try:
            digest = self.resume.digest or bytes.fromhex(read_manifest(self._durable).digest)
            return Bundle(self._durable, self.resume.world_size, digest)
        except (NoBundle, BadFormat, OSError, ValueError):
            return None

    @cached_property
    def _keys(self) -> tuple[bytes, ...]:
        """Looked for when one is wanted, for the same reason."""
        home = self._where.named.parent if self._where.named else self._where.save or self._where.local
        try:
            return read_keys(home) if home is not None else ()
        except NoKey as error:
            self.no_key = str(error)
            return ()

    def _digest(self) -> bytes:
        """Of all present shards; empty if one is missing."""
        if len(self.present) < self.resume.world_size:
            return b""
        return digest_of_save(self.present[rank].digest for rank in range(self.resume.world_size))


# ---- what a sidecar may say -----------------------------------------------------------------------------------


@cache
def dtype_of(name: str) -> torch.dtype:
    """torch's dtype of that name. Raises BadShard if this torch has none."""
    dtype = getattr(torch, name, None)
    if not isinstance(dtype, torch.dtype):
        raise BadShard(f"its sidecar names a dtype that this torch does not have: {name!r}")
    return dtype


@lru_cache(maxsize=1024)  # the layers of a model are alike
def _bytes_of_chunk(offsets: tuple[int, ...], sizes: tuple[int, ...], shape: tuple[int, ...], dtype: str) -> int | None:
    """None if it does not lie in a tensor of `shape`."""
    return prod(sizes) * dtype_of(dtype).itemsize if lies_in(offsets, sizes, shape) else None


def _check(item: Item, files: Sequence[DataFile]) -> None:
    """An item must lie in its file and in its tensor, and be as long as its elements."""
    size = files[item.file].size if 0 <= item.file < len(files) else -1
    good = item.at >= 0 and 0 < item.length <= size - item.at
    if good and item.offsets is not None:
        good = (
            item.nbytes == _bytes_of_chunk(item.offsets, item.sizes, item.shape, item.dtype)
            and item.at <= item.data_at <= item.at + item.length - item.nbytes
        )
    if not good:
        raise BadShard(f"invalid metadata for {item.fqn} in the shard's sidecar: {item}")
