"""Gives perdure's loop and the adapters the members of a round's checkpointer that are not public."""

from typing import TYPE_CHECKING, cast

from ..rank.round import Round

if TYPE_CHECKING:  # these import torch
    from ...checkpoint_io.api.checkpointer import Checkpointer
    from ...checkpoint_io.state.round_context import RoundContext


def checkpointer_of(round: Round) -> "Checkpointer":
    return cast("Checkpointer", round.checkpointer)


def context_of(round: Round) -> "RoundContext":
    context = checkpointer_of(round).context
    assert context is not None, "a round binds its checkpointer"
    return context
