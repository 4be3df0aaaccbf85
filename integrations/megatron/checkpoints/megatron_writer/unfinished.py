"""Moves the checkpoints that Megatron has begun and never finished out of its directories.

Megatron writes `iter_N` in place, so a fault leaves a directory that looks like any other. No round may write that step
again: the job may resume beyond it, or the save may have been an operator's. So rank 0 records `Origin.uncommitted`
in `save` before each write, and the next round or job sets those steps aside. No other directory is touched.

Treating every directory beyond the tracker file as unfinished would need no record. But it would also move complete
checkpoints, such as those that a user has rolled back from.
"""

import errno
from collections.abc import Iterable
from pathlib import Path

from .....checkpoint_io.format.names import SUPERSEDED, committed_name
from .....protocol.host.files import write_atomic
from .....protocol.host.limited_reads import read_limited
from .....worker_runtime.training.boundary.files import remove
from ..directory import delete_checkpoints, is_perdures, tracked_step
from ..origin import ORIGIN_FILE, Origin, decode_origin

RECORD = "perdure_uncommitted.json"
"""The file in `save` that holds the round's `Origin`, as long as a save is under way."""
PREFIX = "unfinished_"
"""Begins the name of such a checkpoint in `SUPERSEDED`. Bridge 0.6 would count any `iter_N` there."""


def record_uncommitted(save: Path, origin: Origin) -> None:
    if origin.uncommitted:
        save.mkdir(parents=True, exist_ok=True)
        write_atomic(save / RECORD, origin.to_json().encode())
    else:
        (save / RECORD).unlink(missing_ok=True)


def read_uncommitted(save: Path) -> Origin | None:
    """Return the origin of an earlier round that has ended during a save, if there is one."""
    try:
        return decode_origin(read_limited(save / RECORD))
    except (FileNotFoundError, ValueError):
        return None


def set_aside_unfinished(root: Path, steps: Iterable[int]) -> dict[int, Path | None]:
    """Move those of the `steps` in `root` that are still unfinished, and return their new paths.

    One that cannot be moved for lack of space is deleted, as it would be before the next write, and has no path.
    """
    tracked = tracked_step(root)  # Megatron alone may have completed a step since then
    moved: dict[int, Path | None] = {}
    for step in sorted(steps):
        checkpoint = root / committed_name(step)
        if step <= tracked or not checkpoint.is_dir():
            continue
        if (checkpoint / ORIGIN_FILE).exists() or is_perdures(checkpoint):
            continue
        target = root / SUPERSEDED / f"{PREFIX}{step:07d}"
        try:
            target.parent.mkdir(exist_ok=True)
            remove(target)
            moved[step] = checkpoint.rename(target)
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                raise
            delete_checkpoints([checkpoint])
            moved[step] = None
    return moved


def unfinished_in(root: Path) -> list[Path]:
    """Return the checkpoints that `set_aside_unfinished` has moved."""
    return list((root / SUPERSEDED).glob(f"{PREFIX}*"))
