"""Batches the reports of an agent's ranks. Pure.

An agent's ranks leave a round and enter the next one at almost the same time, and the controller cannot proceed until
the last one has reported. In a large job their reports are therefore batched, so that the controller reads one message
per agent instead of one per rank. A report that may change a decision is never delayed, and flushes the batch.
"""

from collections.abc import Iterable

from ....protocol.messages.agent_rank import Entered, Raised, Ready
from ....protocol.messages.controller_agent import Directive, Phase, Stage
from .slot import LocalSlot

GATHER_FROM = 64
"""The smallest world size for which reports are batched. Smaller jobs do not load the controller."""
GATHER_S = 0.1
"""The longest delay of a report, so that one late rank does not make the others look late."""


def may_wait(message: object, local: LocalSlot, slots: Iterable[LocalSlot], order: Directive) -> bool:
    """Whether `message` only confirms `order` and another local rank has yet to confirm it."""
    fault = local.state.fault
    if order.world_size < GATHER_FROM or (fault is not None and not fault.peer_error):
        return False
    living = (slot for slot in slots if slot.alive and not slot.killing)
    if order.phase is Phase.RUN and isinstance(message, Entered):
        return any(slot.entering == order.round for slot in living)
    if order.phase is Phase.ABORT and isinstance(message, Raised | Ready):
        return any(slot.stage is Stage.RUNNING and slot.state.round == order.round for slot in living)
    return False
