"""A node on which saves fail although other nodes can write."""

import errno

import pytest
from msgspec.structs import replace

from perdure.controller.core.policies.moves.unwritable_nodes import ANSWER_S, PATIENCE_S, REVIEW_S
from perdure.controller.core.state.doubts import Reason
from perdure.controller.core.state.events import Tick
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.checkpoints import SaveEvent, ShardFailure, StagedShard, WriteTestResult
from perdure.protocol.control.script_requests import FrameworkCheckpoint, FrameworkSave, InexactResumes
from perdure.protocol.reports.node_health import HealthFinding, Problem
from perdure.protocol.reports.risk import Protection, ReplicaReach, RiskReport

from .....mentions import Mentions
from ...harness_with_saves import DURABLE, LOCAL
from ...phases.planned_restarts import SAVING, running

READ_ONLY = "cannot write into /save: Read-only file system"
STANDBYS = Protection(standby_steps=1)
REPLICAS = Protection(replicas=ReplicaReach.OTHER_NODE)


def training(protection=STANDBYS, *, spares=1, local="/local", **settings):
    """Return a job that trains on two nodes with two ranks each, and has committed step 10."""
    settings = replace(SAVING, non_persistent_local_ckpt_dir=local, **settings)
    core = running(4, settings, (2,) * (2 + spares))
    core.do(RiskReport(core.index, 0, protection=protection))
    core.published(10)
    return core


def nodes(core):
    return [slot.partition("/")[0] for slot in core.assigned[::2]]


def perdure_fails(core, step, place, error=errno.EROFS):
    """Fail the durable shards of the first or the second node."""
    for rank, slot in enumerate(core.assigned):
        report = core.save_report(core.save(step), SaveEvent.WRITTEN, DURABLE, rank)
        if rank // 2 == place:
            report = replace(report, event=SaveEvent.FAILED, why="refused", failure=ShardFailure.of_errno(error))
        core.report_saves(slot.partition("/")[0], report)


def megatron_fails(core, step, place, error=errno.EROFS):
    is_full = error in (errno.ENOSPC, errno.EDQUOT)
    core.do(FrameworkSave(step, core.index, "/save", error="refused", rank=2 * place, is_full=is_full))


def asked(core):
    return [agent for agent in core.nodes if core.orders(agent).write_test is not None]


def answer(core, *broken, silent=(), is_full=False):
    tests = {agent: core.orders(agent).write_test for agent in asked(core) if agent not in silent}
    assert tests
    for agent, test in tests.items():
        assert test.directory == "/save"
        error = READ_ONLY if agent in broken else None
        core.do(WriteTestResult(test.number, core.nodes[agent], error, is_full))


def break_node(core, place=0, fails=perdure_fails, also=()):
    broken = nodes(core)[place]
    fails(core, 20, place)
    fails(core, 30, place)
    answer(core, broken, *also)


def avoided(core):
    core.stop_at_once(75, "the time limit is near")
    return sorted(core.state.nodes_to_avoid())


either_writer = pytest.mark.parametrize("fails", [perdure_fails, megatron_fails])


@either_writer
@pytest.mark.parametrize(("place", "after"), [(0, ["n2", "n1"]), (1, ["n0", "n2"])])
def test_a_spare_takes_over_at_once_if_the_steps_survive(fails, place, after):
    core = training()
    break_node(core, place, fails)
    assert core.logged("unwritable_node") == [Mentions(f"host{place}", READ_ONLY, "takes over")]
    core.settle()
    assert nodes(core) == after
    assert not asked(core)
    core.published(40, agent=after[0])
    assert avoided(core) == [f"host{place}"]


@either_writer
def test_one_failure_or_a_commit_in_between_starts_no_test(fails):
    core = training()
    fails(core, 20, 1)
    core.do(FrameworkCheckpoint(30, core.index, 100, 1.0))
    fails(core, 40, 1)
    assert not asked(core)


@either_writer
@pytest.mark.parametrize("error", [errno.ENOSPC, errno.EDQUOT])
def test_a_lack_of_space_starts_no_test(fails, error):
    core = training()
    for step in (20, 30, 40):
        fails(core, step, 1, error)
    assert not asked(core)


@pytest.mark.parametrize(("broken", "is_full"), [((), False), (("n0", "n1", "n2"), False), (("n0",), True)])
def test_no_node_is_suspect_unless_the_test_fails_only_there(broken, is_full):
    core = training()
    perdure_fails(core, 20, 0)
    perdure_fails(core, 30, 0)
    answer(core, *broken, is_full=is_full)
    assert (core.phase, core.state.nodes.nodes_with(Reason.FAILED_WRITE_TEST)) == (JobPhase.RUNNING, [])
    assert avoided(core) == []


def test_a_silent_witness_delays_the_move_only_until_the_deadline():
    core = training()
    perdure_fails(core, 20, 0)
    perdure_fails(core, 30, 0)
    answer(core, "n0", silent=["n1"])
    assert core.phase is JobPhase.RUNNING
    core.do(Tick(), ANSWER_S)
    assert core.phase is JobPhase.ABORTING


@pytest.mark.parametrize(
    ("protection", "local", "is_at_once"),
    [
        (REPLICAS, None, True),
        (Protection(replicas=ReplicaReach.SAME_NODE), None, False),
        (Protection(replicas=ReplicaReach.SAME_NODE), "/local", True),
        (STANDBYS, None, False),
        (Protection(), "/local", False),
    ],
)
def test_the_steps_survive_through_the_local_tier_or_a_replica(protection, local, is_at_once):
    core = training(protection, local=local)
    break_node(core)
    assert (core.phase is JobPhase.ABORTING) is is_at_once


