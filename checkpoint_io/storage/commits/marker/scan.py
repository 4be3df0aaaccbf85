"""Finds the checkpoints in an object store. `layout.py` shows their objects, and `found.py` has the rules."""

import time
from collections.abc import Collection, Mapping
from functools import partial

from msgspec.structs import replace

from .....protocol.host.threads import InlineFallbackExecutor
from ....format.marks import BAD, CERTIFIED, EXTRA, KEEP, RESUME_ONLY, bad_mark
from ....format.names import DCP_METADATA, MANIFEST, committed_name, committed_step, committed_steps, sidecar_name
from ....format.shards import save_id_in
from ...interface import FileInfo
from ...objects import REQUESTS, ObjectPath
from ..found import (
    NO_CHECKPOINT,
    NOT_PERDURES,
    REPLACED_AS_BAD,
    UNCOMMITTED,
    UPLOADED,
    FoundKind,
    FoundSave,
    age_s,
    check_committed,
    newest_first,
)
from .layout import (
    ANY_STEP,
    KEPT,
    REPLACED,
    CommitRecord,
    data_directories,
    data_directory,
    data_directory_save,
    read_commit,
)

_STEPS_AT_ONCE = 8

Listing = Mapping[str, FileInfo]
"""The objects below the name of a checkpoint, by their relative keys."""


def outline(root: ObjectPath) -> list[FoundSave]:
    """See `CheckpointStore.outline`. This takes one request for each step, and one for each round that has saved."""
    names = [root / committed_name(step) for step in sorted(committed_steps(root.names()), reverse=True)]
    with InlineFallbackExecutor(REQUESTS) as threads:
        return list(threads.map(partial(_outline_step, functions={}), names))


def _outline_step(name: ObjectPath, functions: dict[tuple[int, int], int]) -> FoundSave:
    """Identify the checkpoint that has a name. functions: the resilient function of each known attempt ID and round."""
    unclear = FoundSave(kind=FoundKind.OTHER, path=name, step=_step_of(name))
    try:
        entries = name.names()
        saves = sorted(data_directories((f"{entry}/" for entry in entries), unclear.step).values())
        if MANIFEST not in entries or not saves:
            return unclear
        if not all((data_directory(name, older) / REPLACED).exists() for older in saves[:-1]):
            return unclear
    except OSError:
        return unclear
    save = saves[-1]
    found = replace(unclear, kind=FoundKind.COMMITTED, save=save)
    if (save.attempt_id, save.round) not in functions:
        try:
            manifest = read_commit(name).manifest
        except OSError as error:
            return found.after_error(error)
        if manifest is None or manifest.save != save:
            return unclear
        functions[save.attempt_id, save.round] = manifest.function or 0
    return replace(found, function=functions[save.attempt_id, save.round], complete=True)


def scan(root: ObjectPath, steps: Collection[int] | None, *, reads_shards: bool) -> list[FoundSave]:
    """See `CheckpointStore.scan`."""
    if steps is None:
        steps = committed_steps(root.names())

    def scan_step(step: int) -> list[FoundSave]:
        name = root / committed_name(step)
        try:
            return _scan_step(name, reads_shards=reads_shards)
        except OSError as error:
            return [_unreadable(name, error)]

    with InlineFallbackExecutor(_STEPS_AT_ONCE) as threads:
        return newest_first(found for founds in threads.map(scan_step, steps) for found in founds)


def inspect(name: ObjectPath) -> FoundSave | None:
    """See `StoredCheckpoint.inspect`."""
    try:
        return inspect_record(name, read_commit(name))
    except OSError as error:
        return _unreadable(name, error)


def _unreadable(name: ObjectPath, error: OSError) -> FoundSave:
    return FoundSave(kind=FoundKind.OTHER, path=name, step=_step_of(name)).after_error(error, "cannot be read: ")


