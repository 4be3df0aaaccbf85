"""`StoredCheckpoint` on a file system.

A replacement is written and committed in a temporary store beside the checkpoint, `<name>.<number>.saving`, and is then
renamed to the caller's path.
"""

import os
import re
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from .....protocol.checkpoints import CommitOrder, SaveId
from .....protocol.host.files import delete_tree, rename_durably
from ....format.names import DCP_METADATA, MANIFEST, committed_name, sidecar_name
from ....format.overwritten import is_overwritten
from ....format.shards import read_commit_file
from ....format.sidecar import Manifest
from ..found import FoundSave
from ..interface import CommitRequest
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

    def entries_to_replace(self) -> list[str]:
        return os.listdir(self.path)

    def destination(self, save: SaveId) -> str:
        return str(self._temporary_root(save))

    def replace(self, order: CommitOrder, abandoned_s: float) -> Manifest:
        temporary = RenameStore(self._temporary_root(order.save))
        manifest = temporary.commit(CommitRequest(order, created=time.time()))
        self._replace_with(temporary.root / committed_name(order.save.step))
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
        return self.path.with_name(f"{self.path.name}.{save.step}.saving")

    def _replace_with(self, new: Path) -> None:
        """Rename `new` to this path. The old checkpoint is renamed first, so a complete one exists at all times."""
        old = self.path.with_name(f"{self.path.name}.replaced")
        if self.path.exists():
            delete_tree(old)
            os.rename(self.path, old)
        rename_durably(new, self.path)
        delete_tree(old)

    def _delete_abandoned(self, abandoned_s: float) -> None:
        """Delete the temporary stores of killed processes. Both timestamps come from the file system's clock."""
        old_ns = self.path.stat().st_ctime_ns - int(abandoned_s * 1e9)
        for entry in self.path.parent.iterdir():
            if not _TEMPORARY.search(entry.name) or not list(entry.glob("iter_*.saving-*")):
                continue
            changed_ns = max(path.stat().st_mtime_ns for path in (entry, *entry.rglob("*")))
            if changed_ns < old_ns:
                delete_tree(entry)
