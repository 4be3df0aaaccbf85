"""Agents that are lost, reconnect or are replaced; controller failover; and the time allowed to reconnect."""

import msgspec
import pytest

from perdure.controller.core.agents.links import LINK_GRACE_WITH_PEER_ERRORS_S, RETURN_S
from perdure.controller.core.state.events import Attached, Opened, Silent, StopAsked
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.messages.controller_agent import Phase, SlotPhase
from perdure.protocol.settings import Settings

from ..harness import RANK, CoreHarness


def with_(**changes: object) -> Settings:
    return msgspec.structs.replace(RANK, **changes)


def test_losing_both_agents_of_a_node_causes_one_restart() -> None:
    core = CoreHarness((2, 2, 2, 2), with_(granularity="node", active_world_size=4), per_node=2).form()
    core.link_lost("n0")
    core.link_lost("n1")
    core.wait()
    core.wait()
    assert "node host0 is lost with 2 agents and 4 slots" in core.logged("node_lost")[0]
    assert core.index == 1
    assert core.assigned == ["n2/0", "n2/1", "n3/0", "n3/1"]
    core.enter(*core.assigned)
    [recovery] = core.logged("recovered")
    assert "rank 0 (n0/0): agent n0 is lost" in recovery


def test_the_last_reachable_node_has_each_of_its_agents_logged_once() -> None:
    core = CoreHarness((1, 1, 1, 1), per_node=4).form()
    for agent in ("n0", "n1", "n2", "n3"):
        core.do(Silent(agent, 60.0), after_s=1)
    assert core.logged("isolated")
    core.wait()
    (line,) = core.logged("node_lost")
    assert "4 agents and 4 slots" in line
    assert len(core.logged("agent_lost")) == 4


def test_the_processes_of_a_lost_agent_that_reconnects_become_spares() -> None:
    core = CoreHarness((2, 2)).form()
    core.silent("n1")
    core.settle()
    assert core.assigned == ["n0/0", "n0/1"]
    core.attach("n1")
    assert core.order("n1").phase is Phase.RUN
    assert core.order("n1").assignments == ()
    core.report("n1/0", phase=SlotPhase.AT_BARRIER)
    core.report("n1/1", phase=SlotPhase.AT_BARRIER)
    core.gone("n0/0")
    core.settle()
    assert core.assigned == ["n1/0", "n0/1", "n1/1"], "the world grows again, up to active_world_size"


def test_a_controller_that_reaches_no_agent_waits_before_declaring_them_lost() -> None:
    core = CoreHarness((2, 2), with_(heartbeat_timeout=60.0)).form()
    core.link_lost("n0")
    core.link_lost("n1")
    core.wait()
    assert core.phase is JobPhase.RUNNING, "it may be this controller that is cut off"
    assert len(core.logged("isolated")) == 1
    core.now += 10.0
    core.attach()
    assert (core.phase, core.index) == (JobPhase.RUNNING, 0)
    core.link_lost("n0")
    core.link_lost("n1")
    while core.phase is JobPhase.RUNNING:
        core.wait()
    assert core.ending[0] == 91


def cut_off(core: CoreHarness, *, seconds: float) -> None:
    """Let the only agent be unreachable for that long."""
    core.link_lost("n0")
    core.wait()
    until = core.now + seconds
    while core.job.deadline() < until and core.phase is JobPhase.RUNNING:
        core.wait()
    if core.phase is JobPhase.RUNNING:
        core.now = until
        core.attach()


@pytest.mark.parametrize("outage_s", [5.0, 50.0])
@pytest.mark.parametrize(
    ("settings", "request_"),
    [
        ({"preempt_time": 20.0}, StopAsked(143, "perdure stop")),
        ({}, StopAsked(75, "SIGUSR1", at=0.0)),
    ],
)
def test_outages_do_not_extend_a_stop_whose_time_the_user_or_the_scheduler_has_set(
    settings: dict[str, float], request_: StopAsked, outage_s: float
) -> None:
    core = CoreHarness((2,), with_(heartbeat_timeout=100.0, **settings)).form()
    core.do(request_)
    deadline = core.now + core.settings.lead_s
    while core.phase is JobPhase.RUNNING:
        assert core.now < deadline
        cut_off(core, seconds=outage_s)
    assert core.now == pytest.approx(deadline, abs=1.0)


