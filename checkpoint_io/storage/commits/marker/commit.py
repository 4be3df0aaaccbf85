"""Commits a checkpoint in an object store. `layout.py` shows the objects.

A commit is one conditional write of the commit record: it must be absent, or still be the one that was inspected. Like
the rename in a directory, it is idempotent, and may run in several processes at once.
"""

import errno
import time
from contextlib import suppress

from .....protocol.checkpoints import CommitOrder, SaveId
from ....format.commit_files import CommitFiles, write_commit_files
from ....format.dcp_metadata import write_metadata
from ....format.keep_mark import CheckpointKept, deleting
from ....format.names import DCP_METADATA, MANIFEST, committed_name
from ....format.save_index import BadSave
from ....format.shards import read_manifest
from ....format.sidecar import BadFormat, Manifest, encode_manifest
from ...interface import Guard
from ...objects import ObjectPath
from ..found import NO_CHECKPOINT, FoundKind, FoundSave
from ..interface import CommitFailed, CommitRequest
from ..quarantined import QUARANTINED, beyond_limit
from .delete import delete_data_directory
from .layout import KEPT, REPLACED, CommitRecord, data_directory, files_by_step, read_commit
from .scan import inspect_record

ATTEMPTS = 5
DELETION_S = 10.0
"""How long a commit waits for a deletion of the same name, which needs a few requests."""
POLL_S = 0.2


def commit(name: ObjectPath, request: CommitRequest, *, overwrite: bool = False) -> Manifest:
    """Commit the checkpoint whose shards are in a data directory below `name`. See `CheckpointStore.commit`.

    overwrite: replace any checkpoint of perdure that has this name, and delete it afterwards.
    """
    for _ in range(ATTEMPTS):
        manifest = _try_commit(name, request, overwrite=overwrite)
        if manifest is not None:
            return manifest
    raise OSError(errno.EIO, f"{request.order.save} cannot be committed: {name} keeps changing")


def _try_commit(name: ObjectPath, request: CommitRequest, *, overwrite: bool) -> Manifest | None:
    """Try once to write the commit record, and return the manifest. Return None if another process has changed it."""
    order = request.order
    record = _await_deletion(name)
    there = _inspect_replaceable(name, record, order.save, allows_others=overwrite)
    if there is not None and there.usable and there.save != order.over and not overwrite:
        if there.save == order.save:
            restore_index(name, record)
        elif request.discards:
            request.guard()
            delete_data_directory(data_directory(name, order.save))
        return read_manifest(there.path)

    written = _complete(data_directory(name, order.save), request)
    replaced = _mark_replaced(name, there, written.manifest, request.guard)
    try:
        (name / MANIFEST).swap(encode_manifest(written.manifest), record.version, request.guard)
    except FileExistsError:
        return None
    _write_index(name, written)
    if there is not None and replaced is not None:
        if overwrite:
            with suppress(OSError):
                delete_data_directory(replaced)
        elif order.quarantined or not there.usable:
            _limit_quarantined(replaced, request.guard)
    return written.manifest


def _await_deletion(name: ObjectPath) -> CommitRecord:
    """Return the commit record, after waiting up to DELETION_S for the notice of a deletion to disappear."""
    until = time.monotonic() + DELETION_S
    record = read_commit(name)
    while record.is_deleted and time.monotonic() < until:
        time.sleep(POLL_S)
        record = read_commit(name)
    return record


def _inspect_replaceable(
    name: ObjectPath, record: CommitRecord, save: SaveId, *, allows_others: bool
) -> FoundSave | None:
    """Return what has the name. Raise unless that is nothing, or a checkpoint that perdure has committed there.

    allows_others: objects that belong to no checkpoint count as nothing.
    """
    there = inspect_record(name, record)
    if there is None or (allows_others and there.why == NO_CHECKPOINT):
        return None
    there.require_readable(f"{save} cannot be committed: ")
    if there.kind is not FoundKind.COMMITTED or there.is_uploaded:
        fix = "move it away, or save to another location"
        raise CommitFailed(f"{save} cannot be committed: {there.path} exists and is not perdure's ({there.why}); {fix}")
    return there


def _complete(ours: ObjectPath, request: CommitRequest) -> CommitFiles:
    """Add the commit's files to the shards."""
    try:
        return write_commit_files(ours, request.order, request.created, request.on_differing)
    except (BadSave, BadFormat, FileNotFoundError) as error:
        raise CommitFailed(f"{request.order.save} cannot be committed: {error}") from error


def _mark_replaced(name: ObjectPath, there: FoundSave | None, new: Manifest, guard: Guard) -> ObjectPath | None:
    """Record what becomes of another checkpoint when `new` takes its name. Return its data directory, if any."""
    if there is None or there.save is None or there.save == new.save:
        return None
    replaced = data_directory(name, there.save)
    if there.outlasts(new):
        (replaced / KEPT).write(b"", guard=guard)
    else:
        why = there.why_replaced_by(new)
        (replaced / REPLACED).write(why.encode("utf-8", "replace") + b"\n", guard=guard)
    return replaced


def _write_index(name: ObjectPath, written: CommitFiles) -> None:
    """Write the `.metadata` with which DCP reads the checkpoint under its name."""
    save = written.manifest.save
    paths = [f"{data_directory(name, save).name}/{file_name}" for file_name in written.names]
    with (name / DCP_METADATA).new_file() as file:
        write_metadata(file.write, save, written.entries, paths)


def restore_index(name: ObjectPath, record: CommitRecord) -> None:
    """Write `.metadata` for a checkpoint whose commit may have been interrupted after its record."""
    manifest = record.manifest
    if manifest is None:
        return
    order = CommitOrder(manifest.save, manifest.world_size, bytes.fromhex(manifest.digest))
    with suppress(BadSave, BadFormat):  # the scan reports a damaged checkpoint
        _write_index(name, write_commit_files(data_directory(name, manifest.save), order, manifest.created))


def _limit_quarantined(replaced: ObjectPath, guard: Guard) -> None:
    """Mark the data directory `replaced` as quarantined, and delete the oldest with that mark; see `quarantined.py`."""
    root = replaced.parent.parent
    with suppress(OSError):
        (replaced / QUARANTINED).write(b"")
        marked_at = {
            (root / committed_name(step) / key).parent: info.modified
            for step, files in files_by_step(root).items()
            for key, info in files.items()
            if key.partition("/")[2] == QUARANTINED
        }
        for directory in beyond_limit(marked_at, replaced):
            guard()
            with suppress(CheckpointKept), deleting(directory):
                delete_data_directory(directory)
