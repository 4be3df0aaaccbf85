"""The wait for nodes that go silent together."""

import pytest

from perdure.controller.core.agents.silent_nodes import FREE_ROUNDS, RECONNECT_S
from perdure.controller.core.state.events import AbortIgnored, LinkLost, NodesDown, Opened, Silent, Tick
from perdure.controller.core.state.phase import JobPhase
from perdure.controller.history.waits import waiting_for
from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.reports.node_health import Damage, HealthFinding, Problem

from ..harness_with_saves import LOCAL
from .outages import cut, running_job


def lose_connection(core, slot="n0/0"):
    core.fault(slot, error="DistNetworkError", peer_error=True)
    core.reach_barrier(slot)


def pass_time(core, seconds):
    until = core.now + seconds
    while (deadline := core.job.deadline()) is not None and deadline < until:
        core.wait()
    core.do(Tick(), after_s=until - core.now)


def lost(core):
    return sorted(name for name, agent in core.state.roster.agents.items() if agent.lost)


@pytest.mark.parametrize("agents", [("n1", "n2"), ("n2", "n3"), ("n1", "n2", "n3")])
@pytest.mark.parametrize("apart_s", [0, 29])
def test_ranks_that_need_no_network_train_through_the_outage(agents, apart_s):
    core = running_job()
    cut(core, *agents, apart_s=apart_s)
    (line,) = core.logged("silent_nodes")
    assert "went silent together" in line
    assert "waiting up to 285 s" in line
    assert "on silent nodes" in waiting_for(core.state, awaits_first_step=False)
    pass_time(core, 295 - core.now)
    core.attach(*agents)
    assert "the silent nodes are back" in core.logged("silent_nodes")[-1]
    pass_time(core, 1000)
    assert (core.phase, core.index, lost(core)) == (JobPhase.RUNNING, 0, [])


def test_a_failed_round_keeps_its_nodes_its_local_checkpoint_and_the_budgets():
    core = running_job(num_in_job_restarts=1)
    assigned = core.assigned
    for step in (10, 20, 30):
        core.written(step, LOCAL)
        lose_connection(core)
        cut(core, "n1", "n2")
        pass_time(core, 235)
        core.attach("n1", "n2")
        pass_time(core, 100)  # the ranks have all of barrier_timeout
        core.settle()
        assert (core.assigned, core.resumed) == (assigned, (step, "local"))
    assert (core.state.budget.restarts, core.state.budget.rank_faults) == (0, 0)
    assert not any(core.order(agent).kill for agent in core.nodes)


@pytest.mark.parametrize("agent", ["n0", "n1"], ids=["during the silence", "after it"])
@pytest.mark.parametrize(("damage", "phase"), [(Damage.NONE, JobPhase.RUNNING), (Damage.FATAL, JobPhase.STOPPING)])
def test_an_outage_ends_no_job_for_a_gpu_that_only_needs_service(agent, damage, phase):
    core = running_job(nodes=3)
    finding = HealthFinding(Problem.BROKEN_GPU, "GPU 0 needs a reset", 0, damage)
    lose_connection(core)
    cut(core, "n1", "n2")
    if agent == "n0":
        core.checked(agent, finding)
    core.attach("n1", "n2")
    if agent == "n1":
        core.checked(agent, finding)
    core.settle()
    assert core.phase is phase
    assert len(core.state.nodes_to_avoid()) == 1


def test_outages_that_allow_no_progress_count_in_the_end():
    core = running_job()
    for _ in range(FREE_ROUNDS + 1):
        assert core.phase is JobPhase.RUNNING
        lose_connection(core)
        cut(core, "n1", "n2")
        core.attach("n1", "n2")
        core.settle()
    assert core.ending[0] == ExitCode.BUDGET_SPENT


def test_an_error_of_the_script_during_an_outage_counts():
    core = running_job(max_rank_faults=None)
    core.written(10, LOCAL)
    cut(core, "n1", "n2")
    core.fault("n0/0")
    core.attach("n1", "n2")
    core.settle()
    assert core.state.budget.rank_faults == 1


@pytest.mark.parametrize(("replacement_timeout", "ends_at"), [("auto", 345), (30.0, 345), (600.0, 660)])
def test_the_wait_lasts_five_minutes_or_as_long_as_that_for_a_replacement(replacement_timeout, ends_at):
    core = running_job(max_rank_faults=None, replacement_timeout=replacement_timeout)
    core.state.sources = {}  # the launcher has chosen the value
    lose_connection(core)
    cut(core, "n1", "n2")
    while core.phase is not JobPhase.STOPPING:
        core.wait()
    assert core.now == pytest.approx(ends_at, abs=1)
    assert core.ending[0] == ExitCode.WORLD_TOO_SMALL
    assert "it has not come back" in core.logged("node_lost")[0]


