"""Where the ranks run after a network port has failed, and on nodes with unequal ports."""

import msgspec
import pytest

from perdure.controller.core.policies.nodes.bad_ports import failed_nodes
from perdure.controller.core.state.phase import JobPhase
from perdure.controller.journal.snapshot import take_snapshot
from perdure.protocol.names import NO_ROUND
from perdure.protocol.reports.node_health import ActivePort, Damage, HealthFinding, HealthUpdate, NodeHealth, Problem
from perdure.protocol.settings import Settings

from ...harness import CoreHarness

FLAP = HealthFinding(Problem.LINK_FLAP, "the link of mlx5_0 port 1 went down", 0)
DOWN = HealthFinding(Problem.LINK_DOWN, "the link of mlx5_0 port 1 is down", 0)


def start(nodes=4, ranks=3, slots=1, ports=None, **settings):
    """Start a job that has reached step 10. `ports` has the rates of each node's active ports."""
    core = CoreHarness((slots,) * nodes, Settings(active_world_size=ranks, min_world_size=ranks, **settings))
    core.attach()
    for agent, rates in zip(core.nodes, ports or [[400]] * nodes, strict=True):
        active = None
        if rates is not None:
            active = tuple(ActivePort(f"mlx5_{number}:1", rate) for number, rate in enumerate(rates))
        core.do(NodeHealth(agent, NO_ROUND, ports=active))
    core.reach_barrier(*core.states)
    core.enter(*core.assigned)
    train(core)
    return core


def train(core):
    core.report(core.assigned[0], step=max(core.state.budget.reached, 0) + 10)


def fail(core, **findings):
    """Fail the round with a lost connection, and start the next. Return `failed_nodes` in between."""
    core.fault(core.assigned[0], error="DistBackendError", peer_error=True)
    for agent in core.nodes:
        core.checked(agent, *findings.get(agent, ()))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(type(core.state), "awaits_reconnection", True)  # holds the job in its planning
        core.reach_barrier(*core.assigned)
        assert core.phase is JobPhase.PLANNING
        failed = failed_nodes(core.state)
    core.checked("n0", *findings.get("n0", ()))
    core.settle()
    return failed


def nodes(core):
    return " ".join(dict.fromkeys(slot.partition("/")[0] for slot in core.assigned))


@pytest.mark.parametrize("findings", [[FLAP], [DOWN], [FLAP, DOWN]])
def test_a_spare_takes_the_ranks_of_a_node_whose_port_has_failed(findings):
    core = start()
    first_round = core.state.round
    assert fail(core, n1=findings) == ["host1"]
    assert first_round.faults.attribute().cause.fault.message.count("mlx5_0") == (FLAP in findings)
    assert nodes(core) == "n0 n3 n2"
    (line,) = core.logged("node_health")
    assert "host1: the link of mlx5_0 port 1" in line
    take_snapshot(core.job)


def test_the_node_that_was_left_is_only_the_last_resort():
    core = start(nodes=5, respawn=False)
    fail(core, n1=[FLAP])
    train(core)
    assert fail(core) == []
    assert nodes(core) == "n0 n3 n2"
    for lost, expected in (("n2", "n0 n3 n4"), ("n4", "n0 n3 n1")):
        train(core)
        core.gone(f"{lost}/0")
        for agent in core.nodes:
            core.checked(agent)
        core.settle()
        assert nodes(core) == expected


@pytest.mark.parametrize("starts", [True, False])
def test_a_process_that_starts_slowly_loses_its_rank_to_a_dead_port_only_at_its_deadline(starts):
    core = start()
    fail(core, n1=[FLAP, DOWN])
    train(core)
    core.gone("n2/0")
    for agent in core.nodes:
        core.checked(agent, *([DOWN] if agent == "n1" else []))
    core.settle()
    assert core.phase is JobPhase.PLANNING
    if starts:
        core.respawn("n2/0")
    while core.phase is JobPhase.PLANNING:
        core.wait()
    assert nodes(core) == ("n0 n3 n2" if starts else "n0 n3 n1")


def test_a_node_that_is_only_in_doubt_is_waited_for_rather_than_replaced_by_a_dead_port():
    core = start()
    fail(core, n1=[FLAP, DOWN])
    train(core)
    core.gone("n2/0")
    findings = {"n1": [DOWN], "n2": [FLAP]}
    for agent in core.nodes:
        core.checked(agent, *findings.get(agent, []))
    core.settle()
    assert core.phase is JobPhase.PLANNING
    core.respawn("n2/0")
    while core.phase is JobPhase.PLANNING:
        core.wait()
    assert nodes(core) == "n0 n3 n2"


