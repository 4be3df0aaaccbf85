"""Answers the controller's requests for the positions and stack traces of ranks in a hung round. Pure."""

import msgspec

from ....protocol.messages.controller_agent import Directive, Report, Stage
from .actions import Action, LocateRank
from .slot import LocalSlot


def position_actions(local: LocalSlot, directive: Directive) -> list[Action]:
    """Return the actions for the position requests in `directive` that `local` has not answered yet."""
    position = local.state.position
    if directive.locate and local.stage is Stage.RUNNING and local.state.round == directive.round > local.located:
        local.located = directive.round
        return [LocateRank(local.slot, local.generation, directive.round)]
    if local.slot in directive.show and position is not None and not position.stacks and local.stacks:
        local.change(position=msgspec.structs.replace(position, stacks=local.stacks))
        return [Report((local.state,))]
    return []
