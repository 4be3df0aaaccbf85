"""Writes that continue beyond their round, and rounds that restore from their staging buffers."""

import pytest
from msgspec.structs import replace

from perdure.controller.core.policies.retries.escalation import OUTAGE_S
from perdure.controller.core.saves.after_fault.carried_writes import MAX_FAILED_REMOTE_RESTORES
from perdure.controller.core.saves.safety import Loss, safe_step
from perdure.controller.core.state.events import AllocationEnds, Opened
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.checkpoints import SaveEvent, SaveId, ShardFailure, StagedShard
from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.faults import FaultKind
from perdure.protocol.messages.controller_agent import Phase
from perdure.protocol.reports.rescue import RescueOffer
from perdure.protocol.reports.restore import RestoreReport, RestoreSource

from .....mentions import Mentions
from ...harness_with_saves import BOTH, DURABLE, LOCAL, SavingHarness
from ..slow_job import TERM, TIERS, WARNING, SlowJob, measured

SERVED = StagedShard("writer")


def staged(shard=SERVED, **settings):
    """Return a job that has committed step 100, and in which both ranks have staged step 150."""
    job = measured(100, **settings)
    job.sleep(500)
    job.shards(150, SaveEvent.PROGRESS, staged=shard)
    return job


def unreadable():
    """Like `staged`, but the ranks need each other's memory, and have failed to reach it before."""
    job = staged(StagedShard("writer", (0, 1)))
    job.state.saves.failed_remote_restores = MAX_FAILED_REMOTE_RESTORES
    return job


def kill(job):
    job.gone("n1/0")
    job.respawn("n1/0")
    job.settle()
    return job


def report(job, event, ranks=(0, 1), **fields):
    for rank in ranks:
        job.report_saves(
            f"n{rank}", job.save_report(SaveId(150, job.state.attempt_id, 0), event, DURABLE, rank, **fields)
        )
    for order in job.orders("n0").commit:
        job.report_saves("n0", job.save_report(order.save, SaveEvent.COMMITTED, DURABLE))


def source(job):
    return job.resume().step, "memory" if job.resume().writing else "files"


def test_the_write_outlasts_two_deaths_and_a_failover():
    job = kill(kill(staged(respawn=True)))
    assert (job.index, source(job), job.resume("n1").staged) == (2, (150, "memory"), ((1, "writer"),))
    job.do(Opened("job", 1, 2, 2, job.settings))
    job.attach()
    assert job.order("n1").carried == (job.resume().save,)
    report(job, SaveEvent.WRITTEN)
    assert (job.order("n1").carried, source(kill(job))) == ((), (150, "files"))


@pytest.mark.parametrize("reason", ["another world", "failed restore of remote tensors", "failed restore"])
def test_a_round_that_cannot_read_the_memory_waits_for_the_files(reason):
    job = staged(StagedShard("writer", (0, 1) if "tensors" in reason else ()), respawn=False)
    job.gone("n1/0") if reason == "another world" else job.fault("n1/0")
    job.settle()
    if "failed restore" in reason:
        job.again(error="RestoreError")
    assert (job.phase, job.state.budget.rank_faults) == (JobPhase.PLANNING, 1)
    report(job, SaveEvent.WRITTEN)
    job.settle()
    assert source(job) == (150, "files")


@pytest.mark.parametrize("reason", ["slow", "stalled", "failed", "lost"])
def test_the_wait_for_the_files_is_bounded(reason):
    job = unreadable()
    if reason == "slow":
        job.writes(150, 9000, 10)
    job.restart()
    if reason == "stalled":
        job.sleep(121)
    elif reason == "failed":
        report(job, SaveEvent.FAILED, [1], failure=ShardFailure.GIVEN_UP)
    elif reason == "lost":
        job.silent("n1")
    assert (source(job), job.pruned("n0", DURABLE), job.order("n0").carried) == ((100, "files"), [150], ())


@pytest.mark.parametrize("shard", [None, StagedShard("writer", (0, 1))], ids=["awaited", "carried"])
@pytest.mark.parametrize("is_measured", [True, False])
@pytest.mark.parametrize("recovers", [True, False])
def test_an_early_report_of_slow_progress_gives_up_no_write(shard, is_measured, recovers):
    job = staged(shard)
    job.state.saves.failed_remote_restores = MAX_FAILED_REMOTE_RESTORES
    if not is_measured:
        job.state.speeds.write_s[DURABLE] = []
    report(job, SaveEvent.PROGRESS, nbytes=1, total_bytes=100_000, write_s=0.5)
    job.restart()
    assert job.index == 0
    if recovers:
        report(job, SaveEvent.WRITTEN)
    else:
        while job.index == 0:
            job.sleep(10)
            report(job, SaveEvent.PROGRESS, nbytes=2, total_bytes=100_000, write_s=10.0)
    job.settle()
    assert job.resume().step == (150 if recovers else 100)


