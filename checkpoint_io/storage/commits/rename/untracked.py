"""Finds *untracked* checkpoints: those that perdure keeps in a directory whose tracker file belongs to a framework.

Megatron could not load them, and it deletes its old checkpoints by counting all entries `iter_*`, in some versions even
those in subdirectories. So an untracked checkpoint has another name, which earlier releases ignore too. That name has
its whole ID, so it never replaces another checkpoint.

The process that writes the shards chooses the name. All later operations follow the name that exists.
"""

import os
from pathlib import Path

from .....protocol.checkpoints import SaveId
from ....format.names import untracked_name, untracked_save, untracked_saving_name, untracked_saving_save
from ...location import Location
from ..found import UNCOMMITTED, FoundKind, FoundSave
from .scan import inspect, scan_entries


def is_untracked(root: Location, save: SaveId) -> bool:
    """Whether `root` has this checkpoint as an untracked one, committed or not."""
    if not isinstance(root, Path):
        return False
    # In this order, a concurrent commit cannot hide both names.
    return os.path.exists(root / untracked_saving_name(save)) or os.path.exists(root / untracked_name(save))


def scan_untracked(root: Location) -> list[FoundSave]:
    """Return the untracked checkpoints in `root`, by descending step. Raises OSError."""
    if not isinstance(root, Path):
        return []
    return scan_entries(root, _inspect_entry)


def _inspect_entry(path: Path) -> list[FoundSave]:
    if (save := untracked_saving_save(path.name)) is not None:
        return [FoundSave(kind=FoundKind.SAVING, path=path, save=save, step=save.step, why=UNCOMMITTED)]
    if untracked_save(path.name) is None:
        return []
    committed = inspect(path)
    if committed is None:
        return []
    return [committed]
