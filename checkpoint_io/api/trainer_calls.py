"""The interface through which the runtime follows a trainer's calls of the checkpointer, and times its saves."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from ..saving.handle import Saving

SaveNow = Callable[[Mapping[str, Any]], "Saving | None"]
"""Saves a state at once, under the step and with the options of one call of `save`."""


class TrainerCalls(Protocol):
    """Receives the calls of `restore`, `due` and `save`, in the thread that makes them."""

    def restoring(self) -> AbstractContextManager[None]:
        """Return the context manager in which `restore` does its work."""
        return nullcontext()

    def note_restore(self, state: Mapping[str, Any], differing: Sequence[str]) -> None:
        """Note that `restore` has filled `state`, or has found no checkpoint.

        differing: the names of the values that the saving ranks disagreed on, in all restores of this round.
        """

    def note_dropped_state(self, objects: Sequence[str]) -> None:
        """Note that the `load_state_dict` of the objects with these names has dropped saved tensors."""

    def note_due(self, step: int) -> None:
        """Note that the trainer asks whether `step` is due."""

    def run_save(
        self, step: int, state: Mapping[str, Any], save_now: SaveNow, *, last: bool, into: str | None
    ) -> "Saving | None":
        """Carry out a call of `save` by calling `save_now` now, later or never. Return the result for the trainer."""
        return save_now(state)

    def note_copy(self, step: int) -> None:
        """Note that `save_now` is about to copy the state."""


class DirectCalls(TrainerCalls):
    """The `TrainerCalls` that saves at once, and follows nothing."""
