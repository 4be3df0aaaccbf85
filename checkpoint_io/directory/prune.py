"""Deletes checkpoints and the leftovers of crashes.

A failed deletion is returned as a message, and is left for the next sweep. Only the caller's guard raises, and an
object store, whose OSError lets the caller retry. The caller decides what to delete; this module only checks that a
directory holds the checkpoint that was named.
"""

from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from ...protocol.checkpoints import SaveId, Tier
from ...protocol.host.files import delete_tree
from ...protocol.host.notes import Warn
from ..format.keep_mark import CheckpointKept
from ..format.names import local_name
from ..storage.commits.rename.delete import finish_deletions
from ..storage.commits.stores import checkpoint_store
from ..storage.commits.tracker import read_tracker, untrack_only_checkpoint
from ..storage.interface import Guard, unguarded
from ..storage.location import Location
from .catalog import update_tracker


def prune(
    root: Location, save: SaveId, tier: Tier, node: str = "", *, warn: Warn, guard: Guard = unguarded
) -> list[str]:
    """Delete a checkpoint from a tier if it exists there, and return the errors.

    root: the tier's directory.
    warn: called if the tracker file could not be updated. The checkpoint is deleted regardless.
    guard: called immediately before each change to the durable tier, which it prevents by raising.

    Raises CheckpointKept if the durable checkpoint has the mark KEEP.
    """
    if tier is Tier.LOCAL:
        return _prune_local(Path(str(root), node), save)
    store = checkpoint_store(root)
    is_untracked = False
    with suppress(OSError):  # the update after the deletion reports what is wrong
        is_untracked = untrack_only_checkpoint(root, save, guard)
    try:
        deletion = store.delete(save, guard)
    except CheckpointKept:
        if is_untracked:
            update_tracker(root, guard=guard)
        raise
    try:
        # Another checkpoint may have been committed while the tracker files were removed.
        if is_untracked or (deletion.may_be_tracked and read_tracker(root) == save.step):
            update_tracker(root, guard=guard)
    except OSError as error:
        warn(f"the tracker in {root} may still name step {save.step}, which is deleted: {error}")
    return deletion.problems


def _prune_local(node_directory: Path, save: SaveId) -> list[str]:
    name = local_name(save)
    return finish_deletions(node_directory, [name]) + delete_tree(node_directory / name)


def sweep(directory: Location, steps: Collection[int] | None = None) -> list[str]:
    """Delete half-deleted directories and temporary files, and return the errors.

    Unfinished checkpoints are kept, because they may have just been started.

    directory: the durable tier's directory, or a node's directory on the local tier.
    steps: see `CheckpointStore.sweep`.
    """
    try:
        return checkpoint_store(directory).sweep(steps)
    except FileNotFoundError:
        return []
    except OSError as error:
        return [f"{directory} cannot be cleaned up: {error}"]