@pytest.mark.parametrize("restarts", [1, 2])
def test_a_write_beside_the_training_gets_all_of_its_save_timeout(restarts):
    job = staged(respawn=True)
    for _ in range(restarts):
        kill(job)
    job.sleep(job.settings.save_timeout - 30)
    assert (job.phase, len(job.order("n0").carried)) == (JobPhase.RUNNING, 1)
    job.sleep(31)
    assert job.order("n0").carried == ()
    assert job.logged("write_wait")[-1] == Mentions("no progress for 600 s")


def test_a_state_in_doubt_is_not_carried():
    job = staged()
    job.state.saves.doubted = True
    job.restart()
    assert source(job) == (100, "files")


@pytest.mark.parametrize("is_healthy", [True, False])
def test_a_staged_rescue_always_pays_unless_a_health_check_fails(is_healthy):
    job = measured(500)
    job.fault("n1/0")
    for slot in job.assigned:
        job.report(slot, rescue=RescueOffer(0, 101, staging_bytes=1))
    assert job.order("n0").rescue.stages
    job.shards(101, SaveEvent.PROGRESS, staged=SERVED)
    job.reach_barrier("n0/0")
    if not is_healthy:
        job.fault("n1/0", FaultKind.HEALTH_CHECK)
    kill(job) if not is_healthy else job.settle()
    assert source(job) == ((101, "memory") if is_healthy else (100, "files"))


@pytest.mark.parametrize("is_written", [True, False])
def test_the_agents_end_only_after_the_write_or_the_time_to_stop(is_written):
    job = unreadable()
    job.restart()
    job.stop()
    job.sleep(30)
    assert (job.order("n0").phase, job.orders("n0").sweep) == (Phase.ABORT, ())
    report(job, SaveEvent.WRITTEN) if is_written else job.sleep(30)
    assert (job.order("n0").phase, len(job.logged("checkpoint"))) == (Phase.END, 1 + is_written)


def test_a_job_whose_resumed_step_is_never_written_does_not_succeed():
    job = staged()
    job.restart()
    job.returns(*job.assigned)
    for slot in job.assigned:
        job.gone(slot, 0)
    assert job.phase is JobPhase.RELEASED
    report(job, SaveEvent.FAILED, [1], failure=ShardFailure.GIVEN_UP)
    assert job.ending[0] == ExitCode.NOT_STORED


