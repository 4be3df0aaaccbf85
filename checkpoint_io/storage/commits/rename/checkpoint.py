"""`StoredCheckpoint` on a file system.

A replacement is written and committed in a temporary store beside the checkpoint, `<name>.<number>.saving`, and its
files then replace those of the old checkpoint at one instant. All else in the caller's directory stays where it is.
"""

import os
import re
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from .....protocol.checkpoints import CommitOrder, SaveId
from .....protocol.host.files import delete_tree
from .....protocol.host.replacing import replace_files
from ....format.names import DCP_METADATA, MANIFEST, MCORE_METADATA, committed_name, saving_save, sidecar_name
from ....format.overwritten import is_overwritten
from ....format.own_files import contents_among
from ....format.shards import read_commit_file, save_id_in
from ....format.sidecar import Manifest
from ..found import FoundSave
from ..interface import CommitRequest, foreign_manifest_error
from ..shard import ShardRequest, WrittenShard
from . import scan, shard
from .store import RenameStore

_TEMPORARY = re.compile(r"\.\d+\.saving$")


@dataclass(frozen=True)
class RenameCheckpoint:
    """Implements `StoredCheckpoint` for the directory `path`."""

    path: Path

    def inspect(self) -> FoundSave | None:
        return scan.inspect(self.path)

    def files(self) -> Path:
        return self.path

    def final_name(self, step: int) -> Path:
        return self.path

    def is_written_by_framework(self) -> bool:
        with suppress(OSError):
            if is_overwritten(self.path):
                return True
        is_perdures = any(os.path.exists(self.path / name) for name in (MANIFEST, sidecar_name(0)))
        return not is_perdures and os.path.exists(self.path)

    def write_shard(self, request: ShardRequest) -> WrittenShard:
        return shard.write_shard(str(self.path), request)

    def has_replaceable(self) -> bool:
        if self.path.is_file():
            raise FileExistsError(f"{self.path} is a file: choose another checkpoint_id")
        has_manifest = (self.path / MANIFEST).exists()
        if has_manifest and not (self.path / sidecar_name(0)).exists() and save_id_in(self.path) is None:
            raise foreign_manifest_error(self.path)
        return has_manifest or (self.path / DCP_METADATA).exists()

    def destination(self, save: SaveId) -> str:
        return str(self._temporary_root(save))

    def replace(self, order: CommitOrder, abandoned_s: float) -> Manifest:
        temporary = RenameStore(self._temporary_root(order.save))
        new = temporary.root / committed_name(order.save.step)
        delete_tree(new)  # a killed process may have left its checkpoint, which the commit would prefer
        manifest = temporary.commit(CommitRequest(order, created=time.time()))
        self._replace_with(new)
        delete_tree(temporary.root)
        with suppress(OSError):
            self._delete_abandoned(abandoned_s)
        return manifest

    def read_metadata(self, manifest: Manifest) -> bytes:
        return read_commit_file(self.path, DCP_METADATA, manifest)

    def discard(self, save: SaveId) -> None:
        delete_tree(self._temporary_root(save))

    def _temporary_root(self, save: SaveId) -> Path:
        """Return the root of a temporary store. It is unique, because two saves to one path may overlap."""
        return self._directory.with_name(f"{self._directory.name}.{save.step}.saving")

    @property
    def _directory(self) -> Path:
        """The path, or its target if it is a symbolic link, which may be on another file system."""
        if self.path.is_symlink():
            return Path(os.path.realpath(self.path))
        return self.path

    def _replace_with(self, new: Path) -> None:
        obsolete: list[str] = []
        if self.path.exists():
            self.has_replaceable()  # the script may have written its own manifest meanwhile
            obsolete = contents_among(os.listdir(self.path))
        if (self.path / MCORE_METADATA).exists():  # it is either the same in each checkpoint, or the script's own
            (new / MCORE_METADATA).unlink()
        replace_files(self._directory, new, obsolete=obsolete)

    def _delete_abandoned(self, abandoned_s: float) -> None:
        """Delete the temporary stores of killed processes. Both timestamps come from the file system's clock."""
        old_ns = self.path.stat().st_ctime_ns - int(abandoned_s * 1e9)
        for entry in self._directory.parent.iterdir():
            if not _TEMPORARY.search(entry.name) or not any(saving_save(path.name) for path in entry.glob("*")):
                continue
            changed_ns = max(path.stat().st_mtime_ns for path in (entry, *entry.rglob("*")))
            if changed_ns < old_ns:
                delete_tree(entry)
