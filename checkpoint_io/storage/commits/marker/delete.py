"""Deletes checkpoints in an object store. An error of the store raises OSError, so that the caller retries.

A deletion must not remove the record of a checkpoint that has just taken the name, but stores offer no conditional
deletion. So it first replaces the record, conditionally, by a notice, which hides the checkpoint. A commit waits until
such a notice is gone. If the deleting process is killed, the next sweep finishes its work. If it is only slow, the
commit replaces the notice, so the deletion reads the record again before it removes it. A checkpoint that still loses
its record keeps its files, and the next job commits it again.
"""

from .....protocol.checkpoints import SaveId
from ....format.keep_mark import deleting
from ....format.names import DCP_METADATA, MANIFEST, committed_name, sidecar_name
from ...interface import Guard, unguarded
from ...objects import ObjectPath
from ..interface import SaveFilter
from ..quarantined import QUARANTINED
from .layout import DELETED, KEPT, REPLACED, data_directories, data_directory, files_by_step, read_commit
from .scan import inspect_record


def delete(name: ObjectPath, save: SaveId, guard: Guard = unguarded) -> None:
    """Delete the checkpoint `save` below `name`, committed or not. Raises CheckpointKept."""
    if _was_committed(name, save):
        with deleting(data_directory(name, save)):
            _delete(name, save, guard)
    else:
        _delete(name, save, guard)


def _was_committed(name: ObjectPath, save: SaveId) -> bool:
    """Whether a mark KEEP counts. A checkpoint may get that mark before a commit that never happens."""
    manifest = read_commit(name).manifest
    if manifest is not None and manifest.save == save:
        return True
    return any((data_directory(name, save) / mark).exists() for mark in (KEPT, REPLACED))


def _delete(name: ObjectPath, save: SaveId, guard: Guard) -> None:
    directory = data_directory(name, save)
    notice = DELETED + directory.name.encode()
    has_name = _post_notice(name, save, notice, guard)
    guard()
    if has_name:
        # Without a sidecar, no later job takes the directory for a checkpoint that only awaits its commit.
        (directory / sidecar_name(0)).unlink()
        for key in (DCP_METADATA, MANIFEST):
            if read_commit(name).data == notice:
                (name / key).unlink()
    delete_data_directory(directory)


def _post_notice(name: ObjectPath, save: SaveId, notice: bytes, guard: Guard) -> bool:
    """Replace the commit record by `notice` if it is that of `save`. Return whether the notice is there."""
    record = read_commit(name)
    if (name / sidecar_name(0)).exists():
        return False  # that manifest belongs to files that the user has uploaded
    if record.manifest is not None and record.manifest.save == save:
        try:
            (name / MANIFEST).swap(notice, record.version, guard)
        except FileExistsError:
            return False  # another checkpoint has taken the name
        return True
    if record.is_damaged:
        there = inspect_record(name, record)
        if there is not None and there.save == save:
            (name / MANIFEST).swap(notice, record.version, guard)
            return True
    return record.data == notice


def delete_data_directory(directory: ObjectPath) -> None:
    """Delete a data directory, so that it counts as unfinished from the first request on."""
    names = set(directory.files())
    for group in ({sidecar_name(0)}, {KEPT, REPLACED, QUARANTINED}):
        directory.unlink_all(names & group)
        names -= group
    directory.unlink_all(names)


def delete_uncommitted(root: ObjectPath, is_unwanted: SaveFilter, guard: Guard) -> None:
    """Delete the unwanted checkpoints whose commit has never begun."""
    for step, files in files_by_step(root).items():
        for directory, save in data_directories(files, step).items():
            if is_unwanted(save) and f"{directory}/{MANIFEST}" not in files:
                guard()
                delete_data_directory(root / committed_name(step) / directory)
