"""Where the files of a checkpoint are in an object store.

In a directory, a rename gives a checkpoint its *name*, `iter_N`. An object store cannot rename, so the files stay in
the *data directory* into which they were written, and one small object commits them:

    iter_0000100/
        manifest.json           the commit record: a copy of the manifest, whose id names the data directory
        .metadata               DCP's index, with paths into the data directory
        100-<attempt>-<round>/    the same files as in a directory

A data directory that was committed gets a mark before another checkpoint takes its name. `KEPT` corresponds to
`kept_N.*`, and `REPLACED` to `bad_N.*`. A mark has no meaning while the commit record names its directory.
"""

import re
from collections.abc import Collection, Iterable
from typing import NamedTuple

from .....protocol.checkpoints import SaveId
from .....protocol.host.threads import InlineFallbackExecutor
from ....format.names import MANIFEST, MANIFEST_LIMIT, committed_name, committed_steps, save_key
from ....format.sidecar import BadFormat, Manifest, decode_manifest
from ...interface import FileInfo
from ...objects import REQUESTS, ObjectPath, Version

ANY_STEP = -1
"""The step of a checkpoint whose name is not `iter_N`."""
KEPT = "KEPT"
REPLACED = "REPLACED"
DELETED = b"deleted "
"""Begins the commit record of a checkpoint that is being deleted. The name of its data directory follows."""
_DATA_DIRECTORY = re.compile(r"(\d{1,18})-([0-9a-f]{1,16})-(\d{1,9})")


class CommitRecord(NamedTuple):
    """The contents and the version of the object that commits a checkpoint. The version is None if there is none."""

    data: bytes = b""
    version: Version | None = None

    @property
    def is_deleted(self) -> bool:
        return self.data.startswith(DELETED)

    @property
    def is_damaged(self) -> bool:
        return self.version is not None and not self.is_deleted and self.manifest is None

    @property
    def manifest(self) -> Manifest | None:
        try:
            return decode_manifest(self.data)
        except BadFormat:
            return None


def read_commit(name: ObjectPath) -> CommitRecord:
    """Read the commit record of the checkpoint called `name`. Raises OSError."""
    try:
        return CommitRecord(*(name / MANIFEST).read_versioned(MANIFEST_LIMIT))
    except FileNotFoundError:
        return CommitRecord()


def data_directory(name: ObjectPath, save: SaveId) -> ObjectPath:
    return name / save_key(save)


def data_directory_save(name: str, step: int) -> SaveId | None:
    """Return the id of the checkpoint of `step` whose data directory has this name, or else None."""
    match = _DATA_DIRECTORY.fullmatch(name)
    if match is None:
        return None
    save = SaveId(int(match[1]), int(match[2], 16), int(match[3]))
    if step not in (ANY_STEP, save.step) or save_key(save) != name:
        return None
    return save


def data_directories(keys: Iterable[str], step: int) -> dict[str, SaveId]:
    """Return the checkpoints of `step` by the names of their data directories, given the keys below the step's name."""
    saves: dict[str, SaveId] = {}
    for name in sorted({key.partition("/")[0] for key in keys if "/" in key}):
        save = data_directory_save(name, step)
        if save is not None:
            saves[name] = save
    return saves


def files_by_step(root: ObjectPath, steps: Collection[int] | None = None) -> dict[int, dict[str, FileInfo]]:
    """Return the objects below each `iter_N`, or those of `steps`. Other prefixes may hold a data set."""
    if steps is None:
        steps = committed_steps(root.names())
    names = [root / committed_name(step) for step in steps]
    with InlineFallbackExecutor(REQUESTS) as threads:
        return dict(zip(steps, threads.map(ObjectPath.files, names), strict=True))