def test_outages_pause_any_other_stop_and_never_give_it_its_time_again() -> None:
    core = CoreHarness((2,), with_(heartbeat_timeout=100.0, last_call_wait=1.0)).form()
    core.do(StopAsked(143, "perdure stop"))
    core.now += 30.0
    left_s = core.state.stop.until - core.now
    for _ in range(3):
        cut_off(core, seconds=70.0)
        assert core.phase is JobPhase.RUNNING
        assert 0.0 < core.state.stop.until - core.now < left_s
        left_s = core.state.stop.until - core.now
    core.now += left_s
    core.wait()
    assert core.phase is JobPhase.STOPPING


def test_a_job_without_agents_stops_promptly_on_request() -> None:
    """`scancel JOB.0` kills all agents at once, and the batch script then signals the controller."""
    core = CoreHarness((2, 2), with_(heartbeat_timeout=60.0)).form()
    core.link_lost("n0")
    core.link_lost("n1")
    core.wait()
    assert len(core.logged("isolated")) == 1
    asked = core.now
    core.do(StopAsked(143, "SIGTERM to the controller"))
    while core.phase is not JobPhase.ENDED:
        core.wait()
    assert core.ending[0] == 143
    assert core.now - asked < 8.0


def test_a_second_agent_with_the_same_name_is_refused_while_the_first_is_connected() -> None:
    core = CoreHarness().form()
    core.processes["n0"] = 77
    core.attach("n0")
    why = "if it is another job, give it a --job of its own; if not, give each machine its own PERDURE_NODE"
    assert f"the name n0 is taken by process 1 on host0; {why}" in core.refused[0]
    assert core.phase is JobPhase.RUNNING


def test_a_new_agent_process_replaces_one_that_is_gone() -> None:
    core = CoreHarness((2, 2)).form()
    core.link_lost("n0")
    core.processes["n0"] = 77
    for slot in ("n0/0", "n0/1"):
        core.states[slot] = msgspec.structs.replace(core.states[slot], phase=SlotPhase.STARTING, round=-1, change=0)
    core.do(Attached(core.hello("n0")))
    assert core.phase is JobPhase.ABORTING
    core.reach_barrier("n1/0", "n1/1")
    assert core.phase is JobPhase.PLANNING, "the new processes are on their way"
    core.reach_barrier("n0/0", "n0/1")
    core.enter(*core.assigned)
    assert core.assigned == ["n0/0", "n0/1", "n1/0", "n1/1"]
    assert "agent n0 was replaced by another process" in core.logged("recovered")[0]


def test_another_protocol_is_refused() -> None:
    core = CoreHarness()
    core.do(Attached(core.hello("n0", version=999)))
    assert "agent n0 uses protocol 999" in core.refused[0]
    assert core.state.roster.agents == {}


def reopen(core: CoreHarness, node: str = "") -> None:
    """Fail over to a controller with another node's clock."""
    core.now = 5.0
    core.do(Opened("job", 1, core.state.incarnation + 1, 0, core.settings, node=node))


def test_nothing_is_planned_after_a_failover_until_all_agents_reconnect() -> None:
    core = CoreHarness((2, 2, 2), with_(active_world_size=4, completion_timeout=1.0, barrier_timeout=100.0)).form()
    core.gone("n0/0")
    reopen(core)
    core.attach("n0", "n1")
    core.reach_barrier("n0/1", "n1/0", "n1/1")
    assert core.phase is JobPhase.PLANNING
    core.attach("n2")
    assert core.phase is JobPhase.RUNNING
    assert core.assigned == ["n2/0", "n0/1", "n1/0", "n1/1"]


def test_agents_that_do_not_reconnect_after_a_failover_are_declared_lost() -> None:
    core = CoreHarness((2, 2), with_(heartbeat_timeout=60.0)).form()
    reopen(core)
    core.attach("n0")
    assert core.phase is JobPhase.RUNNING, "training continues"
    began = core.now
    core.wait()
    assert core.now - began == pytest.approx(60.0, abs=1.0)
    assert "did not reconnect to the controller within 60 s" in core.logged("node_lost")[0]
    core.settle()
    assert core.assigned == ["n0/0", "n0/1"]


def test_agents_on_the_failed_controllers_node_get_a_shorter_timeout() -> None:
    core = CoreHarness((2, 2, 2), with_(heartbeat_timeout=60.0, active_world_size=4))
    core.state.node = "host0"
    core.form()
    reopen(core, "host1")
    began = core.now
    core.attach("n1")
    core.fault("n1/0", peer_error=True)
    core.wait()
    assert core.now - began == pytest.approx(RETURN_S, abs=0.1)
    assert "agent n0 is lost" in core.logged("node_lost")[0]
    core.reach_barrier("n1/0", "n1/1")
    assert core.phase is JobPhase.PLANNING, "n2 may still come back"
    core.attach("n2")
    assert core.assigned == ["n2/0", "n2/1", "n1/0", "n1/1"]


