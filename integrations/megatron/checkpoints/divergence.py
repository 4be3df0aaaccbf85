"""Keeps the last good one of the checkpoints that Megatron has written itself, while the loss is not finite."""

from pathlib import Path

from ....checkpoint_io.format.names import committed_name
from ....protocol.divergence import last_good_step
from ....worker_runtime.resume_check.check import current_check
from ....worker_runtime.resume_check.divergence_file import DivergenceFile
from ....worker_runtime.training.boundary.files import is_url
from .directory import LAST_FILES, steps_in
from .ranks import distributed, gathered


def inherit_divergence(save: str | None) -> None:
    """Continue the divergence that an earlier round has stored in `save`, if the round's first loss is not finite."""
    if save and not is_url(save):
        current_check().inherit_divergence(DivergenceFile(Path(save)).read)


def store_divergence(save: str | None) -> int | None:
    """Store from which step on the loss has not been finite, and return that step on rank 0.

    All ranks must call this, because only the last stage of a pipeline has a loss.
    """
    if not current_check().is_open or not save or is_url(save):
        return None
    losses = gathered(current_check().latest_loss())
    if distributed.get_rank() != 0:
        return None
    return DivergenceFile(Path(save)).update(losses)


def without_last_good(old: list[Path], bad_step: int | None) -> list[Path]:
    """Return those of one directory's `old` checkpoints that may be deleted, given the result of `store_divergence`."""
    if bad_step is None or not old:
        return old
    root = old[0].parent
    complete = [step for step in steps_in(root) if _is_complete(root / committed_name(step))]
    step = last_good_step(complete, bad_step)
    if step is None:
        return old
    return [path for path in old if path.name != committed_name(step)]


def _is_complete(checkpoint: Path) -> bool:
    return any((checkpoint / name).exists() for name in LAST_FILES)
