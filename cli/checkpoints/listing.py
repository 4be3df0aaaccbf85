"""Lists the checkpoints of both tiers, as a table or as JSON.

On the durable tier each directory is one checkpoint. On the local tier a checkpoint's shards are spread over the
directories of several nodes. If each node has its own disk, only one node's shards are visible, which is not damage.
"""

import json
import os
import re
from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec
from msgspec.structs import replace

from ...checkpoint_io.directory.catalog import scan_durable
from ...checkpoint_io.directory.local_scan import scan_local
from ...checkpoint_io.directory.private_listing import implied_directories
from ...checkpoint_io.directory.training_file import IN_HOME, is_copy, read_training
from ...checkpoint_io.format.marks import CERTIFIED, KEEP, read_abandonment
from ...checkpoint_io.format.names import DCP_METADATA, SUPERSEDED
from ...checkpoint_io.format.shards import read_manifest
from ...checkpoint_io.format.sidecar import BadFormat
from ...checkpoint_io.storage.commits.found import FoundKind, FoundSave, age_s
from ...checkpoint_io.storage.commits.rename.untracked import scan_untracked
from ...checkpoint_io.storage.commits.stores import checkpoint_at, checkpoint_store
from ...checkpoint_io.storage.location import Location, storage
from ...protocol.checkpoints import SaveId, Tier, abandoned_by_rollback
from ...protocol.divergence import Divergence, last_good_step
from ...protocol.host.text import counted, size
from ...protocol.training import NO_ID, training_id_of
from ..printing import print_note

HEADERS = ("step", "tier", "size", "complete", "verified", "certified", "world", "replicas", "age", "folder")
NUMBERS = frozenset({"step", "size", "world", "replicas", "age"})
"""Columns that are aligned to the right."""
_REPLACED = re.compile(r"(?P<kind>abandoned|replaced|kept|(kept\d+_)?iter)_(?P<step>\d{7,18})(_\d+)?")
"""The names in `SUPERSEDED`. Those with `iter` are from releases before 0.12."""


class Row(msgspec.Struct, kw_only=True):
    """One checkpoint on one storage tier, as listed by `perdure checkpoints`."""

    step: int
    save: SaveId | None
    tier: Tier
    kind: FoundKind
    found: tuple[FoundSave, ...]
    """Catalog entries: one on the durable tier, one per shard on the local tier."""
    directories: tuple[Location, ...]
    """Directories: one on the durable tier, one per node on the local tier."""
    nbytes: int
    complete: bool
    """Whether a job could resume from the files that are visible on this host."""
    damaged: bool
    """Whether the checkpoint was once complete but is no longer valid."""
    why: str
    """The reason why the checkpoint is damaged or incomplete, otherwise empty."""
    world_size: int
    age: float
    """Seconds since the checkpoint was committed, or else since any of its files was modified."""
    replicas: int | None = None
    """The number of nodes that hold the least replicated shard; None on the durable tier."""
    verified: bool | None = None
    """Whether all bytes match their digests; None if they were not read."""
    certified: bool = False
    """Whether parameter replicas kept agreeing for a while after this step. Known only on the durable tier."""
    problems: tuple[str, ...] = ()
    """The problems that verification found."""
    is_foreign: bool = False
    """Whether this local checkpoint belongs to another training than that of the listed durable directory."""
    is_abandoned: bool = False
    """Whether a rollback has left the checkpoint's branch."""
    is_repetition: bool = False
    """Whether the checkpoint's attempt is one of `TrainingRecord.repeating`."""
    divergence: Divergence | None = None
    """Set if the loss of the checkpoint's resilient function has stopped being finite, and has not recovered."""
    is_standby: bool = False
    """Whether it is a `standby_*` beside Megatron's checkpoints."""
    is_implied: bool = False
    """Whether it is in the directory that `replication` implies, and the command was not given that directory."""

    @property
    def is_kept(self) -> bool:
        """Whether the checkpoint is exempt from retention."""
        return any(each.is_kept for each in self.found)

    @property
    def is_extra(self) -> bool:
        """Whether the checkpoint is marked as one that displaces no regular one."""
        return any(each.is_extra for each in self.found)

    @property
    def is_resume_only(self) -> bool:
        """Whether the checkpoint is marked as an extra one beside those that the script alone chooses."""
        return any(each.is_resume_only for each in self.found)

    @property
    def good(self) -> bool:
        return not self.damaged and self.verified is not False

    @property
    def name(self) -> str:
        """The checkpoint's directory, relative to that of its tier if the user has named that."""
        directory = self.directory
        if self.tier is Tier.LOCAL:
            name = str(directory) if self.is_implied else f"{directory.parent.name}/{directory.name}"
            if len(self.directories) > 1:
                name += f" (+{len(self.directories) - 1})"
            return name
        if directory.parent.name == SUPERSEDED:
            return f"{SUPERSEDED}/{directory.name}"
        has_name = self.kind is FoundKind.COMMITTED and not self.found[0].set_aside
        if has_name or directory == self.final_name:
            return self.final_name.name
        return f"{self.final_name.name}/{directory.name}"

    @property
    def final_name(self) -> Location:
        """The entry of `roots[0]` that is or contains `directory`."""
        return checkpoint_at(self.directory).final_name(self.step)

    @property
    def roots(self) -> list[Location]:
        """The directories that contain the checkpoint's name, and that a job may own."""
        parents = [checkpoint_at(directory).final_name(self.step).parent for directory in self.directories]
        return [parent.parent if parent.name == SUPERSEDED else parent for parent in parents]

    @property
    def directory(self) -> Location:
        """The first of the checkpoint's directories; there always is one."""
        return self.directories[0]


