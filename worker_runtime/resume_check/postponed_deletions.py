"""Postpones the deletion of a training's only earlier checkpoint, where a rank deletes it and not the controller.

Ruined weights show only in the next step's loss. They show on every rank that has a loss, so one such rank, the
*witness*, decides alone, and the next step needs no collective. A deletion that does not happen here, as after a fault,
is left to the retention that follows the next checkpoint.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from threading import Thread

from ...protocol.divergence import LossReport, LossState


def choose_witness(losses: Sequence[LossReport | None]) -> int | None:
    """Return the witness, given `RoundCheck.latest_loss` of all ranks. None unless the loss is known and finite."""
    known = [loss for loss in losses if loss is not None]
    if not known or any(loss.state is not LossState.FINITE for loss in known):
        return None
    return known[0].rank


class PostponedDeletions:
    """The deletions for which this rank is the witness. They run in a thread, so that they hold up no step."""

    def __init__(self) -> None:
        self._waiting: tuple[int, Callable[[], None]] | None = None
        self._thread: Thread | None = None

    def add(self, step: int, delete: Callable[[], None]) -> None:
        """Let `delete` wait for the step after the checkpoint of `step`."""
        self._waiting = step, delete

    def cancel(self) -> None:
        self._waiting = None

    def start_before(self, good_step: float) -> None:
        """Start the waiting deletion if its new checkpoint precedes `good_step`."""
        if self._waiting is None:
            return
        step, delete = self._waiting
        if step >= good_step:
            return
        self._waiting = None
        thread = Thread(target=_try_to_delete, args=(delete,), name="perdure-retention")
        with suppress(RuntimeError):  # the process cannot start a thread
            thread.start()
            self._thread = thread

    @property
    def is_running(self) -> bool:
        return self._thread is not None and self._thread.is_alive()

    def wait(self, timeout_s: float) -> None:
        if self._thread is not None:
            self._thread.join(timeout_s)


def _try_to_delete(delete: Callable[[], None]) -> None:
    with suppress(OSError):
        delete()
