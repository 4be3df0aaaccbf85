"""The controller's decision on what the survivors of a fault save."""

import msgspec
import pytest

from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.faults import FaultKind
from perdure.protocol.reports.node_health import HealthFinding, Problem

from ...harness_with_saves import DURABLE, LOCAL
from .rescues import leave, offer, start


def rescue(job, step):
    job.fault("n1/0", error=f"Error{step}")
    offer(job, step=step)
    order = job.order("n0").rescue
    for tier in order.tiers:
        job.published(step) if tier is DURABLE else job.written(step, tier)
    leave(job)
    return order


def test_the_order_waits_for_every_survivor_and_names_the_replica_of_a_dead_rank():
    job = start()
    job.gone("n1/0")
    offer(job, "n0/0", step=7)
    assert job.order("n0").rescue is None
    offer(job, "n2/0", step=7, backups=((1, 7),))
    order = job.order("n0").rescue
    assert (order.step, order.tiers, order.absent, order.stand_ins) == (7, (LOCAL,), (1,), ((1, 2),))


@pytest.mark.parametrize(("last", "step"), [({"step": 7}, 7), ({"step": 7, "next_step": 8}, 8), ({"step": 8}, 8)])
def test_ranks_in_doubt_advance_only_if_all_ranks_can(last, step):
    job = start()
    job.fault("n2/0")
    offer(job, "n0/0", "n1/0", step=7, next_step=8)
    offer(job, "n2/0", **last)
    assert job.order("n0").rescue.step == step


@pytest.mark.parametrize(
    "fault",
    [{"error": "ResultRejected"}, {"kind": FaultKind.WRONG_PARAMETERS}],
    ids=str,
)
def test_state_that_may_be_wrong_is_not_saved(fault):
    job = start()
    job.fault("n1/0", **fault)
    offer(job, step=7)
    assert job.order("n0").rescue.step == -1


XID = HealthFinding(Problem.BROKEN_GPU, "GPU 0 had Xid 79", 0)


@pytest.mark.parametrize(
    ("error", "message", "absent"),
    [
        ("AcceleratorError", "an uncorrectable ECC error", (1,)),
        ("RuntimeError", "CUDA error: unspecified launch failure", (1,)),
        ("AcceleratorError", "CUDA error: out of memory", ()),
        ("RuntimeError", "cuDNN error: CUDNN_STATUS_NOT_SUPPORTED", ()),
    ],
)
def test_a_replica_stands_in_for_a_rank_whose_gpu_has_failed(error, message, absent):
    job = start()
    job.fault("n1/0", error=error, message=message)
    offer(job, step=7, backups=((1, 7),))
    order = job.order("n0").rescue
    assert (order.step, order.absent) == (7, absent)
    job.written(7, LOCAL)
    leave(job)
    assert job.resumed == (7, "local")


def test_the_order_waits_for_the_check_that_finds_a_broken_gpu():
    job = start(min_world_size=3)
    job.checked("n1")
    job.state.roster.agents["n1"].health = msgspec.structs.replace(job.state.roster.agents["n1"].health, round=-1)
    job.fault("n0/0", peer_error=True)
    offer(job, step=7, backups=((1, 7),))
    assert job.order("n0").rescue is None
    job.checked("n1", XID)
    order = job.order("n0").rescue
    assert (order.stand_ins, order.tiers) == (((1, 0),), (LOCAL,))


@pytest.mark.parametrize(("backups", "is_saved"), [(((1, 7),), True), ((), False)])
def test_only_a_rescue_that_succeeds_makes_standbys_unnecessary_and_leaves_the_intervals_alone(backups, is_saved):
    job = start(non_persistent_save_interval="auto")
    job.gone("n1/0")
    offer(job, "n0/0", "n2/0", step=7, backups=backups)
    if is_saved:
        job.written(7, LOCAL)
        offer(job, "n0/0", "n2/0", step=7, backups=backups, attempt=1)
    assert job.order("n0").rescue.is_saved == is_saved
    leave(job)
    assert job.order("n0").standby_history.rate.without_rescued().faults == int(not is_saved)


