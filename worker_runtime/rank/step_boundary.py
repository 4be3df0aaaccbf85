"""The interface of `own_loop/`, which finds the step boundaries of a hand-written loop; see `step_cycle.py`."""

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Protocol

from ...checkpoint_io.api.trainer_calls import SaveNow
from ..collectives.deadlines import StepDeadlines
from .rescue.step_state import StepState

if TYPE_CHECKING:
    from ...checkpoint_io.saving.handle import Saving


class StepBoundary(Protocol):
    """Follows a hand-written loop through one round, and may defer its saves and stops to the end of their step.

    Attributes:
        has_deferred: Whether any save of the round has waited for its boundary.
    """

    has_deferred: bool

    # `TrainerCalls` describes these four.
    def note_restore(self, state: Mapping[str, Any]) -> None: ...
    def note_due(self, step: int) -> None: ...
    def note_copy(self, step: int) -> None: ...
    def run_save(
        self, step: int, state: Mapping[str, Any], save_now: SaveNow, *, last: bool, into: str | None
    ) -> "Saving | None": ...

    def note_update(self, state: StepState) -> None:
        """Note a call of `Round.update`."""

    def enter_update(self, step: int, state: StepState) -> None:
        """Begin the update, because the trainer enters the block of `Round.update`."""

    def leave_update(self, step: int, state: StepState, *, has_failed: bool) -> None:
        """Find the boundary of the step whose block has ended, and finish the step there."""

    @property
    def is_deferring(self) -> bool:
        """Whether a save waits for the boundary. For any thread."""
        ...

    def copy_deferred(self) -> None:
        """Complete a save that waits for the boundary, if there is one."""

    def note_stop_call(self) -> None:
        """Note that one of the round's first calls of `should_stop` returns False."""

    def delays_stop(self, step: int) -> bool:
        """Return whether the stop at `step` waits for the rest of the step. All ranks answer alike."""
        ...

    def prepare_to_park(self) -> bool:
        """Complete a deferred save, because the trainer offers to stop in an evaluation. Return whether it can."""
        ...

    def note_return(self) -> None:
        """Complete a deferred save, because the training function has returned. May raise StateMismatch."""

    def cut_short(self, deadlines: StepDeadlines, *, is_last_chance: bool) -> bool:
        """Note that a fault has ended the round. Return whether a rescue is to hold the state of a deferred save.

        Args:
            deadlines: Limits the time for reading the state.
            is_last_chance: No further round will save the interrupted step.
        """
        ...

    def close(self) -> None:
        """Stop observing the trainer, and drop all references to its state."""
