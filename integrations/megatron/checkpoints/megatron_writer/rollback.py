"""`perdure rollback` for the checkpoints that Megatron writes. `phases/operator_rollback.py` in the controller decides.

1. While the ranks train on, they verify the *base*, the checkpoint to go back to (`resume/rollback_base.py`).
   Retention spares it from then on.
2. The next round loads the base (`resume/search.py`). No file has changed yet, so the rollback can be undone.
3. Once it is final, or before the new branch's first commit, rank 0 marks the other branch's checkpoints, and
   points the tracker files at the base (`checkpoint_io/directory/abandonment.py`).

No search falls back to an abandoned checkpoint. One whose step is saved again is moved aside instead of overwritten.
"""

import os
import re
from collections.abc import Collection
from itertools import count, filterfalse
from pathlib import Path

from .....checkpoint_io.directory.abandonment import mark_by_step
from .....checkpoint_io.format.names import SUPERSEDED
from .....protocol.checkpoints import is_milestone
from .....worker_runtime.training.boundary.files import is_url
from ...protocols import CheckpointOptions
from ..directory import counted_steps, save_roots

PREFIX = "abandoned_"
"""Begins the name of a replaced checkpoint in `SUPERSEDED`. Bridge 0.6 would count any `iter_N` there."""
_REPLACED = re.compile(PREFIX + r"(?P<step>\d+)_\d+")


def abandon_branch(config: CheckpointOptions, base: int, pending: Collection[int]) -> None:
    """Make the training continue from the step `base`. If this raises OSError or is interrupted, it can be repeated.

    pending: the steps that the new branch is saving.
    """
    save, *others = map(Path, filterfalse(is_url, save_roots(config)))
    mark_by_step(save, base, others=others, spared=pending)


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
