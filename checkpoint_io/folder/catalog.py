"""What lies in a folder of checkpoints, and which of it is whole.

Nothing is trusted by its name: a published save counts as complete when its manifest is intact, its sidecars are those
that the manifest names, and every file has its size; a local shard when its sidecar is intact and its files have their
sizes. What the bytes are is for `verify`, and for whoever reads them. Anything else is listed with the reason why it
does not count. Marked as bad means: a text file `BAD` (of one shard: `BAD-<rank>`) says why; nothing is deleted for it.

Others write and delete in these folders at the same time. What vanishes meanwhile is left out. A file system that fails
to answer is no evidence against a save: that is listed as `unsure`, and nobody is told that it is bad. Only a root
folder that cannot be listed raises OSError.
"""

import errno
import os
import re
import time
from collections.abc import Callable, Iterable, Iterator
from enum import Enum
from functools import partial
from pathlib import Path
from typing import Generic, NamedTuple, TypeVar

import msgspec

from ...protocol.checkpoints import SaveEvent, SaveId, SaveReport, Tier, left_behind
from ...protocol.host.files import TRASH, sync_folder, write_atomic
from ...protocol.host.threads import ThreadsIfAny
from ..format.checksums import Checksums
from ..format.names import (
    DCP_METADATA,
    MANIFEST,
    bad_save,
    data_name,
    local_save,
    published_name,
    published_step,
    published_steps,
    saving_save,
    sidecar_name,
)
from ..format.sidecar import (
    BadFormat,
    Manifest,
    PackedSidecar,
    Sidecar,
    SidecarT,
    decode_manifest,
    decode_with_digest,
    digest_of_save,
)

BAD = "BAD"
CERTIFIED = "CERTIFIED"
"""A file in a published save that is certified."""
THREADS = 8
"""Reading many small files is waiting, on a shared file system."""
_BATCH = 128
"""Sidecars that are read before the first of them is decoded."""

_T = TypeVar("_T")
_R = TypeVar("_R")
_SIDECAR = re.compile(r"__(\d{1,9})\.shard")


class FoundKind(str, Enum):
    PUBLISHED = "published"
    """`iter_N` of the durable tier, written by perdure."""
    SAVING = "saving"
    """Being written there, or left over."""
    FOREIGN = "foreign"
    """`iter_N` with DCP's `.metadata` and no sign of perdure: written by `dcp.save` or Megatron. Its metadata is a
    pickle: reading it needs the user's trust."""
    SHARD = "shard"
    """One rank's part of a save on the local tier."""
    OTHER = "other"
    """None of these."""


class FoundSave(msgspec.Struct, frozen=True, kw_only=True):
    """path: of a shard: its sidecar; else the folder.
    save: None where it cannot be told.
    step, rank: -1 where there is none.
    node: of a shard.
    function: which of its job's resilient functions saved it.
    nbytes: of data files.
    digest: of the sidecar, or of all of the save's.
    complete: nothing of it is missing.
    bad: marked so.
    certified: marked so; see `controller/core/saves/certified.py`.
    unsure: not complete, but only because something could not be read: it may be fine.
    why: it is not complete, or is marked.
    age: seconds since it was last changed, by the wall clock: for people.
    """

    kind: FoundKind
    path: Path
    save: SaveId | None = None
    step: int = -1
    node: str = ""
    rank: int = -1
    world_size: int = 0
    function: int = 0
    nbytes: int = 0
    digest: bytes = b""
    complete: bool = False
    bad: bool = False
    certified: bool = False
    unsure: bool = False
    why: str = ""
    age: float = 0.0

    @property
    def usable(self) -> bool:
        return self.complete and not self.bad


# ---- shards ---------------------------------------------------------------------------------------------------


class ReadSidecar(NamedTuple, Generic[SidecarT]):
    """A sidecar that is intact.

    data: its file's bytes.
    digest: of these.
    """

    sidecar: SidecarT
    data: bytes
    digest: bytes


