"""Makes a directory of checkpoints follow the rollbacks in its training's record. All functions block on the storage.

One atomic write of that record makes a rollback take effect (`protocol/training.py`). The checkpoints that it has left
then get the mark `ABANDONED`, with either writer, and the tracker files name the remaining branch. So programs
that know no record, such as plain Megatron, follow the rollback too. The next job completes what a killed process has
left undone.

The record identifies perdure's checkpoints by their IDs. Megatron's have none, so they are marked once, by their steps.
"""

from collections.abc import Collection, Iterable
from contextlib import ExitStack, suppress
from pathlib import Path

from ...protocol.host.files import sync_directory
from ...protocol.training import TrainingRecord
from ..format.marks import ABANDONED, Abandonment, read_abandonment, write_abandonment
from ..format.names import DCP_METADATA, NON_PERSISTENT, ORIGIN_FILE, WHOLE_STATE, committed_name, committed_steps
from ..format.origin import read_origin
from ..format.shards import read_manifest, save_id_in
from ..format.sidecar import BadFormat
from ..storage.commits.found import FoundKind, FoundSave
from ..storage.commits.stores import checkpoint_store
from ..storage.commits.tracker import point_trackers, read_tracker, remove_trackers
from ..storage.interface import Guard, unguarded
from ..storage.location import Location, storage
from .catalog import files_of, update_tracker
from .training_file import record_in


def abandonment_notice(checkpoint: Location) -> str | None:
    """Return what a reader of the committed checkpoint with this name must know, if a rollback has abandoned it."""
    with suppress(OSError, BadFormat):  # the reader reports what is wrong with the checkpoint
        if _is_abandoned(checkpoint):
            return f"a rollback has abandoned {checkpoint}, so the training has not continued from it"
    return None


def _is_abandoned(checkpoint: Location) -> bool:
    directory = files_of(checkpoint)
    record = record_in(checkpoint.parent)
    if record is None or not record.rollbacks or save_id_in(directory) is None:
        return read_abandonment(directory) is not None
    manifest = read_manifest(directory)
    return record.abandons(manifest.step, manifest.save.attempt_id, manifest.function or 0)


# ---- perdure's checkpoints ------------------------------------------------------------------------------------


def mark_by_record(root: Location, record: TrainingRecord, guard: Guard = unguarded) -> None:
    """Give the mark to exactly those of perdure's checkpoints that `record` abandons. Raises OSError."""
    changes: list[tuple[FoundSave, int | None]] = []
    for found in checkpoint_store(root).scan(reads_shards=False):
        if found.kind is FoundKind.COMMITTED and found.save is not None and not found.is_unreadable:
            shared = record.shared_step(found.step, found.save.attempt_id, found.function)
            if (shared is not None) != (found.path / ABANDONED).exists():
                changes.append((found, shared))
    if changes and not _is_tracked_by_framework(root, record):
        update_tracker(root, guard=guard)  # first, so that a repeated call still finds the changes
    for found, shared in changes:
        guard()
        with suppress(OSError):  # it may be read-only or deleted, and the record suffices for perdure
            write_abandonment(found.path, None if shared is None else Abandonment(shared))
            if save_id_in(found.path) != found.save:  # a commit has just given its name to the new branch
                write_abandonment(found.path, None)


def _is_tracked_by_framework(root: Location, record: TrainingRecord) -> bool:
    if any(last.is_frameworks for last in record.rollbacks[-1:]):
        return True
    tracked = read_tracker(root)
    found = None if tracked is None else checkpoint_store(root).inspect(tracked)
    return found is not None and found.kind is FoundKind.FOREIGN


# ---- Megatron's checkpoints -----------------------------------------------------------------------------------


def finished_steps(root: Path) -> list[int]:
    """Return the steps in `root` that are not known to be unfinished, on any branch."""
    if not root.is_dir():
        return []
    tracked = read_tracker(root) or 0
    steps: list[int] = []
    for step in sorted(committed_steps(storage(root).names()), reverse=True):
        checkpoint = root / committed_name(step)
        if 0 < step <= tracked or (checkpoint / ORIGIN_FILE).exists() or (checkpoint / ABANDONED).exists():
            steps.append(step)
    return steps