# ---- scanning -------------------------------------------------------------------------------------------------

CHECKED_RANKS = 128
"""Listing checks the files of a checkpoint with up to this many ranks. Those of 8,192 ranks would take 20 s each."""


def read_rows(save: Location | None, local: Path | None, *, trusts_large: bool = False) -> list[Row]:
    """Return the checkpoints in the durable directory `save` and the local directory `local`, oldest step first.

    A tier whose directory is None is skipped. Raises OSError if a directory cannot be read.
    trusts_large: the manifest vouches for the shards of a durable checkpoint with more than CHECKED_RANKS ranks.
    """
    durable: list[Row] = []
    if save is not None:
        founds = _scan_trusting_large(save) if trusts_large else scan_durable(save)
        durable = [durable_row(found) for found in founds if found.step >= 0]
    own = [] if local is None else local_rows(local)
    if save is not None:
        try:
            mark_unused([*durable, *own], save)
        except BadFormat as error:  # the checkpoints can still be listed
            print_note("checkpoints", str(error))
    return sorted([*durable, *own], key=lambda row: (row.step, row.tier.value, row.save or SaveId(0, 0, 0)))


def _scan_trusting_large(save: Location) -> list[FoundSave]:
    store = checkpoint_store(save)
    founds = store.scan(reads_shards=False)
    large = {found.step for found in founds if found.world_size > CHECKED_RANKS}
    if not large:
        return store.scan()
    small = {found.step for found in founds} - large
    return [found for found in founds if found.step in large] + store.scan(small)


def standby_rows(save: Location) -> list[Row]:
    """Return the `standby_*` in `save`, oldest step first. They are only listed and verified."""
    rows = [replace(durable_row(found), is_standby=True) for found in reversed(scan_untracked(save))]
    with suppress(BadFormat):
        mark_unused(rows, save)
    return rows


def replaced_rows(save: Location) -> list[Row]:
    """Return the abandoned checkpoints that the Megatron adapter has moved aside. They are only listed and pruned."""
    rows: list[Row] = []
    superseded = storage(save / SUPERSEDED).mounted_path()
    if superseded is None:
        return rows
    for directory in sorted(superseded.glob("*")):
        name = _REPLACED.fullmatch(directory.name)
        if name is None or not directory.is_dir():
            continue
        if name["kind"] == "abandoned" or read_abandonment(directory) is not None:
            is_kept = (directory / KEEP).exists()
            found = FoundSave(
                kind=FoundKind.FOREIGN, path=directory, step=int(name["step"]), complete=True, is_kept=is_kept
            )
            rows.append(replace(durable_row(found), is_abandoned=True))
    return rows


def implied_rows(save: Location, local: Path | None) -> list[Row]:
    """Return this machine's checkpoints in the implied tier of `save`, unless that is `local`. They are only listed."""
    rows: list[Row] = []
    for directory in implied_directories(save):
        if directory != local:
            with suppress(FileNotFoundError):  # its job has just ended
                rows += (replace(row, is_implied=True) for row in local_rows(directory))
    with suppress(BadFormat):
        mark_unused(rows, save)
    return sorted(rows, key=lambda row: row.step)