def read_sidecar(folder: Path, rank: int) -> ReadSidecar[Sidecar]:
    """Raises OSError, BadFormat."""
    return _proven((folder / sidecar_name(rank)).read_bytes(), rank, Sidecar)


def _proven(data: bytes, rank: int, kind: type[SidecarT]) -> ReadSidecar[SidecarT]:
    sidecar, digest = decode_with_digest(data, kind)
    if sidecar.rank != rank:
        raise BadFormat(f"{sidecar_name(rank)} is the sidecar of rank {sidecar.rank}")
    return ReadSidecar(sidecar, data, digest)


def check_sizes(folder: Path, sidecar: Sidecar | PackedSidecar) -> str:
    """Why the shard's data files cannot be whole; empty if they can. Raises OSError, other than for a missing file."""
    for number, file in enumerate(sidecar.files):
        name = data_name(sidecar.rank, number)
        try:
            size = os.stat(f"{folder}/{name}").st_size
        except FileNotFoundError:
            return f"{name} is missing"
        if size != file.size:
            return f"{name} has {size} bytes, its sidecar says {file.size}"
    return ""


def read_all(folder: Path, save: SaveId, world_size: int) -> Iterator[ReadSidecar[PackedSidecar]]:
    """The sidecars of all ranks, in order and one by one: those of ten thousand ranks would take gigabytes.

    Raises OSError or BadFormat for a shard that is not right, maybe after its sidecar was given: go on to the end.
    """
    # The threads only wait for the file system, and never while sidecars are decoded or used: taking turns at the GIL
    # was a third of the time of publishing.
    with ThreadsIfAny(THREADS) as threads:

        def for_each(ask: Callable[[_T], _R], about: list[_T]) -> list[_R]:
            if world_size <= THREADS:
                return [*map(ask, about)]
            share = -(-len(about) // THREADS)  # to hand a thread a task costs more than a file from the cache
            tasks = [threads.submit(list[_R], map(ask, about[at : at + share])) for at in range(0, len(about), share)]
            return [answer for task in tasks for answer in task.result()]

        for first in range(0, world_size, _BATCH):
            ranks = range(first, min(first + _BATCH, world_size))
            files = for_each(_read_whole, [f"{folder}/{sidecar_name(rank)}" for rank in ranks])
            shards: list[PackedSidecar] = []
            for rank, data in zip(ranks, files, strict=True):
                found = _of_save(data, rank, save, world_size)
                shards.append(msgspec.structs.replace(found.sidecar, items=(), held=(), checks={}))
                yield found
            for rank, why in zip(ranks, for_each(partial(check_sizes, folder), shards), strict=True):
                if why:
                    raise BadFormat(f"rank {rank}: {why}")


def _read_whole(path: str) -> bytes:
    with open(path, "rb", buffering=0) as file:  # fewer system calls, each of which is a turn at the GIL
        return file.readall()


def _of_save(data: bytes, rank: int, save: SaveId, world_size: int) -> ReadSidecar[PackedSidecar]:
    """Raises BadFormat unless `data` is that rank's sidecar of that save."""
    try:
        found = _proven(data, rank, PackedSidecar)
    except BadFormat as error:
        raise BadFormat(f"rank {rank}: {error}") from error
    sidecar = found.sidecar
    if sidecar.save != save or sidecar.world_size != world_size:
        raise BadFormat(
            f"rank {rank}: its shard belongs to {sidecar.save}, world size {sidecar.world_size}, not to {save}, world "
            f"size {world_size}"
        )
    return found


def read_unpublished(folder: Path, save: SaveId) -> list[SaveReport]:
    """A report of each shard of a save whose shards are all written, and which only lacks its final name.

    Raises OSError or BadFormat if there is more that it lacks.
    """
    ranks = [int(match[1]) for name in _names(folder) if (match := _SIDECAR.fullmatch(name))]
    if not ranks:
        raise BadFormat("no shard in it is finished")
    world_size = read_sidecar(folder, ranks[0]).sidecar.world_size
    if len(ranks) < world_size:  # known without reading those that are there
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
        for sidecar, _, digest in read_all(folder, save, world_size)
    ]