@pytest.mark.parametrize(("later", "after_progress"), [([], []), ([DOWN], ["host1"])])
def test_without_a_spare_the_ranks_stay_and_a_flap_counts_until_the_next_progress(later, after_progress):
    core = start(nodes=3)
    assert fail(core, n1=[FLAP, *later]) == ["host1"]
    assert fail(core, n1=later) == ["host1"]
    assert nodes(core) == "n0 n1 n2"
    train(core)
    assert fail(core, n1=later) == after_progress


@pytest.mark.parametrize(("of_rank", "of_spare"), [([FLAP], [FLAP]), ([FLAP], [DOWN]), ([DOWN], [DOWN])])
def test_no_rank_moves_to_a_spare_whose_port_is_as_bad(of_rank, of_spare):
    core = start()
    assert fail(core, n1=of_rank, n3=of_spare) == ["host1"]
    assert nodes(core) == "n0 n1 n2"


def test_the_only_spare_replaces_a_port_that_is_down_rather_than_one_that_has_flapped():
    core = start()
    assert sorted(fail(core, n0=[FLAP], n2=[FLAP, DOWN])) == ["host0", "host2"]
    assert nodes(core) == "n0 n1 n3"


@pytest.mark.parametrize("findings", [[FLAP], [DOWN], [FLAP, DOWN]])
def test_ports_that_fail_together_on_three_nodes_blame_none(findings):
    core = start(nodes=7, ranks=4)
    first_round = core.state.round
    assert fail(core, n0=findings, n1=findings, n2=findings) == []
    assert first_round.faults.attribute().cause.fault.of_job == (FLAP in findings)
    still = [finding for finding in findings if finding is DOWN]
    assert fail(core, n0=still, n1=still, n2=still) == []
    assert nodes(core) == "n0 n1 n2 n3"
    (line,) = core.logged("node_health")
    assert "3 nodes together" in line


def test_the_node_that_reports_an_outage_first_is_cleared_when_the_others_follow():
    core = start()
    fail(core, n3=[DOWN])
    assert list(core.state.nodes_to_avoid()) == ["host3"]
    fail(core, **{agent: [DOWN] for agent in core.nodes})
    assert not core.state.nodes_to_avoid()


def test_a_node_that_has_no_port_left_is_blamed_during_an_outage():
    core = start(nodes=5, ranks=4, slots=2, ports=[[400, 400]] * 5)
    other = HealthFinding(Problem.LINK_DOWN, "the link of mlx5_1 port 1 is down", 1)
    findings = {agent: [DOWN] for agent in core.nodes} | {"n1": [DOWN, other]}
    assert fail(core, **findings) == ["host1"]
    assert list(core.state.nodes_to_avoid()) == ["host1"]


def test_a_port_that_has_flapped_is_better_than_a_spare_without_any_port():
    core = start(ports=[[400], [400], [400], []])
    fail(core, n1=[FLAP])
    assert nodes(core) == "n0 n1 n2"


def test_a_port_that_stays_down_after_an_outage_is_blamed():
    core = start()
    fail(core, **dict.fromkeys(core.nodes, (FLAP, DOWN)))
    assert fail(core, n1=[DOWN]) == ["host1"]
    assert nodes(core) == "n0 n3 n2"


def test_ports_that_have_failed_one_by_one_are_no_outage():
    core = start(nodes=6)
    down = {}
    for agent in ("n0", "n1", "n2"):
        assert fail(core, **down, **{agent: [FLAP, DOWN]}) == [core.nodes[agent]]
        down[agent] = [DOWN]
        train(core)
    assert nodes(core) == "n3 n4 n5"


def test_ports_that_the_training_does_without_hide_no_new_failure():
    core = start(nodes=5, ranks=4)
    for agent in ("n0", "n1", "n2"):
        core.do(HealthUpdate(agent, 0, (DOWN,)))
    train(core)
    assert fail(core, n0=[DOWN], n1=[DOWN], n2=[DOWN], n3=[FLAP, DOWN]) == ["host3"]
    assert nodes(core) == "n0 n1 n2 n4"


def test_a_port_that_goes_down_does_not_interrupt_a_healthy_training():
    core = start()
    core.do(HealthUpdate("n1", 0, (DOWN,)))
    train(core)
    assert (core.phase, core.index, core.state.stop.holds) == (JobPhase.RUNNING, 0, False)
    assert len(core.logged("node_health")) == 1
    fail(core, n1=[DOWN])
    assert nodes(core) == "n0 n3 n2"


