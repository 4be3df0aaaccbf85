"""Finishes the deletions and commits that killed processes have begun in an object store."""

import time
from collections.abc import Collection, Mapping
from contextlib import suppress

from .....protocol.host.directory_trial import TRIAL
from ....format.names import DCP_METADATA, MANIFEST, committed_name
from ...interface import FileInfo
from ...objects import ObjectPath
from .commit import restore_index
from .delete import delete
from .layout import DELETED, data_directory_save, files_by_step, read_commit

TRIAL_KEPT_S = 600.0
"""The age at which a sweep takes the object of a test at the start for a leftover."""
_NOTICE_BYTES = 64
"""The notice of a deletion is shorter than this, and a manifest is longer."""


def sweep(root: ObjectPath, steps: Collection[int] | None) -> None:
    """Finish interrupted deletions and commits, and remove old test objects. Raises OSError."""
    for name in root.names():
        if name.startswith(TRIAL):
            _remove_if_old(root / name)
    for step, files in files_by_step(root, steps).items():
        if _may_be_interrupted(files):
            _finish(root / committed_name(step), step)


def _remove_if_old(trial: ObjectPath) -> None:
    with suppress(FileNotFoundError):
        if trial.stat().modified < time.time() - TRIAL_KEPT_S:
            trial.unlink()


def _may_be_interrupted(files: Mapping[str, FileInfo]) -> bool:
    """Whether a step's listing shows the notice of a deletion, or a commit record that is newer than the index."""
    record = files.get(MANIFEST)
    if record is None:
        return False
    index = files.get(DCP_METADATA)
    return index is None or index.modified < record.modified or record.size <= _NOTICE_BYTES


def _finish(name: ObjectPath, step: int) -> None:
    record = read_commit(name)
    if not record.is_deleted:
        with suppress(FileNotFoundError):
            restore_index(name, record)
        return
    directory = record.data.removeprefix(DELETED).decode(errors="replace")
    save = data_directory_save(directory, step)
    if save is not None:
        delete(name, save)