# ---- marks ----------------------------------------------------------------------------------------------------


def mark_bad(folder: Path, why: str, rank: int = -1) -> None:
    """Say that a save's folder, or one rank's shard in it, is unusable. The first reason stays. Raises OSError."""
    mark = folder / (BAD if rank < 0 else f"{BAD}-{rank}")
    if not mark.exists():
        write_atomic(mark, why.encode("utf-8", "replace") + b"\n")
        sync_folder(folder)


def mark_certified(root: Path, save: SaveId) -> None:
    """Mark `save`, which is published in `root`. Raises OSError, BadFormat."""
    folder = root / published_name(save.step)
    there = read_manifest(folder).save
    if there != save:
        raise BadFormat(f"{folder.name} has been replaced by {there}")
    write_atomic(folder / CERTIFIED, b"")
    sync_folder(folder)


def bad_mark(folder: Path, rank: int = -1) -> str | None:
    """Why the folder is marked as bad, or the rank's shard; None if it is not. One bad shard makes a save bad."""
    names = [BAD, f"{BAD}-{rank}"] if rank >= 0 else _bad_marks(folder)
    for name in names:
        try:
            return (folder / name).read_text(errors="replace").strip()[:1000] or "no reason given"
        except FileNotFoundError:
            continue
        except OSError as error:
            return f"{name} cannot be read: {error}"
    return None


def _bad_marks(folder: Path) -> list[str]:
    return [name for name in _names(folder) if name == BAD or re.fullmatch(BAD + r"-\d{1,9}", name)]


def _names(folder: Path) -> list[str]:
    """Raises OSError. Sorted."""
    with os.scandir(folder) as entries:
        return sorted(entry.name for entry in entries)


# ---- the durable tier -----------------------------------------------------------------------------------------


def read_manifest(folder: Path) -> Manifest:
    """Raises OSError, BadFormat."""
    return decode_manifest((folder / MANIFEST).read_bytes())


def is_unsure(error: Exception) -> bool:
    """Whether another try may end otherwise: what is missing or damaged will stay so."""
    return isinstance(error, OSError) and not isinstance(error, FileNotFoundError | NotADirectoryError)


def look_published(folder: Path) -> FoundSave | None:
    """What `iter_N` is; None if it is not there. Never raises OSError."""
    step = published_step(folder.name)
    found = FoundSave(kind=FoundKind.OTHER, path=folder, step=-1 if step is None else step)
    try:
        names = _names(folder)
        mark = bad_mark(folder)
        found = msgspec.structs.replace(found, age=_age(folder), certified=CERTIFIED in names)
    except FileNotFoundError:
        return None
    except OSError as error:
        return msgspec.structs.replace(found, why=f"cannot be read: {error}", unsure=is_unsure(error))
    if MANIFEST in names or any(_SIDECAR.fullmatch(name) for name in names):
        found = _checked(msgspec.structs.replace(found, kind=FoundKind.PUBLISHED))
    elif DCP_METADATA in names:
        found = msgspec.structs.replace(found, kind=FoundKind.FOREIGN, complete=True, why="not written by perdure")
    else:
        found = msgspec.structs.replace(found, why="it has neither a manifest nor DCP's .metadata")
    if mark is not None:
        return msgspec.structs.replace(found, bad=True, why=mark)
    return found if found.complete or folder.exists() else None


