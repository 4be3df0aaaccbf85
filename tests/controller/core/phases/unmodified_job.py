"""A job that runs an unmodified script."""

import msgspec

from perdure.protocol.messages.controller_agent import SlotPhase

from ..harness import RANK, CoreHarness

REPLACED = msgspec.structs.replace(RANK, respawn=True)


def plain(*layout: int) -> CoreHarness:
    core = CoreHarness(layout or (2, 2), REPLACED)
    core.states = {slot: msgspec.structs.replace(state, plain=True) for slot, state in core.states.items()}
    return core.form()


def renew(core: CoreHarness, *slots: str) -> None:
    """Start a new process in the slot, after the agent ended the old one or the controller requested it."""
    for slot in slots:
        state = core.states[slot]
        fresh = type(state)(
            state.slot, state.index, state.generation + 1, SlotPhase.AT_BARRIER, round=core.index, plain=True
        )
        core.states[slot] = fresh
        core.report(slot, port=9000)
