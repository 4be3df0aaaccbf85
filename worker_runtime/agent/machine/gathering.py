"""Which reports may wait for those of the agent's other ranks. Pure.

The ranks of an agent leave a round, and enter the next one, within moments of each other, and the controller can do
nothing before it has heard of the last. So in a large job they are told of together: the controller then reads one
message for each agent, not one for each rank. What may change a decision never waits, and takes along what did.
"""

from collections.abc import Iterable

from ....protocol.messages.agent_rank import Entered, Raised, Ready
from ....protocol.messages.controller_agent import Directive, Phase, Stage
from .slot import LocalSlot

GATHER_FROM = 64
"""Ranks of a round. Fewer do not keep a controller busy."""
GATHER_S = 0.1
"""No report waits longer: the controller must not take a rank for late since another one is."""


def may_wait(message: object, local: LocalSlot, slots: Iterable[LocalSlot], order: Directive) -> bool:
    """Whether the message of the process in `local` only says that it obeys `order`, which another has yet to do."""
    fault = local.state.fault
    if order.world_size < GATHER_FROM or (fault is not None and not fault.peer_error):
        return False
    living = (slot for slot in slots if slot.alive and not slot.killing)
    if order.phase is Phase.RUN and isinstance(message, Entered):
        return any(slot.entering == order.round for slot in living)
    if order.phase is Phase.ABORT and isinstance(message, Raised | Ready):
        return any(slot.stage is Stage.RUNNING and slot.state.round == order.round for slot in living)
    return False
