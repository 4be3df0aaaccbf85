"""What the controller makes of the agents' health checks."""

import pytest

from perdure.controller.core.state.commands import Log
from perdure.controller.core.state.phase import JobPhase
from perdure.controller.history.waits import waiting_for
from perdure.protocol.faults import ExpiredTimeout, FaultKind
from perdure.protocol.messages.controller_agent import SlotPhase
from perdure.protocol.reports.node_health import HealthFinding, Problem
from perdure.protocol.settings import Settings

from ...harness import CoreHarness

XID = HealthFinding(Problem.BROKEN_GPU, "GPU 0 had Xid 79", 0)
BAD_NODE = HealthFinding(Problem.BAD_NODE, "the fan has stopped")
DOUBT = HealthFinding(Problem.DOUBT, "NVML is slow")
FLAP = HealthFinding(Problem.LINK_FLAP, "mlx5_0 went down", 0)


def check_all(core, **findings):
    for agent in core.nodes:
        core.checked(agent, *findings.get(agent, ()))


def start(agents=3, per_node=1, **findings):
    """Start a job of two ranks. Each agent has one slot."""
    settings = Settings(active_world_size=2, min_world_size=2, num_job_retries_on_failure=0)
    core = CoreHarness((1,) * agents, settings, per_node=per_node)
    for agent in core.nodes:
        core.attach(agent)
        core.checked(agent, *findings.get(agent, ()))
    for agent in core.nodes:
        if core.order(agent).kill:
            core.gone(f"{agent}/0", 0, killed_by="the controller")
        else:
            core.reach_barrier(f"{agent}/0")
    if core.phase is JobPhase.RUNNING:
        core.enter(*core.assigned)
    return core


@pytest.mark.parametrize("finding", [XID, BAD_NODE, DOUBT])
def test_a_spare_takes_the_place_of_a_node_with_a_finding(finding):
    assert start(n0=[finding]).assigned == ["n1/0", "n2/0"]
    core = start()
    core.fault("n0/0")
    check_all(core, n1=[finding])
    core.settle()
    assert core.assigned == ["n0/0", "n2/0"]
    assert bool(core.order("n1").kill) == (finding is not DOUBT)


@pytest.mark.parametrize(
    ("message", "is_excluded"),
    [("CUDA error: launch failure", True), ("CUDA out of memory", False), ("found cuda:0 and cpu", False)],
)
def test_only_an_error_of_cuda_confirms_a_suspected_gpu(message, is_excluded):
    core = start()
    core.fault("n0/0", message=message)
    check_all(core, n0=[HealthFinding(Problem.SUSPECT_GPU, "GPU 0 had Xid 79", 0)])
    core.settle()
    assert bool(core.order("n0").kill) == is_excluded


def test_a_doubt_ends_no_job():
    assert start(2, n0=[DOUBT], n1=[DOUBT]).assigned == ["n0/0", "n1/0"]


def test_a_job_whose_nodes_all_fail_their_check_says_why():
    code, reason = start(2, n0=[BAD_NODE], n1=[BAD_NODE]).ending
    assert code == 91
    assert BAD_NODE.text in reason


def test_a_finding_about_a_node_concerns_an_agent_that_joins_later():
    assert start(4, per_node=2, n0=[BAD_NODE]).assigned == ["n2/0", "n3/0"]


def test_a_restart_waits_for_the_checks_and_names_a_missing_one():
    core = start()
    core.fault("n0/0")
    core.checked("n0")
    core.checked("n2")
    core.reach_barrier("n0/0", "n1/0")
    assert "health checks" in waiting_for(core.state, awaits_first_step=False)
    core.wait()
    core.settle()
    assert core.assigned == ["n0/0", "n2/0"]
    assert "host1" in core.logged("node_health")[0]


def test_a_node_that_the_job_avoids_delays_no_restart():
    core = start(n2=[DOUBT])
    core.fault("n0/0")
    core.checked("n0")
    core.checked("n1")
    core.settle()
    assert core.index == 1


def test_a_process_that_was_started_before_the_finding_gets_no_rank():
    core = start()
    core.gone("n1/0")
    check_all(core, n1=[XID])
    core.respawn("n1/0")
    core.report("n1/0", phase=SlotPhase.AT_BARRIER)
    core.settle()
    assert core.assigned == ["n0/0", "n2/0"]
    core.gone("n1/0", killed_by="the controller")
    assert core.order("n1").generations == {}


@pytest.mark.parametrize(
    ("finding", "is_victim", "rank"), [(XID, False, 1), (XID, True, 1), (FLAP, False, 0), (FLAP, True, 1)]
)
def test_a_broken_gpu_is_the_root_cause_and_a_flap_only_without_another(finding, is_victim, rank):
    core = start()
    core.fault("n0/0", peer_error=is_victim)
    check_all(core, n1=[finding])
    cause = core.state.round.faults.attribute().cause
    assert cause.rank == rank
    assert (cause.fault.message == finding.text) == (rank == 1)


@pytest.mark.parametrize("kind", [FaultKind.EXCEPTION, FaultKind.HEALTH_CHECK])
@pytest.mark.parametrize(("finding", "is_named"), [(XID, True), (FLAP, False)])
def test_a_later_fault_of_the_rank_replaces_a_flap_but_not_an_xid(finding, is_named, kind):
    core = start()
    core.fault("n0/0", peer_error=True)
    check_all(core, n1=[finding])
    core.fault("n1/0", kind)
    assert (core.state.round.faults.attribute().cause.fault.message == finding.text) == is_named


@pytest.mark.parametrize("findings", [[], [XID]])
def test_the_console_advises_a_longer_timeout_only_if_the_check_finds_no_broken_gpu(findings):
    core = start()
    core.fault(
        "n1/0",
        FaultKind.SOFT_HANG,
        message="no progress for 60 s (soft_timeout=60)",
        timeout=ExpiredTimeout("soft_timeout"),
    )
    check_all(core, n1=findings)
    core.settle()
    console = {line.event: line.brief for line in core.commands if isinstance(line, Log)}
    assert "--soft-timeout" not in console["hang"]
    assert ("--soft-timeout" in console["recovered"]) == (not findings)
    assert ("hot spare" in console.get("slot_empty", "")) == bool(findings)
