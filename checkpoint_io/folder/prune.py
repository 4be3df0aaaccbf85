"""Deleting saves, and what crashes left behind.

Nothing here raises: a folder that cannot be deleted is a line for the log, and stays for the next sweep. What may be
deleted is the caller's decision; here it is only made sure that the folder is the save that was named.
"""

import os
from collections.abc import Callable, Iterator
from pathlib import Path

from ...protocol.checkpoints import SaveId, Tier
from ...protocol.host.files import NEW, TRASH, delete_tree
from ..format.names import bad_name, local_name, published_name, saving_name
from .catalog import FoundKind, look_published, whose
from .publish import point_tracker, read_tracker


def prune(root: Path, save: SaveId, tier: Tier, node: str = "", *, warn: Callable[[str], None]) -> list[str]:
    """Delete a save from a tier, where it is there.

    root: the tier's folder.
    warn: is told why the tracker still names the save, if it does. The save is deleted all the same.

    Returns why it is not deleted, or not all of it.
    """
    if tier is Tier.LOCAL:
        return _finish(root / node, local_name(save)) + delete_tree(root / node / local_name(save))
    problems = _finish(root, saving_name(save), bad_name(save), published_name(save.step))
    problems += delete_tree(root / saving_name(save)) + delete_tree(root / bad_name(save))
    published = root / published_name(save.step)
    owner = whose(published)
    if owner is None:
        found = look_published(published)
        if found is not None and (found.kind is FoundKind.PUBLISHED or found.unsure):
            problems.append(f"{published} was not deleted: cannot determine which checkpoint it is ({found.why})")
    elif owner == save:
        problems += delete_tree(published)
        try:
            if read_tracker(root) == save.step:
                point_tracker(root)
        except OSError as error:
            warn(f"the tracker in {root} may still name step {save.step}, which is deleted: {error}")
    return problems


def _finish(folder: Path, *names: str) -> list[str]:
    """Delete what an earlier try has left of these, which has their names no longer. Returns what went wrong."""
    ends = tuple(f"-{name}" for name in names)
    try:
        left = [path for path in _leftovers(folder) if path.name.startswith(TRASH) and path.name.endswith(ends)]
    except FileNotFoundError:
        return []
    except OSError as error:
        return [f"{folder} cannot be listed: {error}"]
    return [problem for path in left for problem in delete_tree(path)]


def sweep(folder: Path) -> list[str]:
    """Delete what is half deleted, and temporary files. Unfinished saves stay: any of them may have begun just now.

    folder: the durable tier's, or a node's on the local tier.

    Returns what went wrong.
    """
    problems: list[str] = []
    try:
        for path in _leftovers(folder):
            problems += delete_tree(path)
    except FileNotFoundError:
        pass
    except OSError as error:
        problems.append(f"{folder} cannot be cleaned up: {error}")
    return problems


def _leftovers(folder: Path) -> Iterator[Path]:
    for name in sorted(os.listdir(folder)):
        if name.startswith((TRASH, NEW)):
            yield folder / name
