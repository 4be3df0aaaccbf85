"""Replaces a set of files in a directory at one instant, and leaves all its other entries where they are.

A checkpoint consists of many files, and its directory may also hold the user's. Renaming the directory would move
those too, and renaming the files one by one would let a kill leave a mixture. So the files are switched through one
symbolic link, `SWITCH/current`:

1. Each old file gets a hard link in `SWITCH/old`, to which `current` points.
2. Each name that changes becomes a symbolic link to `SWITCH/current/NAME`. Readers still get the old files.
3. One rename points `current` to `SWITCH/new`. From then on, readers get the new files.
4. The new files take the places of the symbolic links.

After a kill at any point, every program reads either all old files or all new ones, and the next replacement cleans up.
"""

import os
import secrets
import shutil
from collections.abc import Collection, Iterable
from pathlib import Path

from .files import delete_tree, rename_durably, sync_directory

SWITCH = ".perdure-switch"


def replace_files(directory: Path, new: Path, *, obsolete: Collection[str] = ()) -> None:
    """Move the files of the directory `new` into `directory`, which need not exist. Raises OSError.

    obsolete: the names of old files that `new` may lack, and that are deleted at the same instant.
    """
    if not directory.exists():
        rename_durably(new, directory)
        return
    _settle(directory)
    new_names = _files_below(new)
    for name in new_names:
        if (directory / name).is_dir():
            raise IsADirectoryError(f"{directory / name} is a directory, but the checkpoint has a file of that name")
    old_names = [name for name in obsolete if (directory / name).exists()]
    names = sorted({*new_names, *old_names})
    try:
        _link_old_files(directory, names)
    except OSError:  # SMB shares and mounted buckets have no links
        shutil.rmtree(directory / SWITCH, ignore_errors=True)
        _swap_directories(directory, new, set(names))
        return
    _switch(directory, new, names)
    _settle(directory)


def _files_below(directory: Path) -> list[str]:
    """Return the relative paths of all that is below `directory`, except real directories."""
    paths = (path for path in directory.rglob("*") if path.is_symlink() or not path.is_dir())
    return [str(path.relative_to(directory)) for path in paths]


def _link_old_files(directory: Path, names: Iterable[str]) -> None:
    switch = directory / SWITCH
    (switch / "old").mkdir(parents=True)
    for name in names:
        if (directory / name).exists():
            kept = switch / "old" / name
            kept.parent.mkdir(parents=True, exist_ok=True)
            os.link(os.path.realpath(directory / name), kept)
    sync_directory(switch / "old")
    _put_link(switch / "current", "old", switch)


def _switch(directory: Path, new: Path, names: Iterable[str]) -> None:
    switch = directory / SWITCH
    rename_durably(new, switch / "new")
    for name in names:
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        _put_link(directory / name, _link_text(name), switch)
    sync_directory(directory)
    _put_link(switch / "current", "new", switch)
    sync_directory(switch)


def _link_text(name: str) -> str:
    return "../" * name.count("/") + f"{SWITCH}/current/{name}"


def _put_link(path: Path, text: str, switch: Path) -> None:
    """Atomically replace `path` by a symbolic link."""
    os.symlink(text, switch / "link")
    os.rename(switch / "link", path)


def _settle(directory: Path) -> None:
    """Replace the symbolic links of a switch, finished or not, by the files that they show."""
    switch = directory / SWITCH
    if not switch.exists():
        return
    # A name that only one side has may be left as a link to nothing.
    for name in sorted({*_files_below(switch / "old"), *_files_below(switch / "new")}):
        path = directory / name
        if not path.is_symlink() or os.readlink(path) != _link_text(name):
            continue
        if os.path.lexists(switch / "current" / name):
            os.rename(switch / "current" / name, path)
        else:
            path.unlink()
    sync_directory(directory)
    shutil.rmtree(switch)


def _swap_directories(directory: Path, new: Path, replaced: Collection[str]) -> None:
    """Replace the whole directory, and move its other files back. After a kill they are in `NAME.replaced-*`."""
    old = directory.with_name(f"{directory.name}.replaced-{secrets.token_hex(4)}")
    os.rename(directory, old)
    rename_durably(new, directory)
    for name in _files_below(old):
        if name not in replaced:
            (directory / name).parent.mkdir(parents=True, exist_ok=True)
            os.rename(old / name, directory / name)
    delete_tree(old)
