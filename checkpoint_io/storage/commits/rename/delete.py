"""Deletes checkpoints in a directory. Each is renamed to a trash name first, so that it disappears at once.

A failed deletion is returned as a message, and is left for the next sweep.
"""

import os
from collections.abc import Callable
from pathlib import Path

from .....protocol.checkpoints import SaveId
from .....protocol.host.files import NEW, TRASH, delete_tree
from ....format.names import bad_name, committed_name, kept_name, saving_name, untracked_name, untracked_saving_name
from ....format.shards import save_id_in
from ...interface import Guard
from ..found import FoundKind
from ..interface import Deletion, SaveFilter
from .scan import inspect


def delete(root: Path, save: SaveId, guard: Guard) -> Deletion:
    """See `CheckpointStore.delete`."""
    own_names = [saving_name(save), bad_name(save), kept_name(save)]
    final = root / committed_name(save.step)
    own_names += [untracked_saving_name(save), untracked_name(save)]
    problems = finish_deletions(root, [*own_names, final.name])
    for name in own_names:
        guard()
        problems += delete_tree(root / name)
    owner = save_id_in(final)
    if owner == save:
        guard()
        problems += delete_tree(final)
    elif owner is None:
        found = inspect(final)
        if found is not None and (found.kind is FoundKind.COMMITTED or found.unsure):
            problems.append(f"{final} was not deleted: cannot determine which checkpoint it is ({found.why})")
    return Deletion(problems, may_be_tracked=owner == save)


def delete_unwanted(root: Path, save_of: Callable[[str], SaveId | None], is_unwanted: SaveFilter, guard: Guard) -> None:
    """Delete the unwanted checkpoints among the entries whose names `save_of` recognizes. Raises OSError.

    This also finishes the deletions that an error has interrupted.
    """
    for name in os.listdir(root):
        save = save_of(name)
        if name.startswith(TRASH) or (save is not None and is_unwanted(save)):
            guard()
            delete_tree(root / name)


def finish_deletions(root: Path, names: list[str]) -> list[str]:
    """Finish interrupted deletions of these entries, which already have their trash names. Return the errors."""
    try:
        return sweep(root, endings=tuple(f"-{name}" for name in names))
    except FileNotFoundError:
        return []
    except OSError as error:
        return [f"{root} cannot be listed: {error}"]


def sweep(root: Path, endings: tuple[str, ...] = ("",)) -> list[str]:
    """Delete half-deleted directories and temporary files with these endings, and return the errors. Raises OSError."""
    problems: list[str] = []
    for name in sorted(os.listdir(root)):
        if name.startswith((TRASH, NEW)) and name.endswith(endings):
            problems += delete_tree(root / name)
    return problems
