"""Keeps the last good one of the checkpoints that Megatron has written itself, while the loss is not finite."""

from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from ....checkpoint_io.format.names import committed_name
from ....protocol.divergence import last_good_step
from ....worker_runtime.resume_check.check import current_check
from ....worker_runtime.resume_check.divergence_file import DivergenceFile
from ....worker_runtime.resume_check.postponed_deletions import choose_witness
from ....worker_runtime.training.boundary.files import is_url
from .collectives import distributed, gathered
from .directory import delete_checkpoints, is_complete, steps_in


class Protection(NamedTuple):
    """What the retention after a commit must spare.

    bad_step: On rank 0, the step from which the loss has not been finite. With a witness, the step in which it may not.
    witness: The rank that completes the retention after the next loss (`resume_check/postponed_deletions.py`), if any.
    """

    bad_step: int | None = None
    witness: int | None = None

    def delete_later(self, step: int, find_old: Callable[[], list[Path]]) -> None:
        """Let the witness delete the old checkpoints. All ranks call this, once that of `step` is committed."""
        if self.witness is not None and self.witness == distributed.get_rank():
            current_check().delete_after_next_loss(step, lambda: delete_checkpoints(find_old()))


def inherit_divergence(save: str | None) -> None:
    """Continue the divergence that an earlier round has stored in `save`, if the round's first loss is not finite."""
    if save and not is_url(save):
        current_check().inherit_divergence(DivergenceFile(Path(save)).read)


def store_divergence(save: str | None, step: int, *, keeps_one: bool) -> Protection:
    """Store from which step on the loss has not been finite, for the commit of `step`. keeps_one: `most_recent_k` is 1.

    All ranks must call this, because only the last stage of a pipeline has a loss.
    """
    if not current_check().is_open or not save or is_url(save):
        return Protection()
    losses = gathered(current_check().latest_loss())
    bad_step = None
    if distributed.get_rank() == 0:
        bad_step = DivergenceFile(Path(save)).update(losses)
    witness = choose_witness(losses)
    if keeps_one and witness is not None:
        return Protection(step + 1, witness)
    return Protection(bad_step)


def without_last_good(old: list[Path], bad_step: int | None) -> list[Path]:
    """Return those of one directory's `old` checkpoints that may be deleted, given `Protection.bad_step`."""
    if bad_step is None or not old:
        return old
    root = old[0].parent
    complete = [step for step in steps_in(root) if is_complete(root / committed_name(step))]
    step = last_good_step(complete, bad_step)
    if step is None:
        return old
    return [path for path in old if path.name != committed_name(step)]