@pytest.mark.parametrize(("ranks", "left_on_n1"), [(4, []), (5, ["n1/1"])])
def test_with_rank_granularity_the_whole_node_is_left_or_else_the_gpu_at_the_port(ranks, left_on_n1):
    core = start(nodes=3, ranks=ranks, slots=2, granularity="rank")
    fail(core, n1=[FLAP])
    assert [slot for slot in core.assigned if slot.startswith("n1")] == left_on_n1


def test_network_errors_that_differ_only_in_their_details_count_as_one_failure():
    core = start(nodes=1, ranks=1)
    for number in range(3):
        reason = f"Got completion from peer 10.0.0.5<4781{number}> with status=12 opcode={number} len={number} hca"
        core.fault("n0/0", error="DistBackendError", message=reason, peer_error=True)
        core.checked("n0")
        core.settle()
    budget = core.state.budget
    assert budget.streak.count == 3
    # The first of these rounds has made progress, so the list of causes leaves it out.
    assert "2x Got completion from peer 10.0.0.5 with" in budget.out_of_restarts(Settings(num_in_job_restarts=1), 10)


# ---- the comparison at the start ------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("rates", "named"), [([400, 100], "mlx5_1:1 at 100 Gb/s"), ([400], "mlx5_0:1 at 400 Gb/s"), ([], "none")]
)
def test_a_node_with_fewer_or_slower_ports_becomes_the_spare_and_stays_usable(rates, named):
    core = start(ports=[[400, 400], rates, [400, 400], [400, 400]], respawn=False)
    assert nodes(core) == "n0 n2 n3"
    core.gone("n0/0")
    for agent in core.nodes:
        core.checked(agent)
    core.settle()
    assert nodes(core) == "n1 n2 n3"
    (line,) = core.logged("node_health")
    assert f"most nodes have 2 active ports of 400 Gb/s, but host1 has {named}" in line


@pytest.mark.parametrize(
    "ports",
    [
        [[400, 100], [400], [400, 100], [400, 100]],  # a slower port for the storage has no cable
        [[400], [400], [400], [400, 400]],
        [[200], [200], [200], [400]],
        [[], [], [], [400]],
        [[400], None, [400], [400]],
    ],
)
def test_a_node_that_is_no_worse_than_most_gets_no_warning(ports):
    core = start(ports=ports)
    assert (nodes(core), core.logged("node_health")) == ("n0 n1 n2", [])


def test_many_degraded_nodes_share_one_short_warning():
    core = start(nodes=1024, ranks=1023, ports=[[100] * 8] * 300 + [[400] * 8] * 724)
    (line,) = core.logged("node_health")
    assert "297 more" in line
    assert len(line) < 500
    assert "n0/0" not in core.assigned


def test_a_report_of_an_earlier_release_has_no_ports():
    stored = b'{"type":"node_health","agent":"n0","round":-1,"findings":[["minor","a link is down",0,0]],"domain":""}'
    assert msgspec.json.decode(stored, type=NodeHealth).ports is None


RESET = HealthFinding(Problem.BROKEN_GPU, "GPU 0 needs a reset", 0)


@pytest.mark.parametrize(
    ("rates", "damage", "expected"),
    [([400], Damage.NONE, "n0 n1 n2"), ([400], Damage.FATAL, "n0 n3 n2"), ([400, 400], Damage.NONE, "n0 n3 n2")],
)
def test_a_gpu_that_still_works_keeps_its_rank_if_the_spare_has_no_port_left(rates, damage, expected):
    core = start(ports=[rates] * 4)
    core.do(HealthUpdate("n3", core.index, (DOWN,)))
    fail(core, n1=[msgspec.structs.replace(RESET, damage=damage)], n3=[DOWN])
    assert nodes(core) == expected
    assert "host1" in core.state.nodes_to_avoid()


def test_such_a_gpu_is_excluded_once_its_rank_has_an_error_of_cuda():
    core = start()
    core.do(HealthUpdate("n3", core.index, (DOWN,)))
    core.fault("n1/0", message="CUDA error: launch failure")
    for agent, findings in {"n0": (), "n1": (RESET,), "n2": (), "n3": (DOWN,)}.items():
        core.checked(agent, *findings)
    core.settle()
    assert nodes(core) == "n0 n3 n2"


def test_a_spare_whose_port_is_back_takes_the_rank_of_such_a_gpu():
    core = start()
    core.do(HealthUpdate("n3", core.index, (DOWN,)))
    core.do(HealthUpdate("n3", core.index, ()))
    fail(core, n1=[RESET])
    assert nodes(core) == "n0 n3 n2"