def inspect_record(
    name: ObjectPath, record: CommitRecord, files: Listing | None = None, *, reads_shards: bool = True
) -> FoundSave | None:
    """Inspect what has the name of a checkpoint, given its commit record. None if the name is free. Raises OSError.

    files: the objects below `name`, listed after the record was read.
    """
    if files is None:
        files = name.files()
    step = _step_of(name)
    if sidecar_name(0) in files:
        return FoundSave(
            kind=FoundKind.COMMITTED, path=name, step=step, save=save_id_in(name), is_uploaded=True, why=UPLOADED
        )
    manifest = record.manifest
    if manifest is None:
        if record.is_damaged:
            return _inspect_damaged(name, files)
        return _inspect_foreign(name, files)
    found = _inspect_data_directory(data_directory(name, manifest.save), step, files, reads_shards=reads_shards)
    if found.complete and found.digest.hex() != manifest.digest:
        return replace(found, complete=False, why=f"its sidecars do not match {name / MANIFEST}")
    if not found.complete and read_commit(name) != record:
        return inspect_record(name, read_commit(name))  # it was deleted or replaced meanwhile
    return replace(found, save=manifest.save)


def _step_of(name: ObjectPath) -> int:
    step = committed_step(name.name)
    return ANY_STEP if step is None else step


def _inspect_damaged(name: ObjectPath, files: Listing) -> FoundSave:
    """Attribute a damaged commit record to the newest checkpoint whose commit has begun."""
    step = _step_of(name)
    why = f"{name / MANIFEST} is damaged"
    begun = [save for directory, save in data_directories(files, step).items() if f"{directory}/{MANIFEST}" in files]
    if not begun:
        return FoundSave(kind=FoundKind.OTHER, path=name, step=step, why=why)
    save = max(begun)
    return FoundSave(kind=FoundKind.COMMITTED, path=data_directory(name, save), step=step, save=save, why=why)


def _inspect_foreign(name: ObjectPath, files: Listing) -> FoundSave | None:
    """Inspect the objects that another program has written under a name without a commit record."""
    direct_children = {key for key in files if "/" not in key}
    if direct_children <= {MANIFEST, DCP_METADATA}:
        return None
    if DCP_METADATA in files:
        return FoundSave(kind=FoundKind.FOREIGN, path=name, step=_step_of(name), complete=True, why=NOT_PERDURES)
    return FoundSave(kind=FoundKind.OTHER, path=name, step=_step_of(name), why=NO_CHECKPOINT)


def _from_listing(directory: ObjectPath, step: int, files: Listing) -> FoundSave:
    """Return what the listing alone shows about a data directory."""
    prefix = f"{directory.name}/"
    times = [info.modified for key, info in files.items() if key.startswith(prefix)]
    return FoundSave(
        kind=FoundKind.COMMITTED,
        path=directory,
        save=data_directory_save(directory.name, step),
        step=step,
        age=age_s(max(times, default=time.time())),
        certified=prefix + CERTIFIED in files,
        is_kept=prefix + KEEP in files,
        is_extra=prefix + EXTRA in files,
        is_resume_only=prefix + RESUME_ONLY in files,
    )


def _inspect_data_directory(directory: ObjectPath, step: int, files: Listing, *, reads_shards: bool) -> FoundSave:
    found = check_committed(_from_listing(directory, step, files), any_step=step == ANY_STEP, reads_shards=reads_shards)
    if not any(key.startswith(f"{directory.name}/{BAD}") for key in files):
        return found
    mark = bad_mark(directory)
    if mark is None:
        return found
    return replace(found, bad=True, why=mark)


def _scan_step(name: ObjectPath, *, reads_shards: bool) -> list[FoundSave]:
    """Return all checkpoints of one step. Raises OSError."""
    step = _step_of(name)
    record = read_commit(name)
    files = name.files()
    if MANIFEST in files and record.version is None:  # it was committed between the two requests
        record = read_commit(name)
        files = name.files()
    founds: list[FoundSave] = []
    named = inspect_record(name, record, files, reads_shards=reads_shards)
    if named is not None:
        founds.append(named)
    for directory, save in data_directories(files, step).items():
        if named is None or save != named.save:
            founds.append(_inspect_unnamed(name / directory, step, files, reads_shards=reads_shards))
    return founds


def _inspect_unnamed(directory: ObjectPath, step: int, files: Listing, *, reads_shards: bool) -> FoundSave:
    """Inspect a data directory that the commit record does not name."""
    if f"{directory.name}/{REPLACED}" in files:
        why = bad_mark(directory) or REPLACED_AS_BAD
        return replace(_from_listing(directory, step, files), kind=FoundKind.OTHER, bad=True, why=why)
    if f"{directory.name}/{KEPT}" in files:
        return replace(_inspect_data_directory(directory, step, files, reads_shards=reads_shards), set_aside=True)
    return replace(_from_listing(directory, step, files), kind=FoundKind.SAVING, why=UNCOMMITTED)
