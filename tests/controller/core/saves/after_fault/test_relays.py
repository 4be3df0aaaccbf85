"""A checkpoint daemon finishes the durable write of a dead writer process, while another node's local tier fails."""

import pytest

from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.checkpoints import CopyShard, SaveEvent, ShardFailure, StagedShard, Tier
from perdure.protocol.exit_codes import ExitCode

from ...harness_with_saves import DURABLE, LOCAL, SavingHarness

STEP = 7


def start():
    """Return a job whose rank 1 has died, and whose two writer processes have a standby checkpoint."""
    job = SavingHarness((1, 1)).open()
    job.gone("n1/0")
    for rank in (0, 1):
        for tier in Tier:
            report(job, rank, SaveEvent.PROGRESS, tier, staged=StagedShard("writer"), nbytes=0, seconds=0.0)
    return job


def report(job, rank, event, tier, **fields):
    node = f"host{rank}" if tier is LOCAL else ""
    job.report_saves(f"n{rank}", job.save_report(job.save(STEP, 0), event, tier, rank, node, is_standby=True, **fields))


def write_locally(job):
    report(job, 1, SaveEvent.WRITTEN, LOCAL)


def fail_other_local_tier(job):
    report(job, 0, SaveEvent.FAILED, LOCAL, failure=ShardFailure.NO_SPACE, why="ENOSPC")


def lose_writer(job):
    report(job, 1, SaveEvent.FAILED, DURABLE, failure=ShardFailure.GIVEN_UP)


def close_round(job):
    job.reach_barrier("n0/0")
    job.respawn("n1/0")


def finish_relay(job):
    [order] = job.orders("n1").copy
    assert order == CopyShard(job.save(STEP, 0), 1, 2)
    report(job, 0, SaveEvent.WRITTEN, DURABLE)
    job.report_saves("n1", order.report(SaveEvent.WRITTEN))
    assert job.orders("n1").copy == ()
    [commit] = job.orders("n0").commit
    job.report_saves("n0", job.save_report(commit.save, SaveEvent.COMMITTED, DURABLE))


@pytest.mark.parametrize(
    "events",
    [
        (write_locally, lose_writer, fail_other_local_tier, close_round),
        (write_locally, fail_other_local_tier, lose_writer, lose_writer, close_round),
    ],
)
def test_a_standby_that_each_tier_lacks_a_shard_of_reaches_save(events):
    job = start()
    for event in events:
        event(job)
        assert job.pruned("n1", LOCAL) == []
    finish_relay(job)
    assert job.resumed == (STEP, "durable")
    assert job.pruned("n1", LOCAL) == [STEP]


def test_a_carried_write_is_relayed_from_a_shard_that_was_written_after_the_local_failure():
    job = start()
    job.reach_barrier("n0/0")
    assert job.phase is JobPhase.PLANNING
    for event in (fail_other_local_tier, write_locally, lose_writer):
        event(job)
        assert job.pruned("n1", LOCAL) == []
    job.respawn("n1/0")
    finish_relay(job)
    assert job.resumed == (STEP, "durable")


def test_a_stop_waits_for_the_relay_while_it_advances():
    job = start()
    job.stop(ExitCode.TERMINATED, "perdure stop")
    for event in (write_locally, fail_other_local_tier, lose_writer, close_round):
        event(job)
    [order] = job.orders("n1").copy
    while job.now < 2 * max(job.settings.barrier_timeout, job.settings.preempt_time):
        job.wait()
        job.report_saves("n1", order.report(SaveEvent.PROGRESS))
    assert job.phase is JobPhase.ABORTING
    finish_relay(job)
    assert job.ending[0] == ExitCode.TERMINATED


def test_a_failed_relay_ends_the_write():
    job = start()
    for event in (write_locally, fail_other_local_tier, lose_writer, close_round):
        event(job)
    [order] = job.orders("n1").copy
    job.report_saves("n1", order.report(SaveEvent.FAILED, "EACCES"))
    assert (job.resumed, job.orders("n1").copy, job.pruned("n1", LOCAL)) == (None, (), [STEP])


def test_there_is_no_relay_without_a_local_shard():
    job = start()
    lose_writer(job)
    assert job.orders("n1").copy == ()


def test_there_is_no_relay_for_a_rank_that_may_write_a_rescue():
    job = start()
    report(job, 0, SaveEvent.WRITTEN, LOCAL)
    report(job, 0, SaveEvent.FAILED, DURABLE, failure=ShardFailure.WRITER_GONE)
    assert job.orders("n0").copy == ()
