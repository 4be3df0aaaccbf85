"""`CheckpointStore` in an object store."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass

from .....protocol.checkpoints import SaveId
from ....format.names import committed_name
from ....format.sidecar import Manifest
from ...interface import Guard
from ...objects import ObjectPath
from ..copy_source import CopySource, Progress
from ..found import FoundSave
from ..interface import CommitRequest, Deletion, SaveFilter
from . import commit, copy, delete, scan, sweep
from .layout import data_directory


@dataclass(frozen=True)
class MarkerStore:
    """Implements `CheckpointStore` for the prefix `root`."""

    root: ObjectPath

    def saving_directory(self, save: SaveId) -> ObjectPath:
        return data_directory(self._name(save.step), save)

    def committed_directory(self, save: SaveId) -> ObjectPath:
        return self.saving_directory(save)

    def directories_around_commit(self, save: SaveId) -> Sequence[ObjectPath]:
        return (self.saving_directory(save),)

    def commit(self, request: CommitRequest) -> Manifest:
        return commit.commit(self._name(request.order.save.step), request)

    def skip_unreadable(self, step: int) -> None:
        """Nothing is recorded: an unreadable commit record cannot be moved, so the checkpoint keeps its name."""

    def add_copy(self, source: CopySource, progress: Progress) -> ObjectPath:
        return copy.add_copy(self, self.root, source, progress)

    def inspect(self, step: int) -> FoundSave | None:
        return scan.inspect(self._name(step))

    def outline(self) -> list[FoundSave]:
        return scan.outline(self.root)

    def scan(self, steps: Collection[int] | None = None, *, reads_shards: bool = True) -> list[FoundSave]:
        return scan.scan(self.root, steps, reads_shards=reads_shards)

    def delete(self, save: SaveId, guard: Guard) -> Deletion:
        delete.delete(self._name(save.step), save, guard)
        return Deletion([], may_be_tracked=True)  # an earlier attempt may have removed the commit record

    def delete_uncommitted(self, is_unwanted: SaveFilter, guard: Guard) -> None:
        delete.delete_uncommitted(self.root, is_unwanted, guard)

    def sweep(self, steps: Collection[int] | None = None) -> list[str]:
        sweep.sweep(self.root, steps)
        return []

    def _name(self, step: int) -> ObjectPath:
        return self.root / committed_name(step)
