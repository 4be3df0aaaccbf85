"""The interface behind which the runtime finds the end of a step that the trainer does not declare.

The *step boundary* is the place in a training loop at which a resumed trainer begins. A checkpoint is exact only if it
holds the state there. `Round.steps` and the framework integrations declare the boundary: they leave `Round.update` and
save at that place. For a hand-written loop, `own_loop/` infers it.
"""

from typing import TYPE_CHECKING, Protocol

from ...checkpoint_io.api.trainer_calls import TrainerCalls
from ..collectives.deadlines import StepDeadlines

if TYPE_CHECKING:  # a rank imports this module before it has torch
    from .rescue.updates import State, Updates


class StepBoundary(TrainerCalls, Protocol):
    """Follows a hand-written loop through one round, and may defer its saves and stops to the end of their step.

    As a `TrainerCalls`, it receives the loop's calls of `restore`, `due` and `save`.
    """

    def declare(self) -> None:
        """Note that `Round.steps` or an integration runs the loop, so that later calls of `restore` are theirs."""

    def note_update(self, updates: "Updates", state: "State") -> None:
        """Note a call of `Round.update`. `updates` is the same object in all calls of a round."""

    def before_update(self) -> None:
        """Note that the trainer enters the block of `Round.update`, so that the previous step is over."""

    def after_update(self) -> None:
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
