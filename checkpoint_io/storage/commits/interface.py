"""The operations on whole checkpoints. All of them block, and raise OSError unless they state otherwise.

A checkpoint must get its name, `iter_N`, in one atomic step. There are two ways to do that:

    rename/    On a file system, the ranks write into a temporary directory, and the commit renames it.
    marker/    An object store cannot rename. The files stay where they were written, and the commit is the conditional
               write of one small object that points to them.

Both follow the rules in `directory/commit.py`, and have parallel modules. `stores.py` chooses between them.
"""

from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple, Protocol

from ....protocol.checkpoints import CommitOrder, SaveId
from ....protocol.errors import PerdureError
from ...format.commit_files import OnDiffering, ignore
from ...format.names import MANIFEST
from ...format.sidecar import Manifest
from ..interface import Guard, unguarded
from ..location import Location
from .copy_source import CopySource, Progress
from .found import FoundSave
from .shard import ShardRequest, WrittenShard

SaveFilter = Callable[[SaveId], bool]
"""Selects checkpoints by their IDs."""


class CommitFailed(PerdureError):
    """The checkpoint cannot be committed, and a retry would not help. The message says why."""


class NotPublished(PerdureError, OSError):
    """The checkpoint was not committed, for example because a rank could not write its shard. The message says why."""


def foreign_manifest_error(directory: Location) -> FileExistsError:
    fix = "rename that file, or choose another checkpoint_id"
    return FileExistsError(f"{directory / MANIFEST} is not perdure's, and a checkpoint needs that name: {fix}")


class CommitRequest(NamedTuple):
    """A checkpoint to commit, whose shards are all written. `directory/commit.py` describes the fields."""

    order: CommitOrder
    created: float
    on_differing: OnDiffering = ignore
    guard: Guard = unguarded
    discards: bool = True


class Deletion(NamedTuple):
    """The outcome of deleting a checkpoint.

    problems: a message for each part that is left for the next sweep.
    may_be_tracked: the tracker file may name this checkpoint, and not another of the same step.
    """

    problems: list[str]
    may_be_tracked: bool


class StoredCheckpoint(Protocol):
    """The checkpoint at one path or URL, such as `iter_0000100`. It need not exist yet."""

    def inspect(self) -> FoundSave | None:
        """Inspect what has this name. Return None if nothing has. Never raises OSError."""
        ...

    def files(self) -> Location:
        """Return the directory with the checkpoint's files, which may be the name itself."""
        ...

    def final_name(self, step: int) -> Location:
        """Return the entry of the store that contains this directory, which a scan has found for `step`."""
        ...

    def is_written_by_framework(self) -> bool:
        """Whether a training framework has saved a checkpoint of its own in this directory."""
        ...

    def write_shard(self, request: ShardRequest) -> WrittenShard:
        """Write one rank's shard into this directory, completely or not at all. Raises ShardUnwritable."""
        ...

    # ---- for the drop-in `save`, whose caller chooses the name, and replaces the checkpoint that has it ----------

    def has_replaceable(self) -> bool:
        """Whether a checkpoint has this name. Raises FileExistsError if `replace` would fail, or harm another file."""
        ...

    def destination(self, save: SaveId) -> str:
        """Return what the writers of a replacement pass to `shard_directory` instead of the store's root."""
        ...

    def replace(self, order: CommitOrder, abandoned_s: float) -> Manifest:
        """Commit the shards in `destination` under this name, so that a complete checkpoint exists at all times.

        Only the files of the old checkpoint are deleted, and those of killed processes that have not changed for
        `abandoned_s`. Raises CommitFailed or NotPublished if a retry would not help.
        """
        ...

    def read_metadata(self, manifest: Manifest) -> bytes:
        """Return DCP's `.metadata` of the checkpoint that `replace` has just committed."""
        ...

    def discard(self, save: SaveId) -> None:
        """Delete the files of a replacement that has failed, ignoring errors."""
        ...


class CheckpointStore(Protocol):
    """The checkpoints below one path or URL, such as the setting `save`."""

    @property
    def root(self) -> Location: ...

    # ---- where the files of a checkpoint are --------------------------------------------------------------------

    def saving_directory(self, save: SaveId) -> Location:
        """Return the directory into which the ranks write a checkpoint."""
        ...

    def committed_directory(self, save: SaveId) -> Location:
        """Return the directory of a committed checkpoint, which may have been set aside."""
        ...

    def directories_around_commit(self, save: SaveId) -> Sequence[Location]:
        """Return where to look, in this order, for the files of a checkpoint that may be committed at any moment."""
        ...

    # ---- committing ---------------------------------------------------------------------------------------------

    def commit(self, request: CommitRequest) -> Manifest:
        """Give a checkpoint its name, and return the manifest of the one that has the name. Raises CommitFailed."""
        ...

    def skip_unreadable(self, step: int) -> None:
        """Record that the job starts without an unreadable checkpoint, so that it can save that step again."""
        ...

    def add_copy(self, source: CopySource, progress: Progress) -> Location:
        """Copy a checkpoint here atomically, and return its name. Nothing is replaced. Raises CopyError."""
        ...

    # ---- scanning -----------------------------------------------------------------------------------------------

    def inspect(self, step: int) -> FoundSave | None:
        """Like `StoredCheckpoint.inspect`, for the name of `step`."""
        ...

    def outline(self) -> list[FoundSave]:
        """Return the steps and ids of the checkpoints, at a cost that does not depend on their number of shards.

        A committed one counts as usable, although its marks and shards are unknown. Any other kind needs a `scan`.
        """
        ...

    def scan(self, steps: Collection[int] | None = None, *, reads_shards: bool = True) -> list[FoundSave]:
        """Return all that looks like a checkpoint, by descending step. A missing root counts as empty.

        steps: the only steps to inspect.
        reads_shards: see `check_committed`.

        Raises OSError only if the root cannot be listed.
        """
        ...

    # ---- deleting -----------------------------------------------------------------------------------------------

    def delete(self, save: SaveId, guard: Guard) -> Deletion:
        """Delete a checkpoint, committed or not, if it exists. Another checkpoint of the same step is never deleted.

        Raises CheckpointKept for one that is or was committed, and has the mark KEEP.
        """
        ...

    def delete_uncommitted(self, is_unwanted: SaveFilter, guard: Guard) -> None:
        """Delete the unwanted checkpoints that are not committed."""
        ...

    def sweep(self, steps: Collection[int] | None = None) -> list[str]:
        """Clean up after killed processes, and return the error messages. Unfinished checkpoints are kept.

        steps: the only steps into which to look. The root itself is always cleaned up.
        """
        ...
