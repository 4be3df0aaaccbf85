"""Finds a data loader that was not restored with the model, and gives samples again that were trained on.

Such a loader begins its epoch anew, or goes on from a place shortly before the right one. So the first and the last
samples of the epoch are enough to know it, however many there are between them.

A sound sampler repeats samples, too: it fills up the last batches of an epoch with the first samples. So the first
batch of the epoch counts only as the very beginning of what comes after a restore.
"""

from array import array
from collections import deque
from collections.abc import Iterable, Mapping
from operator import index
from typing import Any, SupportsIndex, cast

from ...protocol.errors import PerdureError

KEPT = 1024
"""Samples at each end of what a rank has seen in an epoch."""

MEND = "save and restore the state of the data loader with the model"


class RepeatedSample(PerdureError, RuntimeError):
    """The data do not go on where the checkpoint was saved. No retry helps: the program is to be changed."""


class SeenSamples:
    """The samples that this rank has trained on in the present epoch. It belongs into the state that is saved.

        seen = perdure.SeenSamples()
        round.checkpointer.restore({"model": model, "loader": loader, "seen": seen})
        ...
        seen.add(batch["id"], epoch=epoch)

    Only what came before the restore is compared, so a step may run twice. Not for data that are drawn with
    replacement.
    """

    def __init__(self) -> None:
        self._begin(0)

    def _begin(self, epoch: int) -> None:
        self._epoch = epoch
        self._first = array("q")
        self._last: deque[int] = deque(maxlen=KEPT)
        self._first_batch_size = 0
        self._restored: frozenset[int] = frozenset()
        self._just_restored = False

    def add(self, ids: Iterable[SupportsIndex], *, epoch: int = 0) -> None:
        """Note the samples of a batch.

        ids: a whole number of 64 bits for each, as a list or a tensor with one dimension
        epoch: from 0; in a later one each sample may come again
        Raises RepeatedSample if the checkpoint had one of them, or a later epoch; TypeError for other ids.
        """
        try:
            # A tensor is read at once: each single element would wait for its device.
            numbers = array("q", cast(Any, ids).tolist() if hasattr(ids, "tolist") else map(index, ids))
        except (TypeError, OverflowError):
            raise TypeError(f"SeenSamples.add takes a row of whole numbers of 64 bits, not {ids!r:.80}") from None
        if epoch < self._epoch and self._restored:
            raise RepeatedSample(f"the data are in epoch {epoch}, the checkpoint in epoch {self._epoch}: {MEND}")
        if epoch != self._epoch:
            self._begin(index(epoch))
        repeated = self._restored.intersection(numbers)
        if repeated and not (self._just_restored and numbers[0] in repeated):
            repeated = repeated.difference(self._first[: self._first_batch_size])
        if repeated:
            raise RepeatedSample(f"sample {min(repeated)} of epoch {epoch} comes again after the restore: {MEND}")
        self._just_restored = False
        self._first_batch_size = self._first_batch_size or len(numbers)
        self._first.extend(numbers[: KEPT - len(self._first)])
        self._last.extend(numbers)

    def state_dict(self) -> dict[str, Any]:
        first, last = self._first.tobytes(), array("q", self._last).tobytes()
        return {"epoch": self._epoch, "first": first, "last": last, "first_batch_size": self._first_batch_size}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._begin(state["epoch"])
        self._first.frombytes(state["first"])
        self._last.extend(array("q", state["last"]))
        self._first_batch_size = state["first_batch_size"]
        self._restored = frozenset((*self._first, *self._last))
        self._just_restored = True