def mark_unused(rows: Sequence[Row], save: Location) -> None:
    """Mark the checkpoints that a job with the durable directory `save` would not resume from, and divergences."""
    file = read_training(save / IN_HOME)
    record = file.training if file else None
    divergences = {each.function: each for each in record.divergences} if record else {}
    # The local checkpoints that the record of a copy lists are those of the original.
    lacks_local = record is not None and any(row.tier is Tier.LOCAL for row in rows) and is_copy(save, record)
    for row in rows:
        row.divergence = divergences.get(row.found[0].function)
        if row.tier is Tier.DURABLE and not row.found[0].unsure:
            row.is_abandoned = read_abandonment(row.directory) is not None
        if row.save is None:
            continue
        is_own = record.owns(row.save.attempt_id) if record else training_id_of(row.save.attempt_id) == NO_ID
        if row.tier is Tier.LOCAL and (lacks_local or not is_own):
            row.is_foreign = True
        elif record is not None:
            if record.rollbacks:  # the marks follow the record, and may be behind it
                row.is_abandoned = record.abandons(row.step, row.save.attempt_id, row.found[0].function)
            row.is_repetition = row.save.attempt_id in record.repeating


def left_behind(rows: Sequence[Row]) -> set[SaveId]:
    """Return the checkpoints among `rows` that a later job has abandoned by saving a lower step."""
    repeating = {row.save.attempt_id for row in rows if row.save is not None and row.is_repetition}
    return abandoned_by_rollback((row.save for row in rows if row.save is not None), repeating=repeating)


def last_good(rows: Iterable[Row], divergence: Divergence) -> int | None:
    """Return the step of the last good checkpoint among `rows`, as the job's retention would choose it."""
    own = (row for row in rows if row.divergence == divergence and not (row.is_foreign or row.is_abandoned))
    return last_good_step((row.step for row in own), divergence.step)


def durable_row(found: FoundSave) -> Row:
    known = found.kind is FoundKind.COMMITTED and found.nbytes
    nbytes, age = (found.nbytes, found.age) if known else measure(found.path)
    index = storage(found.path / DCP_METADATA).mounted_path()
    if index is not None and found.kind is not FoundKind.SAVING:
        with suppress(OSError):  # a mark changes the time of the directory
            age = age_s(index.stat().st_mtime)
    # A bad checkpoint that was renamed to make room for a good one of the same step needs no attention.
    superseded = found.kind is FoundKind.OTHER and found.bad
    return Row(
        step=found.step,
        save=found.save,
        tier=Tier.DURABLE,
        kind=found.kind,
        found=(found,),
        directories=(found.path,),
        nbytes=nbytes,
        complete=found.usable,
        damaged=not found.usable and found.kind is not FoundKind.SAVING and not superseded,
        why=found.why,
        world_size=found.world_size,
        age=age,
        certified=found.certified,
    )


def single_row(directory: Location, problems: Sequence[str]) -> Row:
    """Describe a committed checkpoint of any name, given the problems that its verification has found."""
    found = FoundSave(kind=FoundKind.COMMITTED, path=directory, complete=not problems, why=next(iter(problems), ""))
    with suppress(OSError, BadFormat):  # that is one of the problems
        manifest = read_manifest(directory)
        found = replace(found, save=manifest.save, step=manifest.step, world_size=manifest.world_size)
    row = durable_row(found)
    row.verified, row.problems, row.certified = not problems, tuple(problems), (directory / CERTIFIED).exists()
    return row


def local_rows(local: Path) -> list[Row]:
    with os.scandir(local) as entries:
        nodes = sorted(entry.name for entry in entries if entry.is_dir())
    saves: dict[SaveId, list[FoundSave]] = {}
    for node in nodes:
        for found in scan_local(local, node):
            if found.save is not None:
                saves.setdefault(found.save, []).append(found)
    return [local_row(save, founds) for save, founds in saves.items()]


