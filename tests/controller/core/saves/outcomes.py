"""Runs a job with checkpoints to its exit code."""

from msgspec.structs import replace

from perdure.protocol.checkpoints import SaveEvent, SaveReport
from perdure.protocol.messages.controller_agent import SlotPhase

from ..harness_with_saves import BOTH, SavingHarness


def running(**settings):
    return SavingHarness((1, 1), replace(BOTH, **settings)).open()


def code_after(core, step, left=False):
    for slot in core.assigned:
        core.report(slot, step=step)
    core.returns(*core.assigned, left=left)
    for slot, state in core.states.items():
        core.report(slot, phase=SlotPhase.OUTSIDE, functions=state.functions + 1)
        core.gone(slot, 0)
    core.report_saves("n0", *(SaveReport(old.save, SaveEvent.PRUNED, old.tier) for old in core.orders("n0").prune))
    # A final copy would make up for a missing checkpoint.
    core.report_saves("n0", *(order.report(SaveEvent.FAILED, "EIO") for order in core.orders("n0").copy))
    return core.finished.code
