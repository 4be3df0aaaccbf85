"""Deletes checkpoints in a directory. Each is renamed to a trash name first, so that it disappears at once.

A failed deletion is returned as a message, and is left for the next sweep.

What a user has put into a checkpoint is moved out first. It cannot stay under the checkpoint's name, which searches
would take for a checkpoint, and which that step may need again. A checkpoint in Megatron's format is deleted whole, as
Megatron does, because Megatron and its callbacks add files that belong to it.
"""

import os
from collections.abc import Callable
from contextlib import suppress
from itertools import chain, count
from pathlib import Path

from .....protocol.checkpoints import SaveId
from .....protocol.host.files import TRASH, delete_tree, is_leftover, sync_directory
from ....format.keep_mark import deleting
from ....format.names import (
    bad_name,
    committed_name,
    earlier_name,
    kept_name,
    present_name,
    saving_name,
    untracked_name,
    untracked_saving_name,
    users_files_name,
)
from ....format.own_files import others_among
from ....format.pieces import COMMON
from ....format.shards import save_id_in
from ...interface import Guard
from ...location import Location
from ..found import FoundKind
from ..interface import Deletion, SaveFilter
from .scan import inspect


def delete(root: Path, save: SaveId, guard: Guard) -> Deletion:
    """See `CheckpointStore.delete`."""
    private_names = [saving_name(save), untracked_saving_name(save), untracked_name(save)]
    former_names = [bad_name(save), kept_name(save)]
    former_names += [earlier_name(name) for name in former_names]
    final = root / committed_name(save.step)
    problems = finish_deletions(root, [*private_names, *former_names, final.name])
    for name in private_names:
        guard()
        problems += delete_tree(root / name)
    for name in former_names:
        guard()
        if os.path.lexists(root / name):
            problems += delete_checkpoint(root / name, save.step)
    owner = save_id_in(final)
    if owner == save:
        guard()
        problems += delete_checkpoint(final, save.step)
    elif owner is None:
        found = inspect(final)
        if found is not None and (found.kind is FoundKind.COMMITTED or found.unsure):
            problems.append(f"{final} was not deleted: cannot determine which checkpoint it is ({found.why})")
    return Deletion(problems, may_be_tracked=owner == save)


def delete_checkpoint(directory: Path, step: int) -> list[str]:
    """Delete a checkpoint that is or was committed, but not the user's files in it. Return the errors.

    Raises CheckpointKept.
    """
    try:
        with deleting(directory):
            return _delete_without_users_files(directory, step)
    except OSError as error:
        return [f"{directory} cannot be deleted: {error}"]


def _delete_without_users_files(directory: Path, step: int) -> list[str]:
    try:
        _move_users_files_out(directory, step)
    except OSError as error:
        if directory.exists():
            return [f"{directory} cannot be deleted, because its other files cannot be moved out: {error}"]
    return delete_tree(directory)


def _move_users_files_out(directory: Path, step: int) -> None:
    if directory.is_symlink():  # only the link is deleted
        return
    names = os.listdir(directory)
    others = others_among(names)
    if not others or COMMON in names:
        return
    target = _free_path(directory.with_name(users_files_name(step)))
    target.mkdir()
    for name in others:
        os.rename(directory / name, target / name)
    sync_directory(target)


def _free_path(path: Path) -> Path:
    """Return `path`, with a number if it exists. A step may be saved and deleted several times."""
    numbered = (path.with_name(f"{path.name}.{number}") for number in count(2))
    return next(each for each in chain([path], numbered) if not os.path.lexists(each))


def delete_unwanted(root: Path, save_of: Callable[[str], SaveId | None], is_unwanted: SaveFilter, guard: Guard) -> None:
    """Delete the unwanted checkpoints among the entries whose names `save_of` recognizes. Raises OSError.

    This also finishes the deletions that an error has interrupted.
    """
    for name in os.listdir(root):
        save = save_of(name)
        is_trash = name.startswith(TRASH) and is_leftover(name)
        if is_trash or (save is not None and is_unwanted(save)):
            guard()
            delete_tree(root / name)


def rename_earlier(root: Location) -> None:
    """Give the directories of earlier releases their present names. Those on which that fails can still be read."""
    if not isinstance(root, Path):
        return
    with suppress(FileNotFoundError):
        for name in os.listdir(root):
            if present_name(name) != name:
                with suppress(OSError):  # another daemon may have been first
                    os.rename(root / name, root / present_name(name))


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
        if is_leftover(name) and name.endswith(endings):
            problems += delete_tree(root / name)
    return problems
