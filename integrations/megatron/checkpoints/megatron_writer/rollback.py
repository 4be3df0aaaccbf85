"""`perdure rollback` for the checkpoints that Megatron writes. `phases/operator_rollback.py` in the controller decides.

1. While the ranks train on, they verify the *base*, the checkpoint to go back to. Retention spares it from then on.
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
from .....checkpoint_io.format.names import DCP_METADATA, committed_name
from .....protocol.checkpoints import is_milestone
from .....protocol.host.files import sync_directory, write_atomic
from .....protocol.host.limited_reads import read_limited
from .....worker_runtime import Round
from .....worker_runtime.training.boundary.files import is_url
from ...commands import OWN_ROLLBACK
from ...protocols import CheckpointOptions
from ..directory import (
    SUPERSEDED,
    content_damage,
    counted_steps,
    has_trackers,
    has_unlisted_files,
    is_abandoned,
    is_perdures,
    point_trackers,
    read_origin,
    remove_trackers,
    save_roots,
    steps_in,
    tracked_step,
    visible_damage,
)
from ..origin import ORIGIN_FILE, Origin, ResumeCandidate
from ..resume.load_decision import LoadDecision, is_own, judge

PREFIX = "abandoned_"
"""Begins the name of a replaced checkpoint in `SUPERSEDED`. Bridge 0.6 would count any `iter_N` there."""
_REPLACED = re.compile(PREFIX + r"(?P<step>\d+)_\d+")
NEAREST = 5
"""How many other steps the refusal of a missing one names."""


def objection_to_base(round: Round, config: CheckpointOptions, current: Origin, step: int) -> str | None:
    """Return why the training cannot go back to `step`, as far as this rank's share shows. This is no collective call.

    It runs in another thread than the training's, and raises OSError or ValueError if it cannot read a file.
    """
    base = ResumeCandidate(step, None, str(config.save))
    if round.rank == 0 and (why := _why_unusable(base, current)):
        return why
    return content_damage(base.path, round.rank, round.world_size)


def _why_unusable(base: ResumeCandidate, current: Origin) -> str | None:
    root = Path(base.root)
    committed = _committed_steps(root)
    if base.step not in committed:
        nearest = sorted(committed, key=lambda step: abs(step - base.step))[:NEAREST]
        others = f"the nearest are {', '.join(map(str, sorted(nearest)))}" if nearest else "it has none"
        return f"Megatron has committed no checkpoint of that step to {root}; {others}"
    if is_perdures(base.path):
        return f"perdure's writer has saved it, and this job has Megatron's: {OWN_ROLLBACK}"
    lists_files = (base.path / DCP_METADATA).exists() or not has_unlisted_files(base.path)
    if lists_files and (damage := visible_damage(base.path)):
        return damage
    base = base.with_origin(read_origin(base.path))
    if base.origin is not None and base.origin.lacks:
        return f"it was saved without {' and '.join(base.origin.lacks)}, so the training cannot continue exactly"
    if not is_own(base, current) or judge(base, current, is_restart=True) is not LoadDecision.RESUME:
        return f"it has other load options than this job, or belongs to another training: {OWN_ROLLBACK}"
    return None


def _committed_steps(root: Path) -> list[int]:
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
    for step in _committed_steps(root):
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
