"""`StoredCheckpoint` in an object store. A replacement is written into a new data directory below the same name."""

import errno
import time
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass

from .....protocol.checkpoints import CommitOrder, SaveId
from ....format.names import DCP_METADATA, MANIFEST, committed_name, sidecar_name
from ....format.shards import read_commit_file
from ....format.sidecar import Manifest, digest_of
from ...objects import ObjectPath
from ..found import FoundSave
from ..interface import CommitFailed, CommitRequest, NotPublished, foreign_manifest_error
from ..shard import ShardRequest, WrittenShard
from . import commit, scan, shard
from .layout import ANY_STEP, data_directory, data_directory_save, read_commit

_EARLIEST_ATTEMPT_ID = 10**15
"""The attempt ID of a drop-in save is its Unix time in microseconds."""


@dataclass(frozen=True)
class MarkerCheckpoint:
    """Implements `StoredCheckpoint` for the prefix `path`."""

    path: ObjectPath

    def inspect(self) -> FoundSave | None:
        return scan.inspect(self.path)

    def files(self) -> ObjectPath:
        manifest = read_commit(self.path).manifest
        if manifest is None:
            return self.path  # perdure has committed nothing here
        entries = self.path.names()
        if sidecar_name(0) in entries:
            return self.path  # a data directory, or one that the user has uploaded
        if _has_foreign_data(entries):
            problem = "torch.distributed.checkpoint has saved over perdure's checkpoint"
            raise OSError(errno.EEXIST, f"{problem}; to read torch's, delete {MANIFEST}", str(self.path))
        return data_directory(self.path, manifest.save)

    def final_name(self, step: int) -> ObjectPath:
        if self.path.name == committed_name(step):
            return self.path
        return self.path.parent.with_name(committed_name(step))

    def is_written_by_framework(self) -> bool:
        return False  # the frameworks save only to directories

    def write_shard(self, request: ShardRequest) -> WrittenShard:
        return shard.write_shard(self.path, request)

    def has_replaceable(self) -> bool:
        entries = self.path.names()
        has_only_index = DCP_METADATA in entries and MANIFEST not in entries
        if sidecar_name(0) in entries or _has_foreign_data(entries) or has_only_index:
            raise FileExistsError(
                f"{self.path} has a checkpoint that perdure has not committed there, and cannot replace atomically: "
                "delete it, or choose another checkpoint_id"
            )
        has_data = any(map(_is_data_directory, entries))
        if MANIFEST in entries and not has_data and read_commit(self.path).is_damaged:
            raise foreign_manifest_error(self.path)
        return MANIFEST in entries

    def destination(self, save: SaveId) -> str:
        return f"{self.path}/"

    def replace(self, order: CommitOrder, abandoned_s: float) -> Manifest:
        try:
            manifest = commit.commit(self.path, CommitRequest(order, created=time.time()), overwrite=True)
        except CommitFailed as error:
            raise NotPublished(f"{self.path} was not committed: {error}") from error
        with suppress(OSError):
            self._delete_abandoned(abandoned_s)
        return manifest

    def read_metadata(self, manifest: Manifest) -> bytes:
        path = data_directory(self.path, manifest.save) / DCP_METADATA
        data = read_commit_file(path.parent, DCP_METADATA, manifest)
        if digest_of(data).hex() != manifest.metadata:  # it is a pickle, and others may write to the bucket
            raise OSError(errno.EIO, f"{path} has been changed since its commit; check who may write to the bucket")
        return data

    def discard(self, save: SaveId) -> None:
        with suppress(OSError):
            manifest = read_commit(self.path).manifest
            if manifest is None or manifest.save != save:  # otherwise its commit has taken effect after all
                data_directory(self.path, save).delete()

    def _delete_abandoned(self, abandoned_s: float) -> None:
        """Delete the data directories of killed processes. Both timestamps come from the store's clock."""
        changed_at: dict[str, float] = {}
        for key, info in self.path.files().items():
            entry = key.partition("/")[0]
            changed_at[entry] = max(info.modified, changed_at.get(entry, 0.0))
        old = changed_at.get(MANIFEST, 0.0) - abandoned_s
        for entry, modified in changed_at.items():
            if _is_data_directory(entry) and modified < old:
                (self.path / entry).delete()


def _is_data_directory(name: str) -> bool:
    """Whether a drop-in save has created this entry. A user's `2025-10-15` has the same form."""
    save = data_directory_save(name, ANY_STEP)
    return save is not None and save.attempt_id >= _EARLIEST_ATTEMPT_ID


def _has_foreign_data(entries: Iterable[str]) -> bool:
    """Whether the entries below a checkpoint's name include data files, which perdure never writes there."""
    return any(name.endswith(".distcp") for name in entries)