def test_a_failover_in_a_running_round_leaves_no_timer() -> None:
    core = CoreHarness((2,)).form()
    reopen(core)
    core.attach()
    assert core.job.deadline() is None
    assert core.phase is JobPhase.RUNNING


def test_the_completion_timeout_waits_for_reconnecting_agents() -> None:
    core = CoreHarness((2, 2), with_(completion_timeout=1.0, heartbeat_timeout=60.0)).form()
    reopen(core)
    core.attach("n0")
    core.returns("n0/0", "n0/1")
    assert core.phase is JobPhase.COMPLETING
    core.now += 50.0
    core.attach("n1")
    core.returns("n1/0", "n1/1")
    assert core.phase is JobPhase.RELEASED


def test_a_postponed_timer_runs_from_the_return_of_the_last_agent() -> None:
    core = CoreHarness((2, 2), with_(completion_timeout=1.0, heartbeat_timeout=60.0)).form()
    reopen(core)
    core.attach("n0")
    core.returns("n0/0", "n0/1")
    core.now += 5.0
    core.attach("n1")
    assert core.job.deadline() == pytest.approx(core.now + 1.0)


def test_the_next_controller_repeats_the_end_of_the_job() -> None:
    """The previous controller may have died before it wrote the exit status."""
    core = CoreHarness((1,)).form()
    core.returns("n0/0")
    core.report("n0/0", phase=SlotPhase.OUTSIDE, functions=1)
    core.gone("n0/0", 0)
    assert core.phase is JobPhase.ENDED
    core.commands.clear()
    reopen(core)
    assert core.finished is not None
    assert core.finished.code == 0


def test_a_failover_while_stopping_still_stops_the_agents() -> None:
    core = CoreHarness((1, 1)).form()
    core.state.end(143, "SIGTERM")
    reopen(core)
    assert core.phase is JobPhase.STOPPING, "nothing has been sent"
    core.attach("n0")
    assert core.order("n0").phase is Phase.END
    core.gone("n0/0", 143)
    core.attach("n1")
    core.gone("n1/0", 143)
    assert core.finished is not None


def test_a_disconnected_agent_has_time_to_reconnect() -> None:
    core = CoreHarness((2, 2)).form()
    core.link_lost("n1")
    assert core.phase is JobPhase.RUNNING
    assert core.job.deadline() == pytest.approx(core.now + core.settings.last_call_wait)
    core.attach("n1")
    assert core.job.deadline() is None
    assert core.logged("node_lost") == []


@pytest.mark.parametrize("errors_come_first", [True, False])
def test_peer_errors_shorten_the_time_to_reconnect(errors_come_first: bool) -> None:
    """Either may be reported first, because one kernel closes all sockets of the node."""
    core = CoreHarness((2, 2)).form()
    if errors_come_first:
        core.fault("n0/1", peer_error=True)
        core.link_lost("n1")
    else:
        core.link_lost("n1")
        core.fault("n0/1", peer_error=True)
    lost_at = core.now
    core.reach_barrier("n0/0", "n0/1")
    core.wait()
    assert core.now == pytest.approx(lost_at + LINK_GRACE_WITH_PEER_ERRORS_S)
    assert len(core.logged("node_lost")) == 1
    assert core.assigned == ["n0/0", "n0/1"]


def test_joining_agents_of_a_large_job_are_all_logged_in_batches() -> None:
    core = CoreHarness((1,) * 70, RANK)
    core.states = {
        slot: msgspec.structs.replace(state, phase=SlotPhase.AT_BARRIER) for slot, state in core.states.items()
    }
    names = [f"n{number}" for number in range(70)]
    for name in names[:3]:
        core.do(Attached(core.hello(name)), after_s=0.0)
    core.wait()
    assert core.logged("agents") == [
        "3 agents joined, 3 of 70 present (the others have forming_timeout=600): n0, n1, n2"
    ]
    for name in names[3:]:
        core.do(Attached(core.hello(name)), after_s=0.0)
    assert core.phase is JobPhase.RUNNING
    assert core.logged("agents")[1].startswith("67 agents joined, 70 of 70 present: n3, n4")
    assert not core.logged("agent")


def test_joined_agents_are_logged_even_if_the_job_ends_at_once() -> None:
    core = CoreHarness((1,) * 70, RANK)
    core.attach("n0")
    core.stop(after_s=0.0)
    assert core.logged("agents") == ["1 agent joined, 1 of 70 present (the others have forming_timeout=600): n0"]
