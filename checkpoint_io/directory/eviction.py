"""Deletes the local checkpoints that other trainings have left on a node, where `may_evict` allows that.

The evidence comes from the other training's home. If the home is gone, it may have been moved or may not be mounted, so
the checkpoints stay. So do those of trainings without a home, and those of earlier releases.

An implied tier takes memory, so the user's next job on the node deletes it even if its training has not ended.
"""

import json
import os
import time
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from ...protocol.checkpoints import SaveId
from ...protocol.host.files import delete_tree, remove_file
from ...protocol.training import TrainingRecord, is_in_home, may_evict
from ..format.marks import RESUME_ONLY, bad_mark
from ..format.names import (
    MANIFEST,
    ORIGIN_FILE,
    TRACKER,
    committed_name,
    committed_steps,
    data_name,
    local_name,
    local_save,
    sidecar_name,
)
from ..format.overwritten import has_own_manifest
from ..format.shards import read_manifest
from ..storage.commits.found import FoundKind, FoundSave
from ..storage.commits.tracker import read_tracker
from ..storage.interface import Guard
from ..storage.location import Location, location_of, storage
from .catalog import files_of, inspect_committed
from .claim import live_owner, may_be_claimed
from .local_scan import scan_local
from .private_listing import node_directories
from .private_removal import remove_private
from .training_file import IN_HOME, name_on_node, read_training, trainings_on_node

INSPECTED_RANKS = 256
"""Of a larger durable checkpoint, only the manifest and the file names are checked, because every node does that."""


class EvictionResult(NamedTuple):
    """The number of other trainings' local checkpoints that were deleted and kept, and the size of those kept."""

    deleted: int = 0
    kept: int = 0
    kept_bytes: int = 0


def evict(directory: Path, own: TrainingRecord, guard: Guard) -> EvictionResult:
    """Evict from a node's local directory. `guard` prevents a deletion by raising. Blocks, and raises OSError."""
    foreign = {save for name in os.listdir(directory) if (save := local_save(name)) and not own.owns(save.attempt_id)}
    shards = [each for each in scan_local(directory.parent, directory.name) if each.save in foreign] if foreign else []
    left = set(foreign)
    for other in (file.training for file in trainings_on_node(directory) if file.training.id != own.id):
        theirs = [each for each in shards if each.save is not None and other.owns(each.save.attempt_id)]
        with suppress(OSError, ValueError):
            for save in _evictable(location_of(other.directory), theirs) if other.directory and theirs else ():
                guard()
                if not delete_tree(directory / local_name(save)):
                    left.discard(save)
        if not any(other.owns(save.attempt_id) for save in left):
            guard()
            remove_file(directory / name_on_node(other.id))
    return EvictionResult(len(foreign - left), len(left), sum(each.nbytes for each in shards if each.save in left))


def evict_leftover(directory: Path) -> bool:
    """Delete an unclaimed private directory if all its checkpoints are stored. Return whether it is gone. Blocks."""
    with suppress(OSError, ValueError):
        nodes = node_directories(directory)
        # The claims come last, because a job may have started while the home was read.
        if all(map(_is_stored, nodes)) and not any(map(may_be_claimed, nodes)):
            remove_private(directory, node="", is_stored=True)
    return not directory.exists()


def _is_stored(directory: Path) -> bool:
    """Whether each shard in a node's local directory has an equally new checkpoint in its training's home."""
    founds = scan_local(directory.parent, directory.name)
    if any(found.unsure for found in founds):
        return False
    shards = [found for found in founds if found.kind is FoundKind.SHARD]
    for file in trainings_on_node(directory):
        if shards and file.training.directory:
            newest = _newest_in(location_of(file.training.directory))
            if newest is not None and not _lacks_state(newest.directory):
                shards = [shard for shard in shards if not newest.replaces(shard)]
    return not shards


def _lacks_state(checkpoint: Location) -> bool:
    """Whether Megatron has saved only the weights."""
    origin = files_of(checkpoint) / ORIGIN_FILE
    return origin.exists() and bool(json.loads(storage(origin).read_limited()).get("lacks"))


class _NewestDurable(NamedTuple):
    """The newest checkpoint in a training's home. attempt_id: None if the trainer has saved it by itself."""

    directory: Location
    training: TrainingRecord
    step: int
    attempt_id: int | None
    function: int

    def replaces(self, shard: FoundSave) -> bool:
        if shard.save is None or shard.function != self.function:
            return False
        return is_in_home(shard.save.step, shard.save.attempt_id, self.training, self.step, self.attempt_id)


def _newest_in(home: Location) -> _NewestDurable | None:
    file = read_training(home / IN_HOME)
    step = _newest_step(home)
    if file is None or step is None or not _is_usable(directory := home / committed_name(step)):
        return None
    if not has_own_manifest(directory):
        return _NewestDurable(directory, file.training, step, attempt_id=None, function=0)
    manifest = read_manifest(directory)
    return _NewestDurable(directory, file.training, step, manifest.attempt_id, manifest.function or 0)


def _evictable(home: Location, shards: list[FoundSave]) -> set[SaveId]:
    newest = _newest_in(home)
    if newest is None or live_owner(home):
        return set()
    idle_s = time.time() - storage(home).changed_at(witness=TRACKER)
    saves = {each.save for each in shards if each.save is not None}
    saves -= {each.save for each in shards if each.unsure or each.function != newest.function}
    return {
        save
        for save in saves
        if may_evict(save.step, save.attempt_id, newest.training, newest.step, newest.attempt_id, idle_s=idle_s)
    }


def _newest_step(home: Location) -> int | None:
    """Return the step in the tracker file, or the newest one that the tracker file passes over."""
    tracked = read_tracker(home)
    if tracked is None:
        return None
    later = (step for step in committed_steps(storage(home).names()) if step > tracked)
    passed_over = (step for step in later if (files_of(home / committed_name(step)) / RESUME_ONLY).exists())
    return max(passed_over, default=tracked)


def _is_usable(directory: Location) -> bool:
    files = files_of(directory)
    names = set(storage(files).names())
    if MANIFEST in names and (ranks := read_manifest(directory).world_size) > INSPECTED_RANKS:
        has_files = all({sidecar_name(rank), data_name(rank, 0)} <= names for rank in range(ranks))
        return has_files and bad_mark(files) is None
    found = inspect_committed(directory)
    return found is not None and found.usable
