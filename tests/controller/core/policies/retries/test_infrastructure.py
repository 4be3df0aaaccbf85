"""What a training that has worked does about failures that point away from its program, and that stay."""

from itertools import pairwise

import msgspec
import pytest

from perdure.controller.core.policies.placement.spares import can_replace
from perdure.controller.core.policies.retries.infrastructure import BRIEF_S, OUTAGE_WINDOW_S
from perdure.controller.core.state.doubts import Reason
from perdure.controller.core.state.events import Attached, Opened
from perdure.controller.core.state.phase import JobPhase
from perdure.controller.core.state.retries import AttemptCarryover
from perdure.controller.history.waits import waiting_for
from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.faults import FaultKind
from perdure.protocol.names import NO_ROUND
from perdure.protocol.reports.node_health import ActivePort, HealthFinding, NodeHealth, Problem
from perdure.protocol.reports.position import Operation, Position
from perdure.protocol.settings import Settings

from .....mentions import Mentions
from ...agents.outages import running_job
from ...harness import CoreHarness
from ..failing_nodes import excluded
from ..repeated_failures import fail, trained

NODES = 8
STEP = 50
ROUND_S = 90.0

NO_REPLY = "NET/IB: Got completion from peer {} with status=12 opcode=0 len=0 vendor err 129 (Recv) hca mlx5_0"
NETWORK = {"error": "DistBackendError", "message": NO_REPLY.format(""), "peer_error": True}
CLOSED = {**NETWORK, "message": "socketProgress: Connection closed by remote peer"}
FABRIC_MANAGER = {"error": "RuntimeError", "message": "cudaGetDeviceCount(). Error 802: system not yet initialized"}
MULTICAST = {"error": "DistBackendError", "message": "NCCL error in: NCCLUtils.cpp:93, unhandled cuda error"}
STALE = {"error": "OSError", "message": "OSError: [Errno 116] Stale file handle: '/data/train.idx'"}
NO_MOUNT = {"error": "FileNotFoundError", "message": "FileNotFoundError: [Errno 2] No such file or directory"}
OOM = {"kind": FaultKind.OOM, "code": 9, "error": ""}
WORKER_OOM = {"error": "RuntimeError", "message": "DataLoader worker (pid 7) is killed by signal: Killed."}
UNREADABLE = "RestoreError: step 80 cannot be restored: shard 1: durable tier: [Errno 5] Input/output error"


class Cluster(CoreHarness):
    """A job with two ranks on each node, new processes in each round, and rounds that take ROUND_S to fail."""

    is_single_use = True

    def __init__(self, *, nodes=NODES, spares=1, past=None, step=STEP, **changes):
        size = 2 * nodes
        settings = Settings(active_world_size=size, min_world_size=size, num_job_retries_on_failure=2)
        super().__init__((2,) * (nodes + spares), msgspec.structs.replace(settings, **changes), past=past)
        self.form()
        self.report("n0/0", step=step)

    @property
    def world(self):
        """The agents that have ranks, in the order of those."""
        return [slot.partition("/")[0] for slot in self.assigned[::2]]

    def fail_round(self, reports):
        """Fail the round with a fault for each agent in `reports`, and enter the next one."""
        self.now += ROUND_S
        for agent, fault in reports.items():
            self.fault(f"{agent}/0", **fault)
        self.settle()

    def fail_while(self, reports):
        """Fail rounds until the job ends, or until `reports` returns none."""
        while self.phase is JobPhase.RUNNING and (found := reports()):
            self.fail_round(found)
            assert self.index < 100

    def requeued(self, **options):
        past = msgspec.json.decode(msgspec.json.encode(self.state.past), type=AttemptCarryover)
        return Cluster(past=past, step=-1, **options)


def bad_path(core, bad, ends, peer=""):
    """The sender is the node before `bad`. ends: which of them report, for each round in turn."""

    def reports():
        if bad not in core.world:
            return {}
        agents = {"sender": core.world[core.world.index(bad) - 1], "itself": bad}
        fault = {**NETWORK, "message": NO_REPLY.format(peer)}
        return {agents[end]: fault for end in ends[core.index % len(ends)].split()}

    return reports


def outage(core, fault, seconds=1e9):
    until = core.now + ROUND_S + seconds
    return lambda: dict.fromkeys(core.world, fault) if core.now < until else {}


def on_node(core, agent, fault):
    return lambda: {agent: fault} if agent in core.world else {}