def test_a_rescue_is_deleted_if_a_device_fails_its_health_check_afterwards():
    job = start()
    job.fault("n1/0")
    offer(job, step=7)
    job.written(7, LOCAL)
    job.checked("n2", HealthFinding(Problem.BROKEN_GPU, "GPU 0 had Xid 48", 0))
    job.gone("n2/0", 1)
    job.reach_barrier("n0/0", "n1/0")
    assert (job.pruned("n0", LOCAL), job.resumed) == ([7], None)


@pytest.mark.parametrize("problem", [Problem.BAD_NODE, Problem.LINK_FLAP, Problem.DOUBT])
def test_a_finding_that_corrupts_no_data_keeps_the_rescue(problem):
    job = start(non_persistent_local_ckpt_dir=None)
    job.fault("n1/0")
    job.checked("n2", HealthFinding(problem, "something"))
    assert job.order("n2").kill == ()
    offer(job, step=7)
    job.published(7)
    leave(job)
    assert job.resumed == (7, "durable")


@pytest.mark.parametrize(("is_healthy", "deleted", "resumed"), [(True, 5, 7), (False, 7, 5)])
def test_a_rescue_supersedes_the_previous_one_only_after_the_health_checks(is_healthy, deleted, resumed):
    job = start()
    rescue(job, 5)
    job.fault("n1/0")
    offer(job, step=7)
    job.written(7, LOCAL)
    assert job.pruned("n0", LOCAL) == []
    if is_healthy:
        leave(job)
    else:
        job.checked("n2", HealthFinding(Problem.BROKEN_GPU, "GPU 0 had Xid 48", 0))
        job.gone("n2/0", 1)
        job.settle()
    assert job.pruned("n0", LOCAL) == [deleted]
    assert job.resumed == (resumed, "local")


def test_a_rescue_in_the_place_of_a_periodic_checkpoint_displaces_none_before_the_health_checks():
    job = start(non_persistent_local_ckpt_dir=None, most_recent_k=1, save_interval=100)
    job.published(100)
    job.fault("n1/0")
    offer(job, step=200)
    job.published(200)
    job.checked("n2", HealthFinding(Problem.BROKEN_GPU, "GPU 0 had Xid 48", 0))
    job.gone("n2/0", 1)
    job.settle()
    assert job.resumed == (100, "durable")


@pytest.mark.parametrize("settings", [{"num_in_job_restarts": 0}, {"max_iterations": 1}, {"max_rank_faults": 0}])
def test_the_last_round_has_its_rescue_copied_to_the_durable_tier(settings):
    job = start(**settings)
    job.fault("n1/0")
    offer(job, step=7)
    save = job.written(7, LOCAL)
    job.settle()
    assert [order.save for order in job.orders("n0").copy] == [save]


def test_frequent_faults_do_not_starve_durable_checkpoints():
    job = start(save_interval=10)
    assert [DURABLE in rescue(job, step).tiers for step in (7, 12, 16, 20)] == [False, True, False, True]


def test_rescues_replace_each_other_but_no_periodic_checkpoint():
    job = start(non_persistent_local_ckpt_dir=None, most_recent_k=1, save_interval=100)
    job.published(100)
    rescue(job, 103)
    rescue(job, 107)
    assert (job.pruned("n0", DURABLE), job.resumed) == ([103], (107, "durable"))


def test_a_rank_that_never_leaves_is_killed_and_its_replica_stands_in():
    job = start()
    job.fault("n0/0")
    offer(job, "n0/0", "n2/0", step=7, backups=((1, 7),))
    job.wait()
    assert [each.slot for agent in job.nodes for each in job.order(agent).kill] == ["n1/0"]
    assert job.order("n0").rescue.stand_ins == ((1, 0),)


@pytest.mark.parametrize("stop_first", [True, False])
def test_a_fault_during_a_stop_ends_the_job_only_after_the_rescue(stop_first):
    job = start()
    job.report("n0/0", can_rescue=True)
    for act in [job.stop, lambda: job.fault("n1/0")][:: 1 if stop_first else -1]:
        act()
    offer(job, step=7)
    assert (job.phase, job.order("n0").rescue.tiers) == (JobPhase.ABORTING, (LOCAL, DURABLE))
    job.published(7)
    job.reach_barrier(*job.assigned)
    assert (job.phase, job.state.code) == (JobPhase.STOPPING, 143)
