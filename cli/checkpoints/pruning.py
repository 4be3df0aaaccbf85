"""Selects and deletes checkpoints for `perdure checkpoints prune`.

Rules:
1. The newest complete checkpoint of each tier is never deleted.
2. One node's local directory cannot show whether a checkpoint is complete, so one valid shard counts as complete.
   Because the other shards may be lost, the newest checkpoint with all shards visible is kept too.
3. Unfinished checkpoints are deleted after an hour without writes, unless only their final rename is missing, which the
   next job performs.
4. A checkpoint that is marked as bad, or to be kept, is deleted only if its step is given explicitly. So is a durable
   one of a multiple of `save_retain_interval`, which lacks the mark if it was saved without that setting.
5. Files that perdure did not write are never deleted, except inside a checkpoint in Megatron's format.
6. On the local tier these rules apply to each training. If `save` is given, only its own training is pruned.
7. An extra checkpoint, such as a rescue or a final copy, never displaces a regular one.
8. While the training's loss is not finite, each tier keeps its last good checkpoint, unless that step is given.
9. `--abandoned` deletes what a rollback has abandoned, whatever its other marks and its writer, if the training has
   another checkpoint. It leaves those to whose branch the training may have returned without removing their marks.
"""

from collections.abc import Sequence

from ...checkpoint_io.directory.prune import prune
from ...checkpoint_io.format.keep_mark import CheckpointKept, unkeep
from ...checkpoint_io.format.marks import read_abandonment
from ...checkpoint_io.format.names import SUPERSEDED, committed_name
from ...checkpoint_io.format.origin import read_origin
from ...checkpoint_io.format.shards import is_unsure, read_uncommitted
from ...checkpoint_io.format.sidecar import BadFormat
from ...checkpoint_io.storage.commits.found import FoundKind
from ...checkpoint_io.storage.commits.rename.delete import delete_checkpoint
from ...checkpoint_io.storage.commits.tracker import read_tracker
from ...checkpoint_io.storage.location import Location, storage
from ...protocol.checkpoints import Tier, is_milestone
from ...protocol.host.text import first_few, shell_word, size
from ...protocol.training import NO_ID, training_id_of
from ..printing import CommandError
from .listing import Row, last_good, left_behind, read_rows, replaced_rows

STEPS_SHOWN = 20
UNDER_WAY_S = 3600.0
"""An unfinished checkpoint that was modified within this many seconds may still be in progress."""


def outdated(rows: Sequence[Row], keep: int, retain_interval: int | None = None) -> list[Row]:
    """Return the checkpoints to delete: each tier's complete ones but the `keep` newest, and stale unfinished ones."""
    to_delete: list[Row] = []
    for tier in Tier:
        mine = [row for row in rows if row.tier is tier and not row.is_foreign]
        kept = newest([row for row in mine if not row.is_kept], keep)
        kept |= newest([row for row in mine if not row.is_kept and not row.is_extra], keep)
        kept |= last_good_steps(mine)
        if tier is Tier.DURABLE:
            kept |= {row.step for row in mine if is_milestone(row.step, retain_interval)}
        to_delete += [row for row in mine if resumable(row) and row.step not in kept and not row.is_kept]
        to_delete += [row for row in mine if unfinished(row) and row.age > UNDER_WAY_S and not awaits_commit(row)]
    return to_delete


def newest(rows: Sequence[Row], count: int) -> set[int]:
    """Return the steps of a tier's `count` newest checkpoints, and of the newest with all shards visible.

    Each resilient function is counted separately, because a restarted job needs the checkpoints of all of them.
    """
    good = [row for row in rows if resumable(row)]
    steps: set[int] = set()
    for series in set(map(series_of, good)):
        mine = [row for row in good if series_of(row) == series]
        left = left_behind(mine)
        mine.sort(key=lambda row: (not row.is_abandoned, row.save not in left, row.step))
        steps.update(list(dict.fromkeys(row.step for row in mine))[-count:])
        steps.update([row.step for row in mine if row.complete][-1:])
    return steps


def last_good_steps(rows: Sequence[Row]) -> set[int]:
    """Return the steps that a tier keeps for divergences. As in `newest`, shards may be out of sight."""
    steps: set[int | None] = set()
    for divergence in {row.divergence for row in rows if row.divergence is not None}:
        steps.add(last_good(filter(resumable, rows), divergence))
        steps.add(last_good((row for row in rows if row.complete), divergence))
    return {step for step in steps if step is not None}


def series_of(row: Row) -> tuple[int, int]:
    """Return the resilient function of a checkpoint and, on the local tier, the ID of its training."""
    return row.found[0].function, training_id_of(row.save.attempt_id) if row.save and row.tier is Tier.LOCAL else NO_ID


def abandoned(rows: Sequence[Row], save: Location) -> list[Row]:
    """Return what rule 9 deletes among `rows` and in `SUPERSEDED`. Raises CommandError, BadFormat, OSError."""
    tracked = read_tracker(save) or 0
    first_step = read_origin(save / committed_name(tracked)).first_step
    chosen = [row for row in rows if row.is_abandoned and not _may_be_on_branch(row, tracked, first_step)]
    chosen = [row for row in chosen if not any(found.is_uploaded for found in row.found)]
    chosen += replaced_rows(save)
    if chosen and not any(row.tier is Tier.DURABLE and row.complete and not row.is_abandoned for row in rows):
        fix = "go back to one of them with `perdure rollback`, or delete them by hand"
        raise CommandError(f"{save} has only abandoned checkpoints, so nothing was deleted: {fix}")
    return chosen


