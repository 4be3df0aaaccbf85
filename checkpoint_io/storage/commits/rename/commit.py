"""Commits a checkpoint by renaming `saving_N.<attempt>-<round>/` to `iter_N`. Its files never change afterwards.

The commit is idempotent, and may run in several processes at once: files appear by rename, all contents except the
manifest's timestamp follow from the sidecars, and a process that finds the final name is done.

A checkpoint that loses the name is first renamed to `kept_N.*` if it is set aside, and else to `bad_N.*`.
One that cannot be read keeps the name, because the error may pass, unless a job has already started without it.
"""

import errno
import os
from contextlib import suppress
from pathlib import Path

from .....protocol.checkpoints import SaveId
from .....protocol.host.files import NEW, delete_tree, remove_file, sync_directory, write_atomic
from ....format.commit_files import write_commit_files
from ....format.keep_mark import CheckpointKept
from ....format.marks import mark_bad
from ....format.names import (
    bad_name,
    bad_save,
    committed_name,
    kept_name,
    saving_name,
    skipped_name,
    unreadable_name,
    untracked_name,
    untracked_saving_name,
)
from ....format.save_index import BadSave
from ....format.shards import read_manifest, save_id_in
from ....format.sidecar import BadFormat, Manifest
from ...interface import Guard
from ..found import FoundKind, FoundSave
from ..interface import CommitFailed, CommitRequest
from ..quarantined import QUARANTINED, beyond_limit
from .delete import delete_checkpoint
from .scan import inspect
from .untracked import is_untracked

_ATTEMPTS = 5
"""Attempts per commit. A concurrent commit renames the directory at most once; a sweep may delete a temporary file."""


def commit(root: Path, request: CommitRequest) -> Manifest:
    """See `CheckpointStore.commit`."""
    save = request.order.save
    ours = root / saving_name(save)
    final = root / committed_name(save.step)
    if is_untracked(root, save):
        ours = root / untracked_saving_name(save)
        final = root / untracked_name(save)
    for attempt in range(_ATTEMPTS):
        is_last = attempt == _ATTEMPTS - 1
        try:
            manifest = _try_commit(ours, final, request)
            if manifest is not None:
                sync_directory(root)
                return manifest
        except FileNotFoundError:
            if is_last:
                raise
        except (BadSave, BadFormat) as error:
            if ours.exists() or is_last:  # otherwise a concurrent commit renamed the directory while it was read
                raise CommitFailed(f"{save} cannot be committed: {error}") from error
    raise OSError(errno.EBUSY, f"{save} cannot be committed: {final.name} keeps changing")


def _try_commit(ours: Path, final: Path, request: CommitRequest) -> Manifest | None:
    """Try once to rename `ours` to `final`, and return the manifest. Return None if a concurrent commit interfered."""
    order = request.order
    is_written = ours.exists()  # checked before `final`, so that a concurrent rename cannot hide both
    _move_skipped_away(ours, final, request)
    there = _inspect_replaceable(final, order.save)
    if there is not None and there.usable and there.save != order.over:
        if request.discards or there.save == order.save:
            request.guard()
            delete_tree(ours)
        return read_manifest(final)
    if not is_written:
        raise CommitFailed(f"{order.save} cannot be committed: there is no {ours}, and {_describe(final, there)}")

    manifest = _complete(ours, request)
    if there is not None and _is_perdures(there):
        has_moved = _move_away(final, there, manifest, request.guard)
        if not has_moved:
            return None
    request.guard()
    if not _rename(ours, final):
        return None
    if there is not None and (order.quarantined or not there.usable):
        _limit_quarantined(final.with_name(bad_name(there.save or order.save)), request.guard)
    return manifest


def _move_skipped_away(ours: Path, final: Path, request: CommitRequest) -> None:
    """Rename `final` if a job has started without it, and it still cannot be read."""
    save = request.order.save
    mark = final.with_name(skipped_name(save.step))
    if not mark.exists():
        return
    there = inspect(final)
    request.guard()
    # While `ours` exists, `there` is not the result of a concurrent commit. After one, the new name is taken.
    if there is not None and there.is_unreadable and ours.exists():
        _rename(final, final.with_name(unreadable_name(save)))
    remove_file(mark)


def _inspect_replaceable(final: Path, save: SaveId) -> FoundSave | None:
    """Return what has the name `final`. Raise unless that is nothing, an empty directory, or `_is_perdures`."""
    if not final.exists():
        return None
    there = inspect(final)
    if there is None:
        return None
    there.require_readable(f"{save} cannot be committed: ")
    if _is_perdures(there) or (final.is_dir() and not os.listdir(final)):
        return there
    raise CommitFailed(
        f"{save} cannot be committed: {final} exists and is not perdure's ({there.why}); move it away, or save "
        "to another directory"
    )


def _is_perdures(found: FoundSave) -> bool:
    """Whether perdure has written the directory, or has marked it as bad."""
    return found.kind is FoundKind.COMMITTED or found.bad


def _describe(final: Path, there: FoundSave | None) -> str:
    if there is None:
        return f"{final} does not exist either"
    return f"{final} is unusable ({there.why})"


def _complete(ours: Path, request: CommitRequest) -> Manifest:
    """Add the commit's files to the shards, and make the directory durable."""
    written = write_commit_files(ours, request.order, request.created, request.on_differing)
    for name in os.listdir(ours):
        if name.startswith(NEW):
            remove_file(ours / name)  # left by a process that was killed
    sync_directory(ours)
    return written.manifest


def _move_away(final: Path, there: FoundSave, new: Manifest, guard: Guard) -> bool:
    """Make room for `new`: set a checkpoint aside, or move it and mark it as bad. Return False to ask for a retry.

    If the new name is taken, a concurrent commit may already have moved the old checkpoint and committed `new`. So the
    mark is written only after the move, and the directory under the new name is deleted only if that is not the case.
    """
    old_save = there.save or new.save
    is_set_aside = there.outlasts(new)
    target = final.with_name(kept_name(old_save) if is_set_aside else bad_name(old_save))
    guard()
    if not _rename(final, target):
        if save_id_in(final) != new.save:
            guard()
            try:
                delete_checkpoint(target, old_save.step)
            except CheckpointKept as error:
                raise CommitFailed(f"{new.save} cannot be committed: {target} is kept; move it away") from error
        return False
    if not is_set_aside:
        mark_bad(target, there.why_replaced_by(new))
    return True


def _rename(directory: Path, target: Path) -> bool:
    """Rename a directory. Return False if `target` exists and is not empty."""
    try:
        os.rename(directory, target)
    except OSError as error:
        if error.errno in (errno.EEXIST, errno.ENOTEMPTY):
            return False
        raise
    return True


def _limit_quarantined(replaced: Path, guard: Guard) -> None:
    """Mark the directory `replaced` as quarantined, and delete the oldest with that mark; see `quarantined.py`."""
    with suppress(OSError):
        write_atomic(replaced / QUARANTINED, b"")
        marks = replaced.parent.glob(f"bad_*/{QUARANTINED}")
        steps = {mark.parent: save.step for mark in marks if (save := bad_save(mark.parent.name))}
        marked_at = {directory: (directory / QUARANTINED).stat().st_mtime_ns for directory in steps}
        for directory in beyond_limit(marked_at, replaced):
            guard()
            with suppress(CheckpointKept):
                delete_checkpoint(directory, steps[directory])
