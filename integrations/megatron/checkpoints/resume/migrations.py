"""Completes the commit that perdure 0.9.0 has made in the wrong directory, so that its training continues.

With `LINK/..` in `save`, that release took the directory beside the link for `save`. It put its tracker file and the
origins there. Megatron's checkpoints are whole, but their own directory has only the uncommitted tracker files.
"""

import os
from pathlib import Path

from .....checkpoint_io.format.names import TRACKER
from .....checkpoint_io.storage.commits.tracker import point_trackers, read_tracker
from ..directory import read_origin, tracked_step, visible_damage
from ..native_format import UNCOMMITTED, store_origin
from ..origin import ORIGIN_FILE, ResumeCandidate


def complete_misplaced_commit(save: str) -> int | None:
    """Return the step that the tracker files in `save` now name, or None if nothing had to be done."""
    root = Path(save)
    if not (root / (TRACKER + UNCOMMITTED)).exists():
        return None
    mistaken = os.path.abspath(save)  # for any other path, this is `save` itself, whose step is not higher
    step = read_tracker(Path(mistaken)) or -1
    checkpoint = ResumeCandidate(step, None, save)
    if step <= tracked_step(root) or (checkpoint.path / ORIGIN_FILE).exists() or visible_damage(checkpoint.path):
        return None
    origin = read_origin(ResumeCandidate(step, None, mistaken).path)
    if origin is None:
        return None
    store_origin(checkpoint.with_origin(origin))
    point_trackers(root, step)
    return step
