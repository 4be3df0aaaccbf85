"""Builds a job that agents have joined."""

import msgspec

from perdure.controller.core.state.events import Attached

from ..harness import RANK, CoreHarness


def joined(layout, min_agents, *, absent=(), **given):
    """Return a job whose agents were started with --nnodes=MIN_AGENTS:len(layout), and whose controller was not."""
    core = CoreHarness(layout, msgspec.structs.replace(RANK, **{"min_world_size": "auto"} | given), expected=0)
    core.state.sources = dict.fromkeys(given, "perdure.toml")
    for agent in core.nodes:
        if agent not in absent:
            core.do(Attached(core.hello(agent, min_agents=min_agents)))
    core.reach_barrier(*(slot for slot in core.states if slot.partition("/")[0] not in absent))
    return core
