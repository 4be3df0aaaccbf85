"""Chooses what `perdure checkpoints prune` deletes, and deletes it.

The newest complete save of each tier is never deleted. On the local tier one node's folder does not show whether a save
is complete, so there one good shard is enough; since the rest may be nowhere, the newest save that has all its shards
here stays too. Unfinished saves are deleted if they were not written to for an hour, but not those that lack only their
final name, which the next job gives them; a save that is marked as bad only if its step is named; files that perdure
has not written never.
"""

from collections.abc import Sequence
from pathlib import Path

from ...checkpoint_io.folder.catalog import FoundKind, is_unsure, read_unpublished
from ...checkpoint_io.folder.prune import prune
from ...checkpoint_io.format.sidecar import BadFormat
from ...protocol.checkpoints import Tier, left_behind
from ...protocol.host.files import delete_tree
from .listing import Row

UNDER_WAY_S = 3600.0
"""An unfinished save that has changed within so many seconds may be one under way."""


def outdated(rows: Sequence[Row], keep: int) -> list[Row]:
    """On each tier, all complete saves but those of the `keep` newest steps, and old unfinished ones."""
    doomed: list[Row] = []
    for tier in Tier:
        mine = [row for row in rows if row.tier is tier]
        kept = newest(mine, keep)
        doomed += [row for row in mine if counts(row) and row.step not in kept]
        doomed += [row for row in mine if unfinished(row) and row.age > UNDER_WAY_S and not lacks_its_name(row)]
    return doomed


def newest(rows: Sequence[Row], count: int) -> set[int]:
    """The steps of one tier's `count` newest saves, and of the newest one that is complete in what is visible here; of
    each resilient function, since a job that is started again needs them all."""
    good = [row for row in rows if counts(row)]
    steps: set[int] = set()
    for function in {row.found[0].function for row in good}:
        mine = [row for row in good if row.found[0].function == function]
        left = left_behind(row.save for row in mine if row.save is not None)
        mine.sort(key=lambda row: (row.save not in left, row.step))
        steps.update(list(dict.fromkeys(row.step for row in mine))[-count:])
        steps.update([row.step for row in mine if row.complete][-1:])
    return steps


def chosen_for_step(rows: Sequence[Row], step: int) -> tuple[list[Row], str]:
    """The saves of `step` that may be deleted, and why others may not."""
    there = [row for row in rows if row.step == step]
    if not there:
        return [], f"there is nothing of step {step}"
    reasons: list[str] = []
    doomed: list[Row] = []
    for row in there:
        if not ours(row):
            reasons.append(f"{row.name} was not written by perdure: delete it by hand")
            continue
        if counts(row) and row.step in newest([each for each in rows if each.tier is row.tier], 1):
            reasons.append(
                f"{row.name} is the newest complete one of the {row.tier.value} tier, which is never deleted"
            )
        elif unfinished(row) and row.age <= UNDER_WAY_S:
            reasons.append(f"{row.name} was written to within the last hour and may be a save under way")
        else:
            doomed.append(row)
    return doomed, "; ".join(reasons)


def counts(row: Row) -> bool:
    """Whether a job could resume from it, perhaps with shards of other nodes."""
    if row.kind is FoundKind.FOREIGN:
        return False
    return row.complete or (row.tier is Tier.LOCAL and any(found.usable for found in row.found))


def ours(row: Row) -> bool:
    gave_way = row.tier is Tier.DURABLE and any(found.bad for found in row.found)
    return row.tier is Tier.LOCAL or row.kind in (FoundKind.PUBLISHED, FoundKind.SAVING) or gave_way


def unfinished(row: Row) -> bool:
    return row.kind is FoundKind.SAVING or (row.tier is Tier.LOCAL and not counts(row) and not row.damaged)


def lacks_its_name(row: Row) -> bool:
    """Whether all shards of an unpublished save are written, or may be: they cannot be read now."""
    if row.kind is not FoundKind.SAVING or row.save is None:
        return False
    try:
        return bool(read_unpublished(row.folder, row.save))
    except (OSError, BadFormat) as error:
        return is_unsure(error)


def delete(row: Row, save: Path | None) -> list[str]:
    """Delete a save. Returns the errors, in words."""
    if row.kind is FoundKind.PUBLISHED and row.save is not None and save is not None:
        late: list[str] = []
        return prune(save, row.save, row.tier, warn=late.append) + late
    return [each for folder in row.folders for each in delete_tree(folder)]