def at_rank(core, rank, fault):
    return lambda: {core.world[rank // 2]: fault}


# ---- a few nodes report -------------------------------------------------------------------------------------------


@pytest.mark.parametrize("nodes", [2, 3, NODES])
@pytest.mark.parametrize("ends", [["sender itself"], ["itself sender"], ["sender", "itself"], ["itself"]])
def test_the_ends_of_a_bad_path_sit_out_until_the_training_continues(ends, nodes):
    core = Cluster(nodes=nodes)
    core.fail_while(bad_path(core, "n1", ends))
    assert (core.phase, core.logged("suspect")) == (JobPhase.RUNNING, [])
    assert excluded(core) == {"n1"}
    assert 3 <= core.index <= 4, "two plain retries, and at most one round without the healthy end"
    assert core.logged("outage") == []


@pytest.mark.parametrize("peer", ["10.0.0.4<47811>", "host3<47811>", "host3.cluster<1>", "fd00::4%ib0<47811>"])
def test_a_peer_that_nccl_names_is_one_more_suspect(peer):
    core = Cluster()
    core.state.roster.agents["n3"].addresses = ("fd00::4",)
    core.fail_while(bad_path(core, "n3", ["sender"], peer))
    assert (core.phase, core.index, excluded(core)) == (JobPhase.RUNNING, 4, {"n3"})
    assert ["host2" in core.logged("sit_out")[0], "host3" in core.logged("sit_out")[1]] == [True, True]


def test_a_spare_with_a_bad_path_does_not_keep_the_ranks_that_it_has_taken_in_an_outage():
    core = Cluster(nodes=2)
    fabric = outage(core, NETWORK, 6 * ROUND_S)
    path = bad_path(core, "n2", ["sender itself"])
    core.fail_while(lambda: fabric() or path())
    assert core.logged("sit_out")
    assert (core.phase, sorted(core.world)) == (JobPhase.RUNNING, ["n0", "n1"])


def test_an_address_that_several_nodes_have_names_none():
    core = Cluster()
    for agent in core.state.roster.agents.values():
        agent.addresses = ("172.17.0.1",)
    core.fail_while(bad_path(core, "n3", ["sender"], "172.17.0.1<47811>"))
    assert len(core.logged("sit_out")) == 1


def test_a_node_that_many_nodes_name_sits_out():
    core = Cluster()
    fault = {**NETWORK, "message": NO_REPLY.format("10.0.0.4<47811>")}
    core.fail_while(lambda: {agent: fault for agent in core.world if agent != "n3" and "n3" in core.world})
    assert (core.phase, core.index) == (JobPhase.RUNNING, 3)


def test_ranks_that_only_lose_their_peers_connection_are_no_suspects():
    core = Cluster()
    core.fail_while(lambda: {**dict.fromkeys(core.world, CLOSED), "n3": NETWORK} if "n3" in core.world else {})
    assert (core.phase, core.index) == (JobPhase.RUNNING, 3)


@pytest.mark.parametrize("fault", [NETWORK, OOM, WORKER_OOM])
def test_the_next_attempt_avoids_a_node_without_which_the_training_has_continued_or_keeps_it_as_the_spare(fault):
    core = Cluster()
    core.fail_while(on_node(core, "n3", fault))
    core.report("n0/0", step=2 * STEP)
    core.stop_at_once(ExitCode.REQUEUE, "the time limit")
    assert (core.index, excluded(core)) == (3, {"n3"})
    assert "n3" not in core.requeued().world


@pytest.mark.parametrize("fault", [NETWORK, STALE])
def test_an_outage_that_ends_while_a_node_sits_out_does_not_cost_that_node(fault):
    core = Cluster()
    for agent in ("n0", "n0", "n0") if fault is STALE else ("n0", "n1", "n2"):
        core.fail_round({agent: fault})
    core.report(core.assigned[0], step=2 * STEP)
    assert ("n0" in core.world, excluded(core)) == (False, set())
    core.fail_while(bad_path(core, "n5", ["sender itself"]))
    assert (core.phase, "n0" in core.world) == (JobPhase.RUNNING, True)


def test_a_benched_node_is_the_last_resort_and_is_then_avoided_alone():
    core = Cluster(past=AttemptCarryover(benched=("host3",)))
    core.silent("n5")
    core.settle()
    assert "n3" in core.world
    core.fail_while(bad_path(core, "n3", ["sender itself"]))
    assert (core.ending[0], excluded(core)) == (ExitCode.REQUEUE, {"n3", "n5"})  # n5 is the lost node


def test_progress_on_a_benched_node_clears_it():
    core = Cluster(spares=0, past=AttemptCarryover(benched=("host3",)))
    assert core.state.past.benched == ()


@pytest.mark.parametrize("ends", [["sender itself"], ["sender", "itself"]])
def test_without_a_spare_the_requeue_avoids_both_ends(ends):
    core = Cluster(spares=0)
    core.fail_while(bad_path(core, "n3", ends))
    assert (core.ending[0], excluded(core)) == (ExitCode.REQUEUE, {"n2", "n3"})
    assert core.index <= 3
    assert f"step {STEP}" in core.ending[1]


def test_the_requeue_avoids_only_the_end_that_has_joined_with_fewer_ports():
    core = Cluster(spares=0)
    ports = (ActivePort("mlx5_0:1", 400), ActivePort("mlx5_1:1", 400))
    for agent in core.nodes:
        core.do(NodeHealth(agent, NO_ROUND, ports=ports[:1] if agent == "n3" else ports))
    while core.phase is JobPhase.RUNNING:
        core.now += ROUND_S
        for agent in ("n2", "n3"):
            core.fault(f"{agent}/0", **NETWORK)
        for agent in core.nodes:
            core.checked(agent)
        core.settle()
    assert (core.ending[0], excluded(core)) == (ExitCode.REQUEUE, {"n3"})


def test_the_requeue_avoids_at_most_two_suspects():
    core = Cluster(spares=0)
    core.fail_while(lambda: dict.fromkeys(("n3", "n2", "n4", "n5"), NETWORK))
    assert (core.ending[0], len(excluded(core))) == (ExitCode.REQUEUE, 2)


@pytest.mark.parametrize(
    ("first", "last", "avoided"),
    [("n0", "n5", set()), ("n6", None, set()), ("n6", "n5", {"n5", "n6"})],
    ids=["one has reported once", "all only wait in the end", "both keep reporting"],
)
def test_the_last_two_reporters_of_an_outage_are_avoided_only_if_they_look_like_a_path(first, last, avoided):
    core = Cluster(spares=0, num_in_job_restarts=4)
    core.fail_round(dict.fromkeys((first, "n1", "n2", "n3", "n4"), NETWORK))
    for agent in ("n5", "n6", "n5"):
        core.fail_round({agent: NETWORK})
    if last is None:
        wait_in_one_collective(core, reporters=["n0", "n1"], in_collective=True)
    else:
        core.fail_round({last: NETWORK})
    assert (core.ending[0], excluded(core)) == (ExitCode.REQUEUE, avoided)


def test_a_path_that_stays_bad_after_an_outage_is_avoided():
    core = Cluster()
    for _ in range(3):
        core.fail_round(dict.fromkeys(core.world, NETWORK))
    core.fail_while(bad_path(core, "n3", ["sender itself"]))
    assert (core.ending[0], excluded(core)) == (ExitCode.REQUEUE, {"n2", "n3"})


@pytest.mark.parametrize("ends", [["sender itself"], ["sender", "itself"], ["itself"]])
@pytest.mark.parametrize("rounds", [1, 4])
def test_the_search_for_a_bad_path_goes_on_after_an_outage(ends, rounds):
    core = Cluster()
    path = bad_path(core, "n3", ends)
    core.fail_while(lambda: dict.fromkeys(core.world, NETWORK) if 3 <= core.index < 3 + rounds else path())
    assert (core.phase, "n3" in core.world) == (JobPhase.RUNNING, False)


def test_an_outage_that_one_node_has_noticed_first_is_waited_for_and_costs_no_node():
    core = Cluster()
    core.fail_while(lambda: {"n3": NETWORK} if core.index < 3 else dict.fromkeys(core.world, NETWORK))
    assert (core.ending[0], excluded(core)) == (ExitCode.REQUEUE, set())
    assert core.now > OUTAGE_WINDOW_S


@pytest.mark.parametrize("fault", [STALE, NETWORK])
def test_an_outage_of_another_component_does_not_clear_the_node_that_sits_out(fault):
    core = Cluster()
    core.fail_while(on_node(core, "n3", OOM))
    assert len(core.logged("sit_out")) == 1
    core.fail_while(outage(core, fault, 2 * ROUND_S))
    core.report(core.assigned[0], step=2 * STEP)
    assert core.phase is JobPhase.RUNNING
    assert "n3" not in core.world
    assert not can_replace(core.state, core.state.roster.slots_on("host5"), Reason.STRAGGLER)
    assert excluded(core) == set()


@pytest.mark.parametrize("fault", [FABRIC_MANAGER, STALE])
@pytest.mark.parametrize(("spares", "phase"), [(1, JobPhase.RUNNING), (0, JobPhase.STOPPING)])
def test_a_node_that_keeps_failing_alone_after_an_outage_is_left(fault, spares, phase):
    core = Cluster(spares=spares)
    core.fail_while(outage(core, fault, 2 * ROUND_S))
    while core.phase is JobPhase.RUNNING and "n3" in core.world:
        core.fault("n3/1", **fault)
        core.fail_round({"n3": fault})
    assert (core.phase, excluded(core)) == (phase, {"n3"})


@pytest.mark.parametrize("agent", ["n0", "n7"])
def test_an_outage_of_files_is_still_waited_for_once_a_single_rank_meets_it_first(agent):
    core = Cluster(spares=0)
    core.fail_round(dict.fromkeys(core.world, STALE))
    core.fail_while(on_node(core, agent, STALE))
    assert (core.ending[0], excluded(core)) == (ExitCode.REQUEUE, set())
    assert core.now > OUTAGE_WINDOW_S


@pytest.mark.parametrize("fault", [FABRIC_MANAGER, STALE])
def test_a_node_that_an_outage_has_cleared_can_become_suspect_again(fault):
    core = Cluster()
    core.fail_while(on_node(core, "n3", fault))
    assert excluded(core) == {"n3"}
    core.fail_while(outage(core, fault))
    assert (core.ending[0], excluded(core)) == (ExitCode.REQUEUE, set())
    core = core.requeued(spares=0)
    core.fail_while(on_node(core, "n3", fault))
    assert (core.ending[0], excluded(core)) == (ExitCode.REQUEUE, {"n3"})


@pytest.mark.parametrize(
    ("error", "spares", "code"),
    [
        ("RuntimeError", 1, ExitCode.REQUEUE),
        ("RuntimeError", 0, ExitCode.NO_PROGRESS),
        ("NameError", 1, ExitCode.NO_PROGRESS),
    ],
)
def test_an_exception_gets_a_requeue_if_an_outage_has_left_no_restart_for_its_trial(error, spares, code):
    core = running_job(nodes=3 + spares, max_rank_faults=None, num_in_job_restarts=3, num_job_retries_on_failure=2)
    core.published(STEP)
    own_error = {"error": error, "message": "the cache has a wrong checksum"}
    for fault, slots in [(STALE, core.assigned)] * 2 + [(own_error, ["n1/0"])] * 2:
        for slot in slots:
            core.report(slot, step=STEP)
            core.fault(slot, **fault)
        core.settle()
    assert (core.ending[0], excluded(core)) == (code, set())


@pytest.mark.parametrize(
    ("error", "slots", "code"),
    [
        ("RuntimeError", ["n1/0"], ExitCode.REQUEUE),
        ("RuntimeError", ["n1/0", "n2/0"], ExitCode.NO_PROGRESS),
        ("NameError", ["n1/0"], ExitCode.NO_PROGRESS),
    ],
)
def test_an_exception_gets_a_requeue_if_a_bad_node_has_taken_the_spare_for_its_trial(error, slots, code):
    core = running_job(max_rank_faults=None, num_job_retries_on_failure=2)
    core.published(STEP)
    own_error = {"error": error, "message": "the cache has a wrong checksum"}
    while core.phase is JobPhase.RUNNING:
        fault, failing = ({"kind": FaultKind.SIGNAL, "code": 11}, ["n0/0"])
        if "n0/0" not in core.assigned:
            fault, failing = own_error, slots
        for slot in failing:
            core.report(slot, step=STEP)
            core.fault(slot, **fault)
        core.settle()
    assert (core.ending[0], excluded(core)) == (code, {"n0"})


@pytest.mark.parametrize(
    ("agents", "code", "avoided"),
    [(["n5", "n3", "n3"], ExitCode.REQUEUE, {"n3"}), (["n3", "n5", "n3"], ExitCode.NO_PROGRESS, set())],
)
def test_one_missing_file_on_another_node_does_not_clear_a_node_that_keeps_missing_it(agents, code, avoided):
    core = Cluster(spares=0)
    for agent in agents:
        core.fail_round({agent: NO_MOUNT})
    assert (core.ending[0], excluded(core)) == (code, avoided)


def test_a_suspect_that_fails_again_in_the_place_of_an_excluded_node_is_still_avoided():
    core = Cluster(num_in_job_restarts=6)
    core.fail_while(lambda: on_node(core, "n3", NETWORK)() or on_node(core, "n5", NO_MOUNT)())
    assert (core.ending[0], excluded(core)) == (ExitCode.REQUEUE, {"n3", "n5"})


def test_two_nodes_with_errors_of_their_own_are_both_avoided():
    core = Cluster()
    core.fail_while(lambda: {agent: STALE for agent in ("n2", "n5") if agent in core.world})
    assert (core.ending[0], excluded(core)) == (ExitCode.REQUEUE, {"n2", "n5"})


@pytest.mark.parametrize("fault", [NETWORK, OOM, FABRIC_MANAGER, STALE])
def test_the_requeue_avoids_no_node_for_a_failure_that_has_followed_its_ranks(fault):
    core = Cluster()
    core.fail_while(at_rank(core, 4, fault))
    assert "n8" in core.world
    assert (core.ending[0], excluded(core)) == (ExitCode.REQUEUE, set())


def test_a_failure_also_follows_its_ranks_if_their_deaths_move_them():
    core = Cluster()
    while core.phase is JobPhase.RUNNING:
        slot = core.assigned[0]
        core.now += ROUND_S
        core.gone(slot, -6, error=NETWORK["message"], peer_error=True)
        core.respawn(slot)
        core.settle()
    assert (core.ending[0], excluded(core)) == (ExitCode.REQUEUE, set())


@pytest.mark.parametrize(("reporters", "avoided"), [(["n1"], set()), (["n4", "n5"], {"n4", "n5"})])
def test_a_failure_that_outlives_a_requeue_is_waited_for_and_costs_no_second_sender(reporters, avoided):
    first = Cluster(spares=0)
    first.fail_while(lambda: {"n2": NETWORK})
    core = first.requeued(spares=0)
    core.fail_while(lambda: dict.fromkeys(reporters, NETWORK))
    assert (core.ending[0], excluded(core)) == (ExitCode.REQUEUE, avoided)
    assert core.now > OUTAGE_WINDOW_S


def test_a_spare_with_a_defect_of_another_kind_costs_no_second_sender_either():
    first = Cluster(spares=0)
    first.fail_while(lambda: {"n2": NETWORK})
    core = first.requeued()
    core.fail_while(lambda: on_node(core, "n8", FABRIC_MANAGER)() or {"n1": NETWORK})
    assert core.ending[0] == ExitCode.REQUEUE
    assert excluded(core) <= {"n8"}


@pytest.mark.parametrize("own_fault", [OOM, FABRIC_MANAGER, STALE])
def test_a_spare_with_a_defect_of_another_kind_does_not_clear_the_suspects(own_fault):
    core = Cluster()
    core.fail_while(lambda: on_node(core, "n8", own_fault)() or bad_path(core, "n3", ["sender itself"])())
    assert core.ending[0] == ExitCode.REQUEUE
    assert {"n3"} <= excluded(core) <= {"n2", "n3", "n8"}


@pytest.mark.parametrize("fault", [NETWORK, FABRIC_MANAGER, OOM])
def test_a_spare_that_has_failed_before_does_not_clear_a_suspect(fault):
    core = Cluster()
    core.gone("n5/0")
    core.respawn("n5/0")
    core.settle()
    assert "n5" not in core.world
    core.report("n0/0", step=2 * STEP)
    core.fail_while(lambda: {agent: fault for agent in ("n2", "n5") if agent in core.world})
    assert core.ending[0] == ExitCode.REQUEUE
    assert {"n5"} <= excluded(core) <= {"n2", "n5"}


def test_a_node_with_a_proven_defect_does_not_clear_the_spare_that_hangs_in_its_place():
    core = Cluster()
    core.fault("n3/0", FaultKind.SOFT_HANG)
    core.checked("n3", HealthFinding(Problem.BAD_NODE, "the site's check has failed"))
    core.settle()
    core.fail_while(on_node(core, "n8", {"kind": FaultKind.SOFT_HANG}))
    assert (core.ending[0], excluded(core)) == (ExitCode.REQUEUE, {"n3", "n8"})


def test_a_spare_with_a_dead_port_stands_in_for_no_suspect():
    core = Cluster()
    core.checked("n8", HealthFinding(Problem.LINK_DOWN, "the link of mlx5_0 port 1 is down", 0))
    core.fail_while(bad_path(core, "n3", ["sender itself"]))
    assert (core.logged("sit_out"), excluded(core)) == ([], {"n2", "n3", "n8"})


@pytest.mark.parametrize("fault", [NETWORK, {"kind": FaultKind.SOFT_HANG}])
def test_without_a_spare_the_requeue_avoids_only_the_node_of_a_dead_port(fault):
    core = Cluster(spares=0)
    core.checked("n3", HealthFinding(Problem.LINK_DOWN, "the link of mlx5_0 port 1 is down", 0))
    while core.phase is JobPhase.RUNNING:
        core.now += ROUND_S
        core.fault("n2/0", **fault)
        core.checked("n3", HealthFinding(Problem.LINK_DOWN, "the link of mlx5_0 port 1 is down", 0))
        core.settle()
    assert (core.ending[0], core.index, excluded(core)) == (ExitCode.REQUEUE, 2, {"n3"})


@pytest.mark.parametrize(("is_repaired", "avoided"), [(False, ["host3"]), (True, [])])
def test_a_later_requeue_avoids_the_spare_whose_port_is_still_down(is_repaired, avoided):
    core = Cluster()
    core.checked("n3", HealthFinding(Problem.LINK_DOWN, "the link of mlx5_0 port 1 is down", 0))
    core.fail_round({"n2": NETWORK})
    assert "n3" not in core.world
    core.report("n0/0", step=2 * STEP)
    if is_repaired:
        core.checked("n3")
    core.stop_at_once(ExitCode.REQUEUE, "the time limit")
    assert sorted(core.state.nodes_to_avoid()) == avoided


@pytest.mark.parametrize("nodes_at_once", [1, NODES])
def test_a_program_that_is_killed_for_its_memory_on_several_nodes_is_requeued_once(nodes_at_once):
    core = Cluster(num_job_retries_on_failure=None)
    for code in (ExitCode.REQUEUE, ExitCode.NO_PROGRESS):
        core.fail_while(lambda core=core: dict.fromkeys(core.world[core.index % 4 :][:nodes_at_once], OOM))
        assert (core.ending[0], excluded(core), core.logged("sit_out")) == (code, set(), [])
        core = core.requeued(num_job_retries_on_failure=None)
        core.report("n0/0", step=STEP)


def test_a_new_program_that_is_killed_for_its_memory_is_not_requeued():
    core = Cluster(step=0)
    core.fail_while(outage(core, OOM))
    assert core.ending[0] == ExitCode.NO_PROGRESS


# ---- all nodes report ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("fault", [NETWORK, CLOSED, FABRIC_MANAGER, MULTICAST, STALE])
@pytest.mark.parametrize("limit", [3, 10, 100, None])
def test_an_outage_of_up_to_15_minutes_is_outlasted(fault, limit):
    core = Cluster(num_in_job_restarts=limit)
    core.fail_while(outage(core, fault, OUTAGE_WINDOW_S - 1))
    assert (core.phase, excluded(core), core.logged("sit_out")) == (JobPhase.RUNNING, set(), [])
    assert core.now < ROUND_S + OUTAGE_WINDOW_S + 1


def pauses_of_instant_failures(core):
    starts = []
    while core.phase is JobPhase.RUNNING:
        starts.append(core.now)
        for agent in core.world:
            core.fault(f"{agent}/0", **NETWORK)
        core.settle()
    return [later - earlier for earlier, later in pairwise(starts)]


@pytest.mark.parametrize("restarts", [4, 10])
def test_no_pause_but_the_last_is_longer_than_the_failure_has_lasted(restarts):
    pauses = pauses_of_instant_failures(Cluster(num_in_job_restarts=restarts))
    assert max(pauses[:2]) < 1
    for index, pause in enumerate(pauses[2:-1], start=2):
        assert pause <= max(sum(pauses[:index]), BRIEF_S) + 1
    assert sum(pauses) == pytest.approx(OUTAGE_WINDOW_S, abs=1)


@pytest.mark.parametrize(("retries", "pause_s"), [(2, BRIEF_S), (0, OUTAGE_WINDOW_S)])
def test_the_only_pause_is_brief_unless_the_job_would_end_for_good(retries, pause_s):
    core = Cluster(num_in_job_restarts=3, num_job_retries_on_failure=retries)
    assert pauses_of_instant_failures(core)[-1] == pytest.approx(pause_s, abs=1)
    if retries:
        again = core.requeued(num_in_job_restarts=3)
        assert pauses_of_instant_failures(again)[-1] == pytest.approx(OUTAGE_WINDOW_S, abs=1)


def test_the_errors_of_one_outage_may_differ():
    core = Cluster()
    faults = [{**fault, "place": f"train.py:{line}"} for line, fault in enumerate([NETWORK, STALE, MULTICAST] * 4)]
    core.fail_while(lambda: dict.fromkeys(core.world, faults[core.index]))
    assert (core.ending[0], excluded(core)) == (ExitCode.REQUEUE, set())
    assert core.now > OUTAGE_WINDOW_S


@pytest.mark.parametrize("spares", [0, 1])
def test_an_outage_in_which_only_the_first_node_reports_excludes_none(spares):
    core = Cluster(spares=spares)
    core.fail_while(lambda: {core.world[3 * core.index % NODES]: NETWORK})
    assert (core.ending[0], excluded(core), core.state.past.benched) == (ExitCode.REQUEUE, set(), ())
    assert core.now > OUTAGE_WINDOW_S


def test_an_outage_is_still_waited_for_after_the_exclusion_of_a_node_with_another_defect():
    core = Cluster()
    fabric = outage(core, NETWORK, OUTAGE_WINDOW_S - 1)
    core.fail_round(fabric())
    core.fail_while(lambda: on_node(core, "n3", FABRIC_MANAGER)() or fabric())
    assert (core.phase, excluded(core)) == (JobPhase.RUNNING, {"n3"})


def test_an_outage_of_a_few_nodes_own_set_up_is_outlasted():
    core = Cluster()
    core.fail_while(lambda: dict.fromkeys(core.world[:3], MULTICAST) if core.now < OUTAGE_WINDOW_S else {})
    assert (core.phase, core.logged("sit_out")) == (JobPhase.RUNNING, [])


def test_an_outage_that_only_rank_0_notices_is_outlasted():
    core = Cluster(spares=0)
    core.fail_while(lambda: {"n0": STALE} if core.now < OUTAGE_WINDOW_S else {})
    assert core.phase is JobPhase.RUNNING


def test_the_node_of_rank_0_is_avoided_for_a_file_only_after_a_wait_or_a_requeue():
    patient = Cluster(spares=0)
    hasty = Cluster(spares=0, num_in_job_restarts=1)
    for core in (patient, hasty):
        core.fail_while(lambda: {"n0": STALE})
    requeued = hasty.requeued(spares=0, num_in_job_restarts=1)
    requeued.fail_while(lambda: {"n0": STALE})
    assert [excluded(core) for core in (patient, hasty, requeued)] == [{"n0"}, set(), {"n0"}]


def wait_in_one_collective(core, *, reporters, in_collective, is_stuck=None):
    """Let all ranks hang. The rank of `is_stuck` does not answer the interrupt."""
    core.now += 600
    operation = Operation("all_reduce", "0", "default", 9, ((0, len(core.assigned) - 1, 1),))
    core.locate = lambda: None
    for agent in reporters:
        core.fault(f"{agent}/0", FaultKind.SOFT_HANG, in_collective=in_collective, stale_s=600)
    CoreHarness.locate(core, dict.fromkeys(range(len(core.assigned)), Position("train.py:9", begun=(operation,))))
    if is_stuck is not None:
        core.gone(f"{is_stuck}/0", killed_by="it does not answer")
        core.respawn(f"{is_stuck}/0")
    core.settle()


@pytest.mark.parametrize("in_collective", [True, False])
def test_a_wait_of_all_ranks_does_not_clear_a_node_whose_own_rank_has_hung(in_collective):
    core = Cluster()
    core.fail_while(on_node(core, "n3", {"kind": FaultKind.SOFT_HANG, "interpreter_runs": True}))
    assert excluded(core) == {"n3"}
    wait_in_one_collective(core, reporters=["n0", "n1"], in_collective=in_collective)
    assert core.logged("node_cleared") == []
    assert excluded(core) == {"n3"}


@pytest.mark.parametrize(("reporters", "in_collective"), [(["n3"], True), (["n3", "n4"], True), (["n3", "n4"], False)])
def test_ranks_that_all_wait_in_one_collective_blame_no_rank_and_get_a_requeue(reporters, in_collective):
    core = Cluster()
    while core.phase is JobPhase.RUNNING:
        wait_in_one_collective(core, reporters=reporters, in_collective=in_collective)
    code, reason = core.ending
    assert (code, core.index, excluded(core)) == (ExitCode.REQUEUE, 2, set())
    assert "unknown rank" in reason


def test_a_waiting_rank_that_alone_does_not_answer_is_still_blamed():
    core = Cluster()
    wait_in_one_collective(core, reporters=["n3", "n4"], in_collective=True, is_stuck="n4")
    assert "rank 8" in core.logged("recovered")[0]


@pytest.mark.parametrize(("place", "code"), [("moe.py:7", ExitCode.REQUEUE), ("loader.py:88", ExitCode.NO_PROGRESS)])
def test_a_timeout_in_deepep_points_to_the_network_only_if_all_ranks_wait(place, code):
    core = Cluster()
    while core.phase is JobPhase.RUNNING:
        for agent in core.world[core.index % 2 :: 4]:
            core.fault(f"{agent}/0", message="DeepEP error: CPU recv timeout", peer_error=True, place="moe.py:7")
        core.locate(dict.fromkeys(range(len(core.assigned)), Position(place)))
        core.settle()
    assert core.ending[0] == code


def test_the_wait_continues_across_a_failover():
    core = Cluster()
    for _ in range(2):
        core.fail_round(dict.fromkeys(core.world, NETWORK))
    for agent in core.world:
        core.fault(f"{agent}/0", **NETWORK)
    core.reach_barrier(*core.assigned)
    core.renew()
    due_s = core.job.deadline() - core.now
    age_s = core.now
    core.now = 0.0
    core.do(Opened("job", 1, 2, 0, core.settings, wall=age_s))
    for agent in core.nodes:
        core.do(Attached(core.hello(agent)))
    core.settle()
    assert due_s > 10
    assert (core.index, core.now) == (3, pytest.approx(due_s, abs=1))


def test_a_stop_does_not_wait_for_the_next_restart():
    core = Cluster(num_in_job_restarts=3)
    for _ in range(2):
        core.fail_round(dict.fromkeys(core.world, NETWORK))
    for agent in core.world:
        core.fault(f"{agent}/0", **NETWORK)
    core.reach_barrier(*core.assigned)
    core.renew()
    assert waiting_for(core.state, awaits_first_step=False) == Mentions("the network", "outage")
    core.stop(ExitCode.REQUEUE, "the time limit")
    assert core.ending[0] == ExitCode.REQUEUE


def test_progress_begins_a_new_incident():
    core = Cluster()
    for step in range(2 * STEP, 9 * STEP, STEP):
        core.fail_while(outage(core, NETWORK, OUTAGE_WINDOW_S - 1))
        core.report("n0/0", step=step)
    assert core.phase is JobPhase.RUNNING


# ---- limits -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("retries", [0, 1, 2])
def test_a_failure_that_never_ends_uses_the_requeues_and_no_more(retries):
    core = Cluster(num_job_retries_on_failure=retries)
    codes = []
    for _ in range(retries + 1):
        core.fail_while(outage(core, NETWORK))
        assert core.index <= core.settings.num_in_job_restarts
        assert f"beyond step {STEP}" in core.ending[1]
        codes.append(core.ending[0])
        core = core.requeued(num_job_retries_on_failure=retries)
    assert codes == [ExitCode.REQUEUE] * retries + [ExitCode.NO_PROGRESS]


@pytest.mark.parametrize(
    ("limit", "last_round", "code"),
    [
        ({"num_in_job_restarts": 0}, 0, ExitCode.REQUEUE),
        ({"num_in_job_restarts": 1}, 1, ExitCode.REQUEUE),
        ({"num_in_job_restarts": 2}, 2, ExitCode.REQUEUE),
        ({"max_iterations": 3}, 2, ExitCode.BUDGET_SPENT),
        ({"max_rank_faults": 2}, 2, ExitCode.BUDGET_SPENT),
    ],
)
def test_the_users_limits_stay_limits(limit, last_round, code):
    core = Cluster(**limit)
    core.fail_while(outage(core, NETWORK))
    assert (core.ending[0], core.index, core.logged("outage")) == (code, last_round, [])


def test_without_a_requeue_failures_that_vary_get_all_restarts():
    core = Cluster(spares=0, num_job_retries_on_failure=0)
    core.fail_while(lambda: {"n3": {**NETWORK, "place": f"train.py:{core.index}"}})
    assert (core.ending[0], core.index) == (ExitCode.NO_PROGRESS, core.settings.num_in_job_restarts)


def test_one_failure_of_another_component_after_an_outage_ends_nothing():
    core = Cluster(spares=0)
    core.fail_while(outage(core, NETWORK, 2 * ROUND_S))
    core.fail_round({"n3": WORKER_OOM})
    assert core.phase is JobPhase.RUNNING


def test_the_victims_of_a_rank_that_returns_early_do_not_blame_the_network():
    core = Cluster()
    while core.phase is JobPhase.RUNNING:
        core.returns(core.assigned[-1])
        core.fail_round(dict.fromkeys(core.world, CLOSED))
    assert (core.logged("outage"), core.logged("sit_out"), core.logged("bad_node")) == ([], [], [])


def test_a_requeued_job_spends_only_three_rounds_on_a_node_that_fails_before_the_first_step():
    first = Cluster()
    first.stop_at_once(ExitCode.REQUEUE, "the time limit")
    core = first.requeued()
    core.fail_while(on_node(core, "n3", NO_MOUNT))
    assert (core.phase, core.index, excluded(core)) == (JobPhase.RUNNING, 3, {"n3"})


def test_a_low_limit_still_leaves_a_round_without_the_suspect():
    core = Cluster(num_in_job_restarts=2)
    core.fail_while(on_node(core, "n3", NETWORK))
    assert (core.phase, core.index) == (JobPhase.RUNNING, 2)


@pytest.mark.parametrize("step", [-1, 0])
@pytest.mark.parametrize("fault", [NETWORK, FABRIC_MANAGER, STALE])
def test_a_training_without_a_finished_step_gets_no_benefit(fault, step):
    core = Cluster(step=step)
    core.fail_while(outage(core, fault))
    assert (core.logged("outage"), core.logged("sit_out")) == ([], [])
    assert core.phase is JobPhase.STOPPING


@pytest.mark.parametrize(
    "fault",
    [
        {"error": "ValueError", "message": "ValueError: a bad sample"},
        NO_MOUNT,
        {"error": "DistBackendError", "message": "NCCL error in: NCCLUtils.cpp:93, invalid usage"},
        {"error": "DistBackendError", "message": "NCCL error, unhandled cuda error: Cuda failure 2 'out of memory'"},
        {"kind": FaultKind.SOFT_HANG},
    ],
)
def test_errors_of_the_script_on_all_nodes_end_the_job_at_the_third_failure(fault):
    core = Cluster()
    core.fail_while(lambda: dict.fromkeys(core.world[core.index % 2 :], fault))
    assert (core.ending[0], core.index) == (ExitCode.NO_PROGRESS, 2)


# ---- checkpoints --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("error", "fault"),
    [
        ("OSError", {"message": STALE["message"]}),
        ("RuntimeError", {"message": FABRIC_MANAGER["message"]}),
        ("RestoreError", {"message": UNREADABLE, "can_read_other_checkpoint": False}),
    ],
)
@pytest.mark.parametrize("limit", [1, 3, 10])
def test_an_outage_quarantines_no_checkpoint(error, fault, limit):
    core = trained(60, 80, num_in_job_restarts=limit)
    fail(core, 95, "Once")
    while core.phase is JobPhase.RUNNING:
        fail(core, -1, error, **fault)
    assert (core.ending[0], core.logged("struck")) == (ExitCode.REQUEUE, [])


@pytest.mark.parametrize(("can_read", "least_s"), [(True, 0), (None, OUTAGE_WINDOW_S)])
def test_a_checkpoint_that_stays_unreadable_is_passed_over(can_read, least_s):
    core = trained(60, 80)
    fail(core, 95, "Once")
    while core.resumed == (80, "durable"):
        fail(core, -1, "RestoreError", message=UNREADABLE, can_read_other_checkpoint=can_read)
    assert core.resumed == (60, "durable")
    assert least_s <= core.now < least_s + 60


@pytest.mark.parametrize(("retries", "code"), [(2, ExitCode.REQUEUE), (0, ExitCode.CHECKPOINTS_SPENT)])
def test_no_quarantine_remains_if_the_older_checkpoint_is_unreadable_too(retries, code):
    core = trained(40, 60, 80, num_job_retries_on_failure=retries)
    fail(core, 95, "Once")
    while core.phase is JobPhase.RUNNING:
        fail(core, -1, "RestoreError", message=UNREADABLE)
    assert core.ending[0] == code
    assert not any(record.durable.quarantined for record in core.state.saves.records.values())


@pytest.mark.parametrize(("last", "avoided"), [(["n2"], set()), (["n0", "n2"], {"n0", "n2"})])
def test_a_node_whose_error_has_ended_with_an_outage_is_not_avoided(last, avoided):
    core = Cluster(spares=0, num_in_job_restarts=5)
    for reporters in (core.world, ["n0"], ["n0"], ["n0"], last, last):
        core.fail_round(dict.fromkeys(reporters, STALE))
    assert (core.ending[0], excluded(core)) == (ExitCode.REQUEUE, avoided)
