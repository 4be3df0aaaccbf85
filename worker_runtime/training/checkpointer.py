"""The typed interface through which perdure's loop and the adapters use a round's checkpointer."""

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, Protocol, cast

from ...checkpoint_io.api.interface import Checkpointer
from ...checkpoint_io.saving.handle import Saving
from ...checkpoint_io.saving.standby_interval import HookEffect
from ..rank.round import Round

if TYPE_CHECKING:  # these import torch
    from ...checkpoint_io.api.restorer import Restorer
    from ...checkpoint_io.state.round_context import RoundContext


class AdapterCheckpointer(Checkpointer, Protocol):
    """The public `Checkpointer`, and its members for a loop that declares its step boundary.

    `checkpoint_io/api/checkpointer.py` implements and documents them.
    """

    context: "RoundContext"
    restorer: "Restorer"

    def before_update(self) -> None: ...

    def save_precaution(self, step: int, state: Mapping[str, Any]) -> Saving | None: ...

    def is_scheduled(self, step: int) -> bool: ...

    def forgo_standbys(self, cause: str) -> None: ...

    def note_hook_effect(self, effect: HookEffect) -> None: ...

    def stand_by(self, step: int, state_of: Callable[[], Mapping[str, Any]], *, is_saved: bool = False) -> None: ...


def checkpointer_of(round: Round) -> AdapterCheckpointer:
    return cast("AdapterCheckpointer", round.checkpointer)
