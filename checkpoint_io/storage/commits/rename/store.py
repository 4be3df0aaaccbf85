"""`CheckpointStore` on a file system."""

import os
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from .....protocol.checkpoints import SaveId
from ....format.names import (
    committed_name,
    earlier_name,
    kept_name,
    saving_name,
    saving_save,
    skipped_name,
    untracked_name,
    untracked_saving_name,
    untracked_saving_save,
)
from ....format.sidecar import Manifest
from ...interface import Guard
from ..copy_source import CopySource, Progress
from ..found import FoundSave
from ..interface import CommitRequest, Deletion, SaveFilter
from . import commit, copy, delete, scan
from .untracked import is_untracked


@dataclass(frozen=True)
class RenameStore:
    """Implements `CheckpointStore` for the directory `root`."""

    root: Path

    def saving_directory(self, save: SaveId) -> Path:
        if is_untracked(self.root, save):
            return self.root / untracked_saving_name(save)
        return self.root / saving_name(save)

    def committed_directory(self, save: SaveId) -> Path:
        for name in (earlier_name(kept_name(save)), kept_name(save)):  # in this order, `rename_earlier` hides neither
            if os.path.exists(self.root / name):
                return self.root / name
        if is_untracked(self.root, save):
            return self.root / untracked_name(save)
        return self.root / committed_name(save.step)

    def directories_around_commit(self, save: SaveId) -> Sequence[Path]:
        if is_untracked(self.root, save):
            return self.root / untracked_saving_name(save), self.root / untracked_name(save)
        return self.saving_directory(save), self.root / committed_name(save.step)

    def commit(self, request: CommitRequest) -> Manifest:
        return commit.commit(self.root, request)

    def skip_unreadable(self, step: int) -> None:
        with suppress(OSError):  # a full disk must not prevent the start; only a new save of that step then fails
            (self.root / skipped_name(step)).touch()

    def add_copy(self, source: CopySource, progress: Progress) -> Path:
        return copy.add_copy(self.root, source, progress)

    def inspect(self, step: int) -> FoundSave | None:
        return scan.inspect(self.root / committed_name(step))

    def outline(self) -> list[FoundSave]:
        return scan.outline(self.root)

    def scan(self, steps: Collection[int] | None = None, *, reads_shards: bool = True) -> list[FoundSave]:
        return scan.scan(self.root, steps, reads_shards=reads_shards)

    def delete(self, save: SaveId, guard: Guard) -> Deletion:
        return delete.delete(self.root, save, guard)

    def delete_uncommitted(self, is_unwanted: SaveFilter, guard: Guard) -> None:
        for save_of in (saving_save, untracked_saving_save):
            delete.delete_unwanted(self.root, save_of, is_unwanted, guard)

    def sweep(self, steps: Collection[int] | None = None) -> list[str]:
        return delete.sweep(self.root)
