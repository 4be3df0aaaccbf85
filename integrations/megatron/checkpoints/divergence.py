"""Keeps the last good one of the checkpoints that Megatron has written itself, if later ones may be wrong."""

from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from ....checkpoint_io.format.names import committed_name
from ....protocol.divergence import NOTHING_SPARED, Spared
from ....worker_runtime.resume_check.check import current_check
from ....worker_runtime.resume_check.divergence_file import DivergenceFile, own_findings
from ....worker_runtime.resume_check.postponed_deletions import choose_witness
from ....worker_runtime.training.boundary.files import is_url
from .collectives import distributed, gathered
from .directory import delete_unless_kept, is_complete, steps_in


class Protection(NamedTuple):
    """What the retention after a commit must spare.

    spared: For rank 0. With a witness, its `bad_step` is the step in which the loss may not be finite.
    witness: The rank that completes the retention after the next loss (`resume_check/postponed_deletions.py`), if any.
    directory: Where the witness reads what else to keep.
    """

    spared: Spared = NOTHING_SPARED
    witness: int | None = None
    directory: Path = Path()

    def delete_later(self, step: int, find_old: Callable[[], list[Path]]) -> None:
        """Let the witness delete the old checkpoints. All ranks call this, once that of `step` is committed."""
        if self.witness is not None and self.witness == distributed.get_rank():
            current_check().delete_after_next_loss(step, lambda: delete_unless_kept(self._deletable(find_old())))

    def _deletable(self, old: list[Path]) -> list[Path]:
        return without_last_good(old, DivergenceFile(self.directory).read_spared())


def inherit_divergence(save: str | None) -> None:
    """Continue the divergence that an earlier round has stored in `save`, if the round's first loss is not finite."""
    if save and not is_url(save):
        current_check().inherit_divergence(DivergenceFile(Path(save)).read)


def store_divergence(save: str | None, step: int, *, keeps_one: bool) -> Protection:
    """Store which checkpoints retention must keep, for the commit of `step`. keeps_one: `most_recent_k` is 1.

    All ranks must call this, because only the last stage of a pipeline has a loss.
    """
    if not current_check().is_open or not save or is_url(save):
        return Protection()
    findings = gathered(own_findings())
    spared = NOTHING_SPARED
    if distributed.get_rank() == 0:
        spared = DivergenceFile(Path(save)).update(findings)
    witness = choose_witness([each.latest_loss for each in findings])
    if keeps_one and witness is not None:
        return Protection(spared._replace(bad_step=step + 1), witness, Path(save))
    return Protection(spared)


def without_last_good(old: list[Path], spared: Spared) -> list[Path]:
    """Return those of one directory's `old` checkpoints that may be deleted."""
    if spared == NOTHING_SPARED or not old:
        return old
    root = old[0].parent
    complete = [step for step in steps_in(root) if is_complete(root / committed_name(step))]
    kept = {committed_name(step) for step in spared.among(complete)}
    return [path for path in old if path.name not in kept]