def local_row(save: SaveId, founds: list[FoundSave]) -> Row:
    directories = tuple(
        dict.fromkeys(each.path.parent if each.kind is FoundKind.SHARD else each.path for each in founds)
    )
    world = max(each.world_size for each in founds)
    shards = [found for found in founds if found.kind is FoundKind.SHARD]
    usable = [shard for shard in shards if shard.usable]
    copies = Counter(shard.rank for shard in usable)
    bytes_by_rank = {shard.rank: shard.nbytes for shard in usable}
    missing = [rank for rank in range(world) if not copies[rank]]
    problems = [f"rank {shard.rank} on {shard.node}: {shard.why}" for shard in shards if not shard.usable]
    if missing:
        shown = ", ".join(map(str, missing[:8])) + (", ..." if len(missing) > 8 else "")
        problems.append(f"{len(missing)} of {counted(world, 'shard')} not here (rank {shown})")
    measured = [measure(directory) for directory in directories]
    complete = world > 0 and not missing
    return Row(
        step=save.step,
        save=save,
        tier=Tier.LOCAL,
        kind=FoundKind.SHARD if shards else FoundKind.OTHER,
        found=tuple(founds),
        directories=directories,
        nbytes=sum(bytes_by_rank.values()) or sum(nbytes for nbytes, _ in measured),
        complete=complete,
        damaged=len(usable) < len(shards),
        why="; ".join(problems) or ("" if complete else founds[0].why),
        world_size=world,
        age=min(age for _, age in measured),
        replicas=min((copies[rank] for rank in range(world)), default=None),
    )


def measure(directory: Location) -> tuple[int, float]:
    """Return the total bytes of a directory's files, and the seconds since the latest modification."""
    nbytes, modified = storage(directory).measure()
    return nbytes, age_s(modified)


# ---- output ---------------------------------------------------------------------------------------------------


def steps_of(rows: Iterable[Row]) -> str:
    steps = sorted({row.step for row in rows if row.complete})
    shown = ", ".join(map(str, steps[-10:]))
    return f"complete steps: {'..., ' if len(steps) > 10 else ''}{shown}" if steps else "no step is complete"


def table(rows: Sequence[Row]) -> list[str]:
    """Format checkpoints as a table: a header line, then one line per checkpoint."""
    cells = [HEADERS, *map(cells_of, rows)]
    columns: list[list[str]] = []
    for column in zip(*cells, strict=True):
        width = max(map(len, column))
        pad = str.rjust if column[0] in NUMBERS else str.ljust
        columns.append([pad(cell, width) for cell in column])
    return ["  ".join(line).rstrip() for line in zip(*columns, strict=True)]


def cells_of(row: Row) -> tuple[str, ...]:
    return (
        str(row.step),
        row.tier.value,
        size(row.nbytes),
        completeness(row),
        {None: "-", True: "yes", False: "NO"}[row.verified],
        "yes" if row.certified else "-",
        str(row.world_size or "?"),
        "-" if row.replicas is None else str(row.replicas),
        span(row.age),
        row.name,
    )


def completeness(row: Row) -> str:
    if not row.complete:
        return f"{'BAD' if row.damaged else 'no'}: {row.why}"
    parts = ["yes"]
    if row.is_kept:
        parts.append("kept")
    if row.is_standby:
        parts.append("standby")
    elif row.is_extra:
        parts.append("extra")
    if row.is_foreign:
        parts.append("but of another training")
    elif row.is_abandoned:
        parts.append("but abandoned by a rollback")
    elif row.why:
        parts.append(f"but {row.why}")
    return ", ".join(parts)


def encode(rows: Iterable[Row], only_listed: Sequence[Row] = ()) -> list[str]:
    """Return one line of JSON per checkpoint. The `only_listed` are inside the last, because programs select a line."""
    lines = [described(row) for row in rows]
    standbys = [described(row) for row in only_listed if row.is_standby]
    implied = [described(row) for row in only_listed if row.is_implied]
    if lines and standbys:
        lines[-1]["standbys"] = standbys
    if lines and implied:
        lines[-1]["implied"] = implied
    return [json.dumps(line) for line in lines]


def described(row: Row) -> dict[str, object]:
    return {
        "step": row.step,
        "epoch": None if row.save is None else f"{row.save.attempt_id:x}",
        "round": None if row.save is None else row.save.round,
        "tier": row.tier.value,
        "bytes": row.nbytes,
        "complete": row.complete,
        "damaged": row.damaged,
        "why": row.why,
        "verified": row.verified,
        "certified": row.certified,
        "kept": row.is_kept,
        "extra": row.is_extra,
        "abandoned": row.is_abandoned,
        "problems": list(row.problems),
        "world_size": row.world_size or None,
        "replicas": row.replicas,
        "age_s": round(row.age, 3),
        "folders": [str(directory) for directory in row.directories],
    }


def span(seconds: float) -> str:
    """Format a duration with a single unit, such as `5 min`."""
    for limit, unit, length in ((100, "s", 1), (100 * 60, "min", 60), (48 * 3600, "h", 3600)):
        if seconds < limit:
            return f"{seconds / length:.0f} {unit}"
    return f"{seconds / 86400:.0f} d"