def _may_be_on_branch(row: Row, tracked: int, first_step: int) -> bool:
    """first_step: where Megatron's own `ckpt_step`, which changes no mark, may have let the training continue."""
    if row.tier is Tier.LOCAL:
        return False
    if row.step <= first_step or row.name == committed_name(tracked):  # a user may have edited the tracker file
        return True
    if row.save is not None:
        return False
    mark = read_abandonment(row.directory, verifies=True)
    # A return of release 0.11, whose marks have no branch, has removed only the mark of its own step.
    return mark is None or (mark.branch == 0 and row.step < tracked)


def describe_abandoned(save: Location) -> str | None:
    """Return a line about the abandoned checkpoints in `save`, if it has any. Raises CommandError, OSError."""
    rows = [row for row in abandoned(read_rows(save, None, trusts_large=True), save) if not unfinished(row)]
    if not rows:
        return None
    rows.sort(key=lambda row: (not row.is_kept, row.step))
    steps = [f"{row.step} (kept)" if row.is_kept else str(row.step) for row in rows]
    total = size(sum(row.nbytes for row in rows))
    command = f"perdure checkpoints prune --abandoned --yes --save {shell_word(str(save))}"
    return f"abandoned checkpoints ({total}): {first_few(steps, STEPS_SHOWN)}; to delete them, run `{command}`"


def chosen_for_step(rows: Sequence[Row], step: int) -> tuple[list[Row], str]:
    """Return the checkpoints of `step` that may be deleted, and the reasons for keeping the others."""
    there = [row for row in rows if row.step == step]
    if not there:
        return [], f"there is no checkpoint of step {step}"
    reasons: list[str] = []
    to_delete: list[Row] = []
    for row in there:
        if not written_by_perdure(row):
            reasons.append(f"{row.name} was not written by perdure: delete it by hand")
            continue
        if row.is_foreign:
            reasons.append(f"{row.name} belongs to another training: pass that training's --save, or only --local")
        elif resumable(row) and row.step in newest([each for each in rows if each.tier is row.tier], 1):
            reasons.append(
                f"{row.name} is the newest complete checkpoint of the {row.tier.value} tier, which is never deleted"
            )
        elif unfinished(row) and row.age <= UNDER_WAY_S:
            reasons.append(f"{row.name} was written to within the last hour and may still be in progress")
        else:
            to_delete.append(row)
    return to_delete, "; ".join(reasons)


def resumable(row: Row) -> bool:
    """Whether a job could resume from the checkpoint `row`, possibly with shards from other nodes."""
    if row.kind is FoundKind.FOREIGN:
        return False
    return row.complete or (row.tier is Tier.LOCAL and any(found.usable for found in row.found))


def written_by_perdure(row: Row) -> bool:
    if any(found.is_uploaded for found in row.found):
        return False
    superseded = row.tier is Tier.DURABLE and any(found.bad for found in row.found)
    return row.tier is Tier.LOCAL or row.kind in (FoundKind.COMMITTED, FoundKind.SAVING) or superseded


def unfinished(row: Row) -> bool:
    return row.kind is FoundKind.SAVING or (row.tier is Tier.LOCAL and not resumable(row) and not row.damaged)


def awaits_commit(row: Row) -> bool:
    """Whether an uncommitted checkpoint has all its shards, or might have because they are unreadable right now."""
    if row.kind is not FoundKind.SAVING or row.save is None:
        return False
    try:
        return bool(read_uncommitted(row.directory, row.save))
    except (OSError, BadFormat) as error:
        return is_unsure(error)


def delete(row: Row, save: Location | None) -> list[str]:
    """Delete a checkpoint and return the error messages. One that was marked as kept after its listing stays."""
    if row.is_kept:
        unkeep(row.directory)
    try:
        return _delete(row, save)
    except CheckpointKept:
        return [f"{row.name} was not deleted, because it has just been marked as kept"]


def _delete(row: Row, save: Location | None) -> list[str]:
    shares_its_name = row.kind is FoundKind.COMMITTED or row.directory != row.final_name  # with others of its step
    if shares_its_name and row.save is not None and save is not None:
        late: list[str] = []
        return prune(save, row.save, row.tier, warn=late.append) + late
    mounted = storage(row.directory).mounted_path()
    if row.is_abandoned and row.tier is Tier.DURABLE and row.save is None:  # Megatron's, which is deleted whole
        if row.directory.parent.name != SUPERSEDED and read_abandonment(row.directory) is None:
            return [f"{row.name} was not deleted, because it has just been saved again"]
        return storage(row.directory).delete()
    if row.tier is Tier.DURABLE and row.kind is not FoundKind.SAVING and mounted is not None:
        return delete_checkpoint(mounted, row.step)
    return [problem for directory in row.directories for problem in storage(directory).delete()]
