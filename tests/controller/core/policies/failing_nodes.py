"""Drives a job with two ranks on each of two nodes through failures."""

import msgspec

from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.settings import Settings
from perdure.worker_runtime.rank.failure import FaultFactory

from ..harness import CoreHarness

SETTINGS = Settings(active_world_size=4, num_job_retries_on_failure=2)


def started(spares=1, past=None, **settings):
    core = CoreHarness((2,) * (2 + spares), msgspec.structs.replace(SETTINGS, **settings), past=past).form()
    core.report("n0/0", step=5)
    return core


def raise_in(core, rank, error):
    """Report the fault that a rank makes of `error`, and return it."""
    state = core.states[core.assigned[rank]]
    try:
        raise error
    except Exception as raised:
        fault = FaultFactory(state.slot, state.generation).exception(raised, core.index, 5)
    core.report(state.slot, fault=fault)
    return fault


def in_turns(core, ranks):
    """Return `ranks` in an order that changes with each round."""
    return ranks[::-1] if core.index % 2 else ranks


def runs_on(core, agent):
    return core.phase is JobPhase.RUNNING and any(slot.startswith(agent) for slot in core.assigned)


def excluded(core):
    """Return the agents that this attempt has excluded, or that the next one should avoid."""
    avoided = core.state.nodes_to_avoid()
    return {record.agent.name for record in core.state.roster.slots() if record.is_excluded or record.node in avoided}


def fail(core, ranks, **fault):
    for rank in ranks:
        core.fault(core.assigned[rank], step=5, **fault)
    core.settle()


def fail_on(core, agent, **fault):
    while runs_on(core, agent):
        ranks = [rank for rank, slot in enumerate(core.assigned) if slot.startswith(agent)]
        fail(core, in_turns(core, ranks), **fault)


def fail_to_the_end(core, ranks, **fault):
    while core.phase is JobPhase.RUNNING:
        fail(core, in_turns(core, ranks), **fault)
