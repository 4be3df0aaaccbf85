"""The number of batches in a step of `round.steps`, in a world of any size.

A loss that is divided by a constant would change its scale with that number. So the number changes only with
`keep_global_batch=True`, or without that argument if the loop's body divides by `len(batches)`.
"""

from ...resume_check.check import Doubt, current_check
from ..data.resizing import GlobalBatch, log_once


class Accumulation:
    """The arguments `accumulate` and `keep_global_batch` of one loop. Raises TypeError."""

    def __init__(self, count: int | None, *, keep_global_batch: object) -> None:
        if keep_global_batch is not None and not isinstance(keep_global_batch, bool):
            raise TypeError(f"keep_global_batch must be True or False, not {keep_global_batch!r:.80}")
        if keep_global_batch and count is None:
            raise TypeError("keep_global_batch=True changes the number of batches in a step: pass accumulate too")
        self._count = count
        self._keeps = keep_global_batch

    @property
    def keeps_global_batch(self) -> bool:
        """Whether the script has asked for that. A division by `len(batches)` alone does not let a job shrink."""
        return bool(self._keeps)

    def global_batch(self, loader: object, *, divides_by_length: bool) -> GlobalBatch:
        adjustable = self._keeps
        if adjustable is None:
            adjustable = divides_by_length and self._count is not None
        return GlobalBatch(self._count or 1, loader, adjustable=adjustable)

    def log(self, batch: GlobalBatch) -> None:
        """Log the number that the restore has left in `batch`, if that is not the script's."""
        if self._count in (None, batch.accumulation):
            return
        text = f"len(batches) is now {batch.accumulation} instead of {self._count}, to keep the global batch"
        if self._keeps:
            log_once(text)
        else:
            # The division may only be for the log, and a resize leaves no record that would show that.
            doubt = f"{text}; pass keep_global_batch=True if the loss is divided by that length, and else False"
            log_once(doubt, "warning")
            current_check().note_doubt(lambda: Doubt(doubt))