def mark_by_step(save: Path, base: int, *, others: Iterable[Path] = (), spared: Collection[int] = ()) -> None:
    """Make Megatron continue from the step `base` in `save`. Before this raises OSError, it undoes its changes.

    others: further directories of Megatron, whose checkpoints a resume would prefer if they are later.
    spared: the steps that the new branch is saving.
    """
    newest = read_tracker(save)
    marks = _marks_in(save)
    branch = max((mark.branch for mark in marks.values() if mark is not None), default=0) + 1
    if (base_mark := marks.get(base)) is not None:
        left = Abandonment(base_mark.shared, branch)
    elif base <= (newest or 0):
        left = Abandonment(base, branch)
    else:  # beyond the tracker files, `ckpt_step` has left its branch at an unknown step
        left = Abandonment(0, branch)
    returning = {base, *_abandoned_ancestors(save, base, marks)}
    with ExitStack() as undo:
        _mark_after(save, left, {*returning, *spared}, undo)
        for root in {save / NON_PERSISTENT, save / WHOLE_STATE, *others}:
            tracked = read_tracker(root)
            _mark_after(root, left, spared, undo)
            if tracked is not None:
                undo.callback(point_trackers, root, tracked)
                remove_trackers(root)
                sync_directory(root)
        if newest is not None:
            undo.callback(point_trackers, save, newest)  # an error may come between the two files
        point_trackers(save, base)
        for step in sorted(returning):  # the base's mark goes last, so that a repeated call finds its branch
            _mark(save / committed_name(step), None, undo)
        undo.pop_all()


def _marks_in(root: Path) -> dict[int, Abandonment | None]:
    return {step: read_abandonment(root / committed_name(step)) for step in finished_steps(root)}


def _abandoned_ancestors(save: Path, base: int, marks: dict[int, Abandonment | None]) -> list[int]:
    """Return the abandoned steps from which the training had come to `base`, if that is abandoned too."""
    own = marks.get(base)
    if own is None:
        return []
    ancestors: list[int] = []
    for step, mark in marks.items():
        if mark is None or step >= base or mark.branch < own.branch:
            continue
        # A later rollback has left both what preceded the base, and what was saved after the base's branch was left.
        if mark.branch == own.branch or _saved_at(save, step) <= _saved_at(save, base):
            ancestors.append(step)
    return ancestors


def _saved_at(save: Path, step: int) -> float:
    try:
        return read_origin(save / committed_name(step)).created
    except BadFormat:
        return 0.0


def _mark_after(root: Path, left: Abandonment, spared: Collection[int], undo: ExitStack) -> None:
    for step, mark in _marks_in(root).items():
        if step <= left.shared or step in spared or (mark is not None and mark.shared <= left.shared):
            continue
        content = left if mark is None else mark._replace(shared=left.shared)
        with suppress(FileNotFoundError):  # retention may be deleting it
            _mark(root / committed_name(step), content, undo)


def _mark(checkpoint: Path, content: Abandonment | None, undo: ExitStack) -> None:
    earlier = read_abandonment(checkpoint)
    write_abandonment(checkpoint, content)
    undo.callback(write_abandonment, checkpoint, earlier)


def complete_marks(home: Location, record: TrainingRecord) -> None:
    """Mark Megatron's checkpoints if the process that has recorded the last rollback has not. Raises OSError."""
    path = storage(home).mounted_path()
    if path is None or record.unmarked_until is None:
        return
    base = record.rollbacks[-1].step
    has_trained_on = (read_tracker(path) or 0) > record.unmarked_until  # without perdure, on the other branch
    if not has_trained_on and (path / committed_name(base) / DCP_METADATA).exists():
        mark_by_step(path, base)