def test_the_next_round_resumes_from_the_local_part_of_the_failed_save():
    core = training(Protection())
    core.written(30, LOCAL)
    break_node(core)
    core.settle()
    assert (nodes(core), core.resume("n2").step) == (["n2", "n1"], 30)


def test_the_write_that_the_suspect_keeps_retrying_is_not_carried():
    core = training()
    perdure_fails(core, 20, 0)
    perdure_fails(core, 30, 0)
    for rank, slot in enumerate(core.assigned):
        report = core.save_report(core.save(40), SaveEvent.PROGRESS, DURABLE, rank, staged=StagedShard("writer"))
        core.report_saves(slot.partition("/")[0], report)
    answer(core, "n0")
    core.settle()
    assert (nodes(core), core.state.saves.carried) == (["n2", "n1"], {})


def test_a_move_that_would_change_the_result_waits():
    core = training()
    core.do(InexactResumes(core.index, "the loader has no state"))
    break_node(core)
    assert core.phase is JobPhase.RUNNING


@either_writer
@pytest.mark.parametrize("recovers", [False, True])
def test_a_move_that_loses_steps_waits_for_ten_minutes_and_tests_again(fails, recovers):
    core = training(Protection(), local=None)
    break_node(core, 0, fails)
    assert core.logged("unwritable_node") == [Mentions("host0", "the ranks stay")]
    core.do(Tick(), PATIENCE_S - 2 * REVIEW_S)
    assert not asked(core)
    core.do(Tick(), 2 * REVIEW_S)
    if recovers:
        answer(core)
        assert core.phase is JobPhase.RUNNING
        assert avoided(core) == []
    else:
        answer(core, "n0")
        core.settle()
        assert nodes(core) == ["n2", "n1"]


@either_writer
def test_without_a_spare_the_job_trains_on_and_its_requeue_avoids_the_node(fails):
    core = training(spares=0)
    break_node(core, 1, fails)
    fails(core, 40, 1)
    answer(core, "n1")
    core.do(Tick(), 2 * PATIENCE_S)
    assert (core.phase, core.index) == (JobPhase.RUNNING, 0)
    assert core.logged("unwritable_node") == [Mentions("host1", "no hot spare")]
    assert avoided(core) == ["host1"]


def test_a_commit_clears_a_suspect_that_has_kept_its_ranks():
    core = training(spares=0)
    break_node(core, 1)
    core.published(40)
    assert core.logged("node_cleared") == [Mentions("host1")]
    assert avoided(core) == []


def test_another_node_commits_and_deletes_for_rank_0():
    core = training(spares=0)
    save = core.written(15, DURABLE)
    break_node(core)
    assert [order.save for order in core.orders("n1").commit] == [save]
    assert (core.pruned("n0", DURABLE), core.pruned("n1", DURABLE)) == ([], [20, 30])


@pytest.mark.parametrize(("spares", "after"), [(1, ["n0", "n1"]), (2, ["n3", "n1"])])
def test_a_spare_that_cannot_write_gets_no_ranks(spares, after):
    core = training(spares=spares)
    break_node(core, also=["n2"])
    if core.phase is JobPhase.ABORTING:
        core.settle()
    assert nodes(core) == after


@pytest.mark.parametrize(("also", "committer"), [(["n1", "n2"], "n0"), (["n2"], "n1")], ids=["all", "the spare too"])
def test_a_spare_is_not_avoided_after_the_storage_has_recovered(also, committer):
    core = training()
    break_node(core, also=also)
    core.published(40, committer)
    core.fault("n1/0")
    core.checked("n1", HealthFinding(Problem.DOUBT, "a port has flapped"))
    core.settle()
    assert nodes(core) == ["n0", "n2"]


@either_writer
def test_the_node_is_cleared_if_the_error_follows_the_rank(fails):
    core = training()
    break_node(core, 0, fails)
    core.settle()
    for step in (20, 30, 40):
        fails(core, step, 0)
    assert core.logged("node_cleared") == [Mentions("host0", "host2")]
    assert (core.phase, core.index, asked(core)) == (JobPhase.RUNNING, 1, [])
    assert avoided(core) == []


def test_a_move_uses_no_budget():
    core = training(max_iterations=2, max_rank_faults=1, num_in_job_restarts=1)
    break_node(core)
    core.settle()
    core.restart()
    assert (core.phase, core.index) == (JobPhase.RUNNING, 2)


def test_a_job_that_allows_no_restart_trains_on():
    core = training(num_in_job_restarts=0)
    break_node(core)
    assert core.phase is JobPhase.RUNNING


@either_writer
@pytest.mark.parametrize("is_broken", [True, False])
def test_a_spare_stores_the_result_after_a_failed_last_save(fails, is_broken):
    core = training(Protection(), local=None)
    fails(core, 20, 1)
    core.returns(*core.assigned)
    assert core.phase is JobPhase.COMPLETING
    if is_broken:
        answer(core, "n1")
        core.settle()
        assert (core.phase, nodes(core)) == (JobPhase.RUNNING, ["n0", "n2"])
    else:
        answer(core)
        assert core.phase is JobPhase.RELEASED


def test_without_a_spare_a_failed_last_save_delays_nothing():
    core = training(spares=0)
    perdure_fails(core, 20, 1)
    core.returns(*core.assigned)
    assert core.phase is JobPhase.RELEASED


def test_a_node_that_cannot_write_is_no_spare_for_the_suspects_of_a_bad_path():
    core = training()
    break_node(core)
    core.settle()
    while core.phase is JobPhase.RUNNING:
        core.fault("n2/0", error="DistBackendError", message="NET/IB: Got completion with error 12", peer_error=True)
        core.settle()
    assert (core.logged("sit_out"), sorted(core.state.nodes_to_avoid())) == ([], ["host0", "host2"])
