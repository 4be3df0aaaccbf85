"""Drives a job to its completion."""

from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.messages.controller_agent import Phase, SlotPhase

from ..harness import CoreHarness


def complete(core: CoreHarness) -> None:
    """Let all ranks return, and release them and the hot spares."""
    core.returns(*core.assigned)
    assert core.phase is JobPhase.RELEASED
    for slot, state in core.states.items():
        assert core.order(slot.split("/")[0]).phase is Phase.RELEASE
        core.report(slot, phase=SlotPhase.OUTSIDE, functions=state.functions + 1)
