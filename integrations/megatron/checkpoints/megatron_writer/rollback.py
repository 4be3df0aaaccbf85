"""`perdure rollback` for the checkpoints that Megatron writes. `phases/operator_rollback.py` in the controller decides.

1. While the ranks train on, they verify the *base*, the checkpoint to go back to (`resume/rollback_base.py`).
   Retention spares it from then on.
2. The next round loads the base (`resume/search.py`). No file has changed yet, so the rollback can be undone.
3. Once it is final, or before the new branch's first commit, rank 0 *records* it: the other branch's checkpoints get
   the mark `ABANDONED`, and the tracker files name the base. Later jobs then follow it, even without perdure.

No search falls back to an abandoned checkpoint. One whose step is saved again is moved aside instead of overwritten.
"""

import os
import re
from collections.abc import Collection
from contextlib import suppress
from itertools import count, filterfalse
from pathlib import Path

from .....checkpoint_io.format.marks import ABANDONED
from .....checkpoint_io.format.names import committed_name
from .....protocol.checkpoints import is_milestone
from .....protocol.host.files import sync_directory, write_atomic
from .....protocol.host.limited_reads import read_limited
from .....worker_runtime.training.boundary.files import is_url
from ...protocols import CheckpointOptions
from ..directory import (
    SUPERSEDED,
    counted_steps,
    has_trackers,
    is_abandoned,
    point_trackers,
    remove_trackers,
    save_roots,
    steps_in,
    tracked_step,
)
from ..origin import ORIGIN_FILE

PREFIX = "abandoned_"
"""Begins the name of a replaced checkpoint in `SUPERSEDED`. Bridge 0.6 would count any `iter_N` there."""
_REPLACED = re.compile(PREFIX + r"(?P<step>\d+)_\d+")


def finished_steps(root: Path) -> list[int]:
    """Return the steps in `root` that are not known to be unfinished, on any branch."""
    tracked = tracked_step(root)
    steps: list[int] = []
    for step in steps_in(root):
        checkpoint = root / committed_name(step)
        if 0 < step <= tracked or (checkpoint / ORIGIN_FILE).exists() or is_abandoned(checkpoint):
            steps.append(step)
    return steps


def abandon_branch(config: CheckpointOptions, base: int, pending: Collection[int]) -> None:
    """Make the training continue from the step `base`. If this raises OSError or is interrupted, it can be repeated.

    pending: the steps that the new branch is saving.
    """
    save, *others = map(Path, filterfalse(is_url, save_roots(config)))
    checkpoint = save / committed_name(base)
    shared = _shared_step(checkpoint)
    if shared is None:
        # Beyond the tracker files, `ckpt_step` has left its branch at an unknown step.
        shared = base if base <= tracked_step(save) else 0
    for root in others:  # a resume would prefer their checkpoints if those are later
        _mark_after(root, shared, spared=pending)
        if has_trackers(root):
            remove_trackers(root)
            sync_directory(root)
    _mark_after(save, shared, spared=(base, *pending))
    point_trackers(save, base)
    (checkpoint / ABANDONED).unlink(missing_ok=True)


def _mark_after(root: Path, shared: int, *, spared: Collection[int]) -> None:
    for step in finished_steps(root):
        checkpoint = root / committed_name(step)
        if step <= shared or step in spared:
            continue
        earlier = _shared_step(checkpoint)
        if earlier is None or earlier > shared:
            with suppress(FileNotFoundError):  # retention may be deleting it
                write_atomic(checkpoint / ABANDONED, f"{shared}\n".encode())


def _shared_step(checkpoint: Path) -> int | None:
    """Return the last step that an abandoned checkpoint's branch shares with the training, or None for any other."""
    try:
        return int(read_limited(checkpoint / ABANDONED))
    except FileNotFoundError:
        return None
    except ValueError:  # a user has made the mark
        return 0


def set_aside_abandoned(checkpoint: Path) -> Path:
    """Move an abandoned checkpoint out of the way of the new branch's, and return its new path."""
    directory = checkpoint.parent / SUPERSEDED
    directory.mkdir(exist_ok=True)
    step = checkpoint.name.partition("_")[2]
    targets = (directory / f"{PREFIX}{step}_{number}" for number in count(1))
    return checkpoint.rename(next(filterfalse(os.path.lexists, targets)))


def replaced_in(root: Path, newest: int, keep: int, retain_interval: int | None) -> list[Path]:
    """Return what `set_aside_abandoned` has moved, once `root` has `keep` checkpoints up to the step `newest`.

    The multiples of `retain_interval` are not returned.
    """
    replaced: list[Path] = []
    for path in (root / SUPERSEDED).glob(f"{PREFIX}*"):
        name = _REPLACED.fullmatch(path.name)
        if name is not None and not is_milestone(int(name["step"]), retain_interval):
            replaced.append(path)
    if replaced and 0 < keep <= len(counted_steps(root, newest)):
        return replaced
    return []
