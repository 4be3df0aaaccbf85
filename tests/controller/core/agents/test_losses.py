"""A lost node is one line on the console, however many agents it has."""

import pytest

from perdure.controller.core.state.commands import Log
from perdure.controller.core.state.events import LinkLost, Silent
from perdure.protocol.faults import FaultKind

from ....mentions import Mentions
from ..harness import CoreHarness


@pytest.fixture
def core():
    """Two nodes, each with three agents of one rank."""
    return CoreHarness([1] * 6, per_node=3).form()


def console(core):
    lines = [line for line in core.commands if isinstance(line, Log) and line.level in ("warning", "error")]
    return [(line.event, line.text) for line in lines if line.brief != ""]


def kinds(core):
    blame = core.state.round.faults.attribute()
    return [finding.fault.kind for finding in (blame.cause, *blame.companions)]


@pytest.mark.parametrize("how", ["dead", "closed", "silent"])
def test_a_node_with_an_agent_for_each_gpu_is_one_line(core, how):
    for agent in ("n3", "n4", "n5"):
        if how == "silent":
            core.do(Silent(agent, 60.0, step=28), after_s=core.settings.heartbeat_interval / 2)
        else:
            core.do(LinkLost(agent, dead=how == "dead", step=28))
    while core.state.links:
        core.wait()
    assert console(core) == [("node_lost", Mentions("node host1", "3 agents", "3 slots", "step 28"))]
    assert core.logged("agent_lost") == [Mentions("n3"), Mentions("n4"), Mentions("n5")]
    assert kinds(core) == [FaultKind.NODE_LOST] * 3


@pytest.mark.parametrize("evidence", ["report", "time", "end"])
def test_an_agent_whose_node_lives_on_is_logged_by_itself(core, evidence):
    core.do(LinkLost("n3", dead=True))
    core.reach_barrier("n0/0")
    assert console(core) == []
    if evidence == "report":
        core.reach_barrier("n4/0")
    elif evidence == "time":
        core.wait()
    else:
        core.stop()
    assert console(core) == [("agent_lost", Mentions("agent n3"))]
    assert kinds(core) == [FaultKind.AGENT_LOST]


def test_the_step_may_come_from_a_survivor():
    core = CoreHarness().form()
    core.report("n1/0", step=15)
    core.fault("n0/0", step=28, peer_error=True)
    core.do(LinkLost("n1", dead=True, step=20))
    assert core.logged("node_lost") == [Mentions("agent n1", "step 28")]
