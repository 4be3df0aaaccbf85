"""The number of batches in a step of `round.steps`, in a world of any size.

The number changes only if the trainer asks for that with `keep_global_batch=True`, because only the trainer knows what
it divides its loss by. Earlier releases changed it for every body that uses `len(batches)`. Such a program would now
train differently, so its resume is refused until it passes the argument.
"""

from ..data.resizing import GlobalBatch, WorldSizeMismatch, log_once

_CHOICE = (
    "pass keep_global_batch=True to the loop if the body divides its loss by len(batches), and otherwise "
    "keep_global_batch=False"
)


class Accumulation:
    """The arguments `accumulate` and `keep_global_batch` of one loop. Raises TypeError."""

    def __init__(self, count: int | None, *, keep_global_batch: object) -> None:
        if keep_global_batch is not None and not isinstance(keep_global_batch, bool):
            raise TypeError(f"keep_global_batch must be True or False, not {keep_global_batch!r:.80}")
        if keep_global_batch and count is None:
            raise TypeError("keep_global_batch=True changes the number of batches in a step: pass accumulate too")
        self._count = count
        self._keeps = keep_global_batch

    def global_batch(self, loader: object) -> GlobalBatch:
        return GlobalBatch(self._count or 1, loader, adjustable=bool(self._keeps))

    def check(self, batch: GlobalBatch, *, has_length: bool) -> None:
        """Log or refuse the number that the restore has left in `batch`. has_length: the body uses that number."""
        if self._count is None:
            return
        if batch.accumulation != self._count:
            log_once(f"len(batches) is now {batch.accumulation} instead of {self._count}, to keep the global batch")
        if self._keeps is not None:
            return
        if not has_length:
            log_once(
                f"accumulate={self._count} applies in a world of any size; to keep the global batch instead, divide "
                "the loss by len(batches), and pass keep_global_batch=True"
            )
        elif batch.fitting == self._count:
            log_once(f"a resume in a world of another size may be refused: {_CHOICE}", "warning")
        else:
            raise WorldSizeMismatch(
                f"keeping the global batch needs {batch.fitting} instead of {self._count} batches per step, and "
                f"perdure cannot know whether the loss allows that: {_CHOICE}"
            )