def _checked(found: FoundSave) -> FoundSave:
    folder = found.path
    try:
        manifest = read_manifest(folder)
    except (OSError, BadFormat) as error:
        why = f"{MANIFEST} is missing" if isinstance(error, FileNotFoundError) else f"{MANIFEST}: {error}"
        return msgspec.structs.replace(found, save=whose(folder), why=why, unsure=is_unsure(error))
    save = manifest.save
    digest = bytes.fromhex(manifest.digest)
    found = msgspec.structs.replace(
        found,
        save=save,
        world_size=manifest.world_size,
        function=manifest.function or 0,
        nbytes=manifest.nbytes,
        digest=digest,
    )
    if manifest.step != found.step:
        return msgspec.structs.replace(found, why=f"its {MANIFEST} belongs to step {manifest.step}")
    digests: list[bytes] = []
    checksums = Checksums()
    try:
        for each in read_all(folder, save, manifest.world_size):
            digests.append(each.digest)
            if manifest.version == 1:  # later formats are checked before they are published
                checksums.add(each.sidecar)
        (folder / DCP_METADATA).stat()
    except (OSError, BadFormat) as error:
        return msgspec.structs.replace(found, why=str(error), unsure=is_unsure(error))
    if digest_of_save(digests) != digest:
        return msgspec.structs.replace(found, why=f"its sidecars do not match {MANIFEST}")
    why = checksums.lost()
    return msgspec.structs.replace(found, complete=not why, why=why)


def whose(folder: Path) -> SaveId | None:
    """Which save a published folder is of: by its manifest, else by the first sidecar that can be read."""
    try:
        return read_manifest(folder).save
    except (OSError, BadFormat):
        pass
    try:
        names = _names(folder)
    except OSError:
        return None
    for name in names:
        try:
            if match := _SIDECAR.fullmatch(name):
                return read_sidecar(folder, int(match[1])).sidecar.save
        except (OSError, BadFormat):
            continue
    return None


def _age(path: Path) -> float:
    return max(0.0, time.time() - path.stat().st_mtime)


def _listed(root: Path, look: Callable[[Path], Iterable[FoundSave]]) -> list[FoundSave]:
    """What `look` says of every entry of `root`, newest step first. A root that is not there has none."""
    try:
        names = _names(root)
    except FileNotFoundError:
        return []
    found = [each for name in names for each in look(root / name)]
    return sorted(found, key=lambda each: (-each.step, each.save or SaveId(0, 0, 0), each.rank, each.path.name))


def scan_durable(save_dir: Path) -> list[FoundSave]:
    return _listed(save_dir, _look_durable)


def _look_durable(path: Path) -> list[FoundSave]:
    if not path.name.startswith(("iter_", TRASH)):
        return []  # the tracker, and whatever else people keep beside it
    if published_steps([path.name]):
        found = look_published(path)
        return [] if found is None else [found]
    try:
        age = _age(path)
    except OSError:
        return []
    if (save := saving_save(path.name)) is not None:
        why = "not committed: it is being written, or was left unfinished"
        return [FoundSave(kind=FoundKind.SAVING, path=path, save=save, step=save.step, age=age, why=why)]
    if (save := bad_save(path.name)) is not None:
        why = bad_mark(path) or "found bad, and replaced"
        return [FoundSave(kind=FoundKind.OTHER, path=path, save=save, step=save.step, age=age, bad=True, why=why)]
    why = "is being deleted" if path.name.startswith(TRASH) else "not a name that perdure uses"
    return [FoundSave(kind=FoundKind.OTHER, path=path, age=age, why=why)]


def newest_usable(save_dir: Path, *, good: SaveId | None = None, named: int | None = None) -> int | None:
    """The newest step that is published and good: the greatest, but for those that a later job has gone back behind.
    One of `dcp.save` counts. Looks no further than it must.

    good: a published save that is known to be good as long as it is there: nothing of it is read.
    named: the newest one, before that was published.

    Raises OSError, also when a newer one cannot be read just now.
    """
    steps = published_steps(_names(save_dir))
    if good is not None:
        if good.step == max(steps, default=None) and named in (None, good.step):
            return good.step  # there is no other to compare it with
        steps = [step for step in steps if step >= good.step or step == named]
    folders = {step: save_dir / published_name(step) for step in steps}
    saves = {step: good if good and step == good.step else whose(folder) for step, folder in folders.items()}
    left = left_behind(save for save in saves.values() if save is not None)
    for step in sorted(steps, key=lambda step: (saves[step] not in left, step), reverse=True):
        if good and step == good.step:
            return step
        found = look_published(folders[step])
        if found is not None and found.unsure and not found.bad:
            raise OSError(errno.EIO, f"{found.path} cannot be read now: {found.why}")
        if found is not None and found.usable:
            return step
    return None