@pytest.mark.parametrize(
    "options",
    [{"nodes": 5}, {"min_world_size": 1}, {"heartbeat_timeout": 400.0, "barrier_timeout": 500.0}],
    ids=["enough spares", "may shrink", "a longer heartbeat_timeout"],
)
def test_jobs_that_do_not_wait(options):
    core = running_job(**options)
    cut(core, "n1", "n2")
    assert (lost(core), core.logged("silent_nodes")) == (["n1", "n2"], [])


def test_an_explicit_replacement_timeout_decides_alone():
    core = running_job(replacement_timeout=0.0)
    core.state.sources = {"replacement_timeout": "the command line"}
    cut(core, "n1", "n2")
    assert lost(core) == ["n1", "n2"]


def test_one_node_with_several_agents_gets_no_wait():
    core = running_job(nodes=3, per_node=2)
    cut(core, "n2", "n3")
    assert lost(core) == ["n2", "n3"]


def test_closed_connections_get_no_wait():
    core = running_job()
    core.link_lost("n1")
    cut(core, "n2")
    assert lost(core) == ["n1", "n2"]


def test_a_node_is_lost_soon_if_the_second_one_was_only_late():
    core = running_job(nodes=3)
    core.do(Silent("n1", 60.0, overdue=("n2",)), after_s=60)
    core.wait()
    assert (lost(core), round(core.now)) == (["n1"], 120)


def test_a_node_that_follows_the_one_that_the_spare_has_replaced_is_waited_for():
    core = running_job(max_rank_faults=None)
    lose_connection(core)
    core.reach_barrier("n2/0")
    core.do(AbortIgnored(("n1",), 12.0), after_s=12)
    assert core.assigned == ["n0/0", "n3/0", "n2/0"]
    core.do(Silent("n2", 60.0), after_s=60)
    pass_time(core, 200)
    core.attach("n1", "n2")
    core.enter(*core.assigned)
    pass_time(core, 1000)
    assert (core.phase, core.index, lost(core)) == (JobPhase.RUNNING, 1, [])


def test_the_spare_replaces_the_node_that_does_not_return_with_the_others():
    core = running_job(max_rank_faults=None)
    lose_connection(core)
    cut(core, "n1", "n2")
    core.attach("n1")
    core.reach_barrier("n1/0")
    pass_time(core, RECONNECT_S - 1)
    assert lost(core) == []
    pass_time(core, 2)
    assert core.assigned == ["n0/0", "n1/0", "n3/0"]


def test_a_controller_that_is_alone_on_its_side_waits_too():
    core = running_job()
    agents = tuple(core.nodes)
    for agent in agents:
        core.do(LinkLost(agent))
    core.do(Silent(agents[-1], 60.0, overdue=agents[:-1]))
    assert core.logged("isolated")
    pass_time(core, 240)
    core.attach()
    assert (core.phase, core.index, lost(core)) == (JobPhase.RUNNING, 0, [])


def test_a_failover_controller_waits_for_its_predecessors_node_and_the_other_one():
    core = running_job()
    core.written(10, LOCAL)
    core.state.node = "host0"
    core.do(Opened("job", 1, 2, 4, core.settings, node="host2"))
    core.attach("n2", "n3")
    pass_time(core, 280)
    assert lost(core) == ["n0"]
    core.attach("n1", "n0")
    core.reach_barrier("n0/0")
    core.settle()
    assert (core.assigned, core.resumed, lost(core)) == (["n0/0", "n1/0", "n2/0"], (10, "local"), [])


def test_a_failover_during_the_wait_begins_it_again():
    core = running_job()
    cut(core, "n1", "n2")
    core.do(Opened("job", 1, 2, 4, core.settings))
    core.attach("n0", "n3")
    pass_time(core, 200)
    core.attach("n1", "n2")
    assert (core.phase, core.index, lost(core)) == (JobPhase.RUNNING, 0, [])


def test_nodes_that_slurm_has_set_down_end_the_wait():
    core = running_job()
    cut(core, "n1", "n2")
    core.do(NodesDown(("host1", "host2")))
    assert lost(core) == ["n1", "n2"]
    assert not core.state.awaits_reconnection


@pytest.mark.parametrize("has_failed", [False, True])
@pytest.mark.parametrize("is_first", [False, True])
def test_a_stop_keeps_its_deadline(has_failed, is_first):
    core = running_job(preempt_time=100.0)
    if has_failed:
        lose_connection(core)
    if not is_first:
        cut(core, "n1", "n2")
    core.stop()
    asked_at = core.now
    if is_first:
        cut(core, "n1", "n2")
    while core.phase is not JobPhase.ENDED:
        core.wait()
    assert core.now - asked_at <= 100 + core.settings.termination_grace_time + 11
    assert core.state.code == 143
