"""Chooses how the checkpoints at a location are committed: by a rename, or by a marker. See `interface.py`."""

import os

from ....protocol.checkpoints import SaveId
from ....protocol.host.urls import is_store_url
from ...format.names import saving_name, untracked_saving_name
from ..location import Location, location_of
from ..objects import ObjectPath
from .interface import CheckpointStore, StoredCheckpoint
from .marker.checkpoint import MarkerCheckpoint
from .marker.layout import data_directory
from .marker.store import MarkerStore
from .rename.checkpoint import RenameCheckpoint
from .rename.store import RenameStore


def checkpoint_store(root: Location) -> CheckpointStore:
    """Return the operations on the checkpoints below `root`."""
    if isinstance(root, ObjectPath):
        return MarkerStore(root)
    return RenameStore(root)


def checkpoint_at(location: Location) -> StoredCheckpoint:
    """Return the operations on the one checkpoint at `location`."""
    if isinstance(location, ObjectPath):
        return MarkerCheckpoint(location)
    return RenameCheckpoint(location)


def shard_directory(destination: str, save: SaveId) -> str:
    """Return the directory into which a writer puts its shard of a durable checkpoint.

    destination: the root of a store, the result of `StoredCheckpoint.destination`, or an untracked checkpoint itself.
    """
    if os.path.basename(destination) == untracked_saving_name(save):
        return destination
    if not is_store_url(destination):
        return os.path.join(destination, saving_name(save))
    location = location_of(destination)
    if isinstance(location, ObjectPath) and destination.endswith("/"):  # it is the checkpoint's own name
        return str(data_directory(location, save))
    return str(checkpoint_store(location).saving_directory(save))