# ---- the local tier -------------------------------------------------------------------------------------------


def scan_local(local_dir: Path, node: str) -> list[FoundSave]:
    """Every shard of the node, those of a save together."""
    return _listed(local_dir / node, lambda path: _look_local(path, node))


def _look_local(folder: Path, node: str) -> list[FoundSave]:
    if folder.name.startswith(".perdure-"):
        return []  # keys, claims and markers
    save = local_save(folder.name)
    if save is None:
        why = "is being deleted" if folder.name.startswith(TRASH) else "not a name that perdure uses"
        return [FoundSave(kind=FoundKind.OTHER, path=folder, node=node, why=why)]
    try:
        names = _names(folder)
    except FileNotFoundError:
        return []
    except OSError as error:
        why = f"cannot be read: {error}"
        return [FoundSave(kind=FoundKind.OTHER, path=folder, node=node, save=save, step=save.step, why=why)]
    ranks = [int(match[1]) for name in names if (match := _SIDECAR.fullmatch(name))]
    if not ranks:
        why = "no shard in it is finished"
        return [FoundSave(kind=FoundKind.OTHER, path=folder, node=node, save=save, step=save.step, why=why)]
    return [found for rank in ranks if (found := _look_shard(folder, save, rank, node)) is not None]


def _look_shard(folder: Path, save: SaveId, rank: int, node: str) -> FoundSave | None:
    path = folder / sidecar_name(rank)
    found = FoundSave(kind=FoundKind.SHARD, path=path, save=save, step=save.step, node=node, rank=rank)
    try:
        sidecar, _, digest = read_sidecar(folder, rank)
        why = check_sizes(folder, sidecar)
        if sidecar.save != save:
            why = f"its sidecar belongs to {sidecar.save}"
        age = _age(path)
        mark = bad_mark(folder, rank)
    except (OSError, BadFormat) as error:
        if not folder.exists():
            return None
        bad = bad_mark(folder, rank) is not None
        return msgspec.structs.replace(found, why=str(error), bad=bad, unsure=is_unsure(error))
    return msgspec.structs.replace(
        found,
        world_size=sidecar.world_size,
        function=sidecar.function,
        nbytes=sidecar.nbytes,
        digest=digest,
        age=age,
        complete=not why,
        bad=mark is not None,
        why=why if mark is None else mark,
    )


# ---- for the controller ---------------------------------------------------------------------------------------


def reports_of(founds: Iterable[FoundSave]) -> tuple[SaveReport, ...]:
    """What the controller is to know of them: what is usable, and that the rest of perdure's is bad, in case that it
    was told otherwise before. Unfinished and foreign ones are not reported, nor are those that could not be read."""
    reports: list[SaveReport] = []
    for each in founds:
        if (
            each.save is None
            or each.kind not in (FoundKind.PUBLISHED, FoundKind.SHARD)
            or (each.unsure and not each.bad)
        ):
            continue
        tier = Tier.LOCAL if each.kind is FoundKind.SHARD else Tier.DURABLE
        about = SaveReport(
            *(each.save, SaveEvent.BAD, tier, each.rank, each.node, each.world_size),
            digest=each.digest,
            why=each.why,
            function=each.function,
        )
        if each.usable:
            good = SaveEvent.WRITTEN if each.kind is FoundKind.SHARD else SaveEvent.PUBLISHED
            about = msgspec.structs.replace(about, event=good, nbytes=each.nbytes, why="")
        reports.append(about)
        if each.usable and each.certified:
            reports.append(SaveReport(each.save, SaveEvent.CERTIFIED, tier))
    return tuple(reports)
