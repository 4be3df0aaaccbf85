"""A job with three ranks on three nodes and a spare, whose nodes can go silent."""

import msgspec

from perdure.controller.core.state.events import Silent, Tick

from ..harness_with_saves import BOTH, SavingHarness


def running_job(nodes=4, per_node=1, **changes):
    size = 3 * per_node
    fixed = {"active_world_size": size, "min_world_size": size, "max_rank_faults": 0, "granularity": "node"}
    settings = msgspec.structs.replace(BOTH, **{**fixed, **changes})
    return SavingHarness((1,) * nodes * per_node, settings, per_node=per_node).open()


def cut(core, *agents, apart_s=0.0):
    """Let `heartbeat_timeout` pass, and report the agents as the controller's loop does."""
    timeout_s = core.settings.heartbeat_timeout
    core.do(Silent(agents[0], timeout_s, overdue=agents[1:]), after_s=timeout_s)
    for agent in agents[1:]:
        core.do(Tick(), after_s=apart_s)
        core.do(Silent(agent, timeout_s))