@pytest.mark.parametrize(
    ("request_", "left_s", "fails_over", "lasts_s"),
    [(WARNING, 200.0, False, 194), (WARNING, None, False, 54), (TERM, None, False, 354), (TERM, None, True, 354)],
)
def test_a_stop_between_rounds_waits_for_progress_within_its_hard_limit(request_, left_s, fails_over, lasts_s):
    job = unreadable()
    job.restart()
    job.do(AllocationEnds(left_s))
    job.do(request_)
    if fails_over:
        job.do(Opened("job", 1, 2, 2, job.settings))
        job.attach()
    until = job.now + lasts_s
    for _ in range(min(lasts_s, 300) // 20):
        job.sleep(20)
        report(job, SaveEvent.PROGRESS)
    job.sleep(until - 1 - job.now)
    assert job.order("n0").carried
    job.sleep(2)
    assert job.order("n0").phase is Phase.END


def test_a_stop_whose_only_checkpoint_is_never_written_does_not_succeed():
    job = SlowJob()
    job.state.saves.failed_remote_restores = MAX_FAILED_REMOTE_RESTORES
    job.shards(150, SaveEvent.PROGRESS, staged=StagedShard("writer", (0, 1)))
    job.restart()
    job.stop(0, "perdure stop")
    job.sleep(200)
    assert job.finished.code == ExitCode.NOT_STORED


@pytest.mark.parametrize("is_written", [True, False])
def test_a_local_checkpoint_that_was_only_restored_from_memory_is_not_stored(is_written):
    job = SlowJob(save=None, **TIERS)
    job.shards(150, SaveEvent.PROGRESS, LOCAL, staged=SERVED)
    job.restart()
    assert source(job) == (150, "memory")
    job.enter(*job.assigned)
    job.fault("n1/0")
    event = SaveEvent.WRITTEN if is_written else SaveEvent.FAILED
    for rank in (0, 1):
        job.report_saves(
            f"n{rank}",
            job.save_report(job.save(150, 0), event, LOCAL, rank, f"host{rank}", failure=ShardFailure.GIVEN_UP),
        )
    job.stop(0, "perdure stop")
    job.sleep(200)
    assert job.finished.code == (0 if is_written else ExitCode.NOT_STORED)


def fail_alike(job):
    job.sleep(OUTAGE_S)
    report(job, SaveEvent.PROGRESS)
    job.again(error="NaN", step=152)


def test_a_quarantined_checkpoint_is_still_written_for_the_next_job():
    job = staged()
    job.restart()
    while source(job) == (150, "memory"):
        fail_alike(job)
    assert (source(job), job.pruned("n0", DURABLE)) == ((100, "files"), [])
    fail_alike(job)
    report(job, SaveEvent.WRITTEN)
    job.sleep(60)
    assert (job.ending[0], safe_step(job.state, Loss.JOB)) == (ExitCode.NO_PROGRESS, 150)


def quarantined_and_written():
    job = staged()
    job.restart()
    while source(job) == (150, "memory"):
        fail_alike(job)
    report(job, SaveEvent.WRITTEN)
    assert (safe_step(job.state, Loss.JOB), job.pruned("n0", DURABLE)) == (100, [])
    return job


def test_a_quarantined_checkpoint_is_committed_only_when_its_quarantine_is_lifted():
    job = quarantined_and_written()
    fail_alike(job)
    assert [order.save.step for order in job.orders("n0").commit] == [150]


def test_an_uncommitted_checkpoint_is_deleted_when_its_quarantine_is_confirmed():
    job = quarantined_and_written()
    job.report("n0/0", step=160)
    job.restart()
    assert (job.orders("n0").commit, job.pruned("n0", DURABLE)) == ((), [150])


def test_repeated_failures_do_not_start_over_without_the_only_checkpoint():
    job = SlowJob()
    job.shards(150, SaveEvent.PROGRESS, staged=SERVED)
    job.restart()
    while job.phase is JobPhase.RUNNING:
        assert job.resumed == (150, "durable")
        fail_alike(job)
    assert job.pruned("n0", DURABLE) == []


def test_a_quarantine_falls_back_to_another_carried_write():
    job = SlowJob()
    for step in (140, 150):
        job.shards(step, SaveEvent.PROGRESS, staged=SERVED)
    job.restart()
    while source(job) == (150, "memory"):
        fail_alike(job)
    assert source(job) == (140, "memory")


def test_a_rollback_continues_from_memory_instead_of_the_abandoned_branch():
    job = SavingHarness((1, 1), replace(BOTH, ckpt_step=100))
    job.inventory["n0"] = [job.found(100), job.found(200)]
    report(job.open(), SaveEvent.PROGRESS, staged=SERVED)
    job.restart()
    assert source(job) == (150, "memory")
    report(job, SaveEvent.FAILED, [1], why="EIO")
    job.restart()
    assert source(job) == (100, "files")


def test_a_spare_on_another_node_reads_the_memory_and_else_waits_for_the_files():
    job = SavingHarness((1, 1, 1), replace(BOTH, active_world_size=2)).open()
    report(job, SaveEvent.PROGRESS, staged=SERVED)
    job.gone("n1/0")
    job.settle()
    assert (job.assigned, source(job)) == (["n0/0", "n2/0"], (150, "memory"))
    assert [holder.address for holder in job.resume("n2").stagers] == ["tcp://n0", "tcp://n1"]
    assert job.orders("n1").table.staged == ((1, "writer"),)
    job.enter(*job.assigned)
    job.fault("n2/0", error="RestoreError")
    job.settle()
    assert (job.state.saves.failed_restores, job.state.saves.failed_remote_restores) == (0, 1)
    assert (job.phase, job.order("n1").carried) == (JobPhase.PLANNING, (job.save(150, 0),))
    report(job, SaveEvent.WRITTEN)
    assert (job.assigned, source(job)) == (["n0/0", "n2/0"], (150, "files"))


def test_a_write_is_carried_although_the_writer_of_a_dead_rank_has_yet_to_confirm_its_shard():
    job = measured(100, respawn=True)
    job.sleep(500)
    report(job, SaveEvent.PROGRESS, [0], staged=SERVED)
    report(job, SaveEvent.PROGRESS, [1], staged=replace(SERVED, writer=4711))
    assert source(kill(job)) == (150, "memory")


def test_a_durable_write_is_not_read_from_memory_after_a_local_shard_has_released_its_buffer():
    job = staged(**TIERS)
    save = SaveId(150, job.state.attempt_id, 0)
    job.report_saves("n0", job.save_report(save, SaveEvent.FAILED, LOCAL, 0, "host0", why="ENOSPC"))
    job.report_saves("n1", job.save_report(save, SaveEvent.WRITTEN, LOCAL, 1, "host1"))
    job.fault("n1/0")
    job.settle()
    assert job.phase is JobPhase.PLANNING
    report(job, SaveEvent.WRITTEN)
    job.settle()
    assert source(job) == (150, "files")


# ---- staging buffers that are written already -----------------------------------------------------------------


def restarted(is_written_first, **fault):
    """Return a job in its set-up after a fault. The write of step 150 has ended before or after the round's start."""
    job = staged()
    job.fault("n1/0", **fault)
    if is_written_first:
        report(job, SaveEvent.WRITTEN)
    job.settle()
    if not is_written_first:
        report(job, SaveEvent.WRITTEN)
    return job


@pytest.mark.parametrize("is_written_first", [False, True])
def test_written_buffers_stay_until_all_ranks_have_restored(is_written_first):
    job = restarted(is_written_first)
    save = job.save(150, 0)
    assert (job.resume("n1").staged, job.resume().carried, job.order("n1").carried) == (((1, "writer"),), (save,), ())
    assert "memory" not in job.logged("recovered")[0]
    job.do(RestoreReport(0, 0, {RestoreSource.LOCAL: 1}))
    for _ in range(2):
        job.do(RestoreReport(1, 1, {RestoreSource.MEMORY: 2000, RestoreSource.DURABLE: 10}))
    assert (job.order("n1").held, job.logged("restored")) == (save, [])
    job.do(RestoreReport(1, 0, {RestoreSource.MEMORY: 1000}))
    assert job.order("n1").held is None
    assert job.logged("restored") == [Mentions("step 150", "memory (3.0 kB)", "durable tier (10 bytes)")]
    (line,) = (command for command in job.commands if getattr(command, "event", None) == "restored")
    assert line.brief == Mentions("memory (3.0 kB)", "files (10 bytes)")  # this job has only one tier


def test_a_write_that_a_frameworks_directory_makes_the_job_wait_for_is_still_read_from_memory():
    job = staged(trainer_save_dir="/save")
    job.fault("n1/0")
    job.settle()
    assert job.phase is JobPhase.ABORTING
    report(job, SaveEvent.WRITTEN)
    job.settle()
    assert (source(job), job.resume().durable) == ((150, "memory"), True)


def test_no_source_is_logged_if_the_trainer_has_loaded_another_checkpoint():
    job = restarted(is_written_first=False)
    for rank in (0, 1):
        job.do(RestoreReport(1, rank, {}))
    assert (job.order("n1").held, job.logged("restored")) == (None, [])


@pytest.mark.parametrize("is_written_first", [False, True])
def test_a_second_fault_releases_written_buffers(is_written_first):
    job = restarted(is_written_first)
    job.fault("n0/0", error="Another")
    assert job.order("n1").held is None
    job.settle()
    assert (source(job), job.order("n1").held) == ((150, "files"), None)


@pytest.mark.parametrize("is_written_first", [False, True])
@pytest.mark.parametrize(
    ("fault", "is_held"),
    [
        ({"kind": FaultKind.OOM}, False),
        ({"error": "MemoryError"}, False),
        ({"error": "OutOfMemoryError", "message": "CUDA out of memory"}, True),
    ],
)
def test_no_written_buffer_stays_after_a_lack_of_host_memory(is_written_first, fault, is_held):
    job = restarted(is_written_first, **fault)
    order = job.order("n1")
    assert (job.resume().step, order.held is not None, order.has_lacked_memory) == (150, is_held, not is_held)


@pytest.mark.parametrize("is_node_lost", [False, True])
def test_a_spare_on_another_node_reads_written_buffers_unless_their_node_is_lost(is_node_lost):
    job = SavingHarness((1, 1, 1), replace(BOTH, active_world_size=2)).open()
    report(job, SaveEvent.PROGRESS, staged=SERVED)
    job.gone("n1/0")
    report(job, SaveEvent.WRITTEN)
    if is_node_lost:
        job.silent("n1")
    job.settle()
    assert (job.assigned, source(job)) == (["n0/0", "n2/0"], (150, "files" if is_node_lost else "memory"))
    if not is_node_lost:
        assert job.resume("n2").prefetch.ranks == (1,)
        assert (job.order("n1").held, job.orders("n1").table.staged) == (job.save(150, 0), ((1, "writer"),))
