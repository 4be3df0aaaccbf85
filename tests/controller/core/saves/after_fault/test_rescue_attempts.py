"""The survivors of a fault write what a tier lacks, and keep their state until some tier has the step."""

from functools import partial

import pytest

from perdure.controller.core.state.events import Opened
from perdure.protocol.checkpoints import SaveEvent, ShardFailure, StagedShard

from ...harness_with_saves import DURABLE, LOCAL, SavingHarness
from .rescues import BACKUP, SURVIVORS, fail, leave, offer, order_of, start


def test_the_survivors_leave_once_the_step_is_written():
    job = start()
    job.fault("n1/0")
    offer(job, step=7)
    job.written(7, LOCAL)
    offer(job, step=7, attempt=1)
    assert (order_of(job).attempt, order_of(job).tiers) == (1, ())


def test_a_second_death_is_made_up_for_by_a_replica():
    job = start()
    job.fault("n0/0")
    offer(job, **BACKUP)
    job.written(7, LOCAL, [0, 2])
    job.gone("n1/0")
    offer(job, *SURVIVORS, **BACKUP, attempt=1)
    assert (order_of(job).tiers, order_of(job).stand_ins, order_of(job).fills_gaps) == ((LOCAL,), ((1, 0),), True)


def test_a_survivor_that_waits_for_the_next_order_is_not_killed():
    job = start()
    job.fault("n0/0")
    offer(job, **BACKUP)
    offer(job, *SURVIVORS, **BACKUP, attempt=1)
    job.wait()
    assert [kill.slot for agent in job.nodes for kill in job.order(agent).kill] == ["n1/0"]
    assert (order_of(job).attempt, order_of(job).stand_ins) == (1, ((1, 0),))


def test_a_skipped_shard_is_written_by_the_rescue():
    job = start()
    fail(job, 7, ShardFailure.NOT_STAGED)
    job.fault("n1/0")
    offer(job, step=7, saving=True, writing=(LOCAL,))
    assert (order_of(job).tiers, order_of(job).fills_gaps) == ((LOCAL,), True)
    fail(job, 7, ShardFailure.GIVEN_UP, rank=0)
    job.written(7, LOCAL, [2, 1, 0])
    leave(job)
    assert job.resumed == (7, "local")


def test_a_checkpoint_that_fails_while_the_survivors_offer_its_step_is_completed_instead_of_deleted():
    job = start()
    job.written(7, LOCAL, [0, 2])
    job.fault("n1/0")
    offer(job, *SURVIVORS, **BACKUP, saving=True)
    fail(job, 7, ShardFailure.GIVEN_UP)
    job.gone("n1/0")
    assert job.pruned("n0", LOCAL) == []
    assert (order_of(job).tiers, order_of(job).stand_ins, order_of(job).fills_gaps) == ((LOCAL,), ((1, 0),), True)


@pytest.mark.parametrize("is_deleted", [True, False])
def test_a_checkpoint_that_is_being_deleted_is_written_again_afterwards_or_elsewhere(is_deleted):
    job = start()
    save = job.written(7, LOCAL, [0, 2])
    fail(job, 7, ShardFailure.NOT_STAGED)
    job.fault("n1/0")
    offer(job, step=7, saving=True, writing=(LOCAL,))
    assert order_of(job) is None
    if is_deleted:
        for number in (0, 2):
            job.report_saves(f"n{number}", job.save_report(save, SaveEvent.PRUNED, LOCAL, node=f"host{number}"))
        assert (order_of(job).tiers, order_of(job).starts_over) == ((LOCAL,), True)
        job.written(7, LOCAL)
        leave(job)
        assert job.resumed == (7, "local")
    else:
        job.wait()
        assert (order_of(job).tiers, order_of(job).starts_over) == ((DURABLE,), True)


def test_the_wait_for_a_deletion_outlasts_a_failover():
    job = start()
    save = job.written(7, LOCAL, [0, 2])
    fail(job, 7, ShardFailure.NOT_STAGED)
    job.fault("n1/0")
    offer(job, step=7, saving=True, writing=(LOCAL,))
    job.do(Opened("job", 1, 2, 3, job.settings))
    job.attach()
    assert order_of(job) is None
    for number in (0, 2):
        job.report_saves(f"n{number}", job.save_report(save, SaveEvent.PRUNED, LOCAL, node=f"host{number}"))
    assert order_of(job).tiers == (LOCAL,)


@pytest.mark.parametrize("news", [SaveEvent.PROGRESS, SaveEvent.FAILED, None])
def test_an_announced_shard_counts_only_if_its_writer_confirms_it(news):
    job = start()
    save = job.save(7)
    job.report_saves(
        "n1", job.save_report(save, SaveEvent.PROGRESS, LOCAL, 1, "host1", nbytes=0, staged=StagedShard(writer=9))
    )
    job.gone("n1/0")
    offer(job, *SURVIVORS, **BACKUP, saving=True, writing=(LOCAL,))
    assert order_of(job) is None
    if news is None:
        job.wait()
    else:
        job.report_saves("n1", job.save_report(save, news, LOCAL, 1, "host1", nbytes=0, failure=ShardFailure.GIVEN_UP))
    if news is SaveEvent.PROGRESS:
        assert order_of(job) is None, "its disk may still refuse the first byte"
        job.report_saves("n1", job.save_report(save, news, LOCAL, 1, "host1", nbytes=1, seconds=0.5))
    assert order_of(job).stand_ins == (() if news is SaveEvent.PROGRESS else ((1, 0),))


def test_a_fetched_shard_without_a_digest_is_no_other_version():
    job = start(active_world_size=2)
    save = job.written(7, LOCAL)
    job.report_saves("n2", job.save_report(save, SaveEvent.WRITTEN, LOCAL, 1, "host2", digest=b""))
    assert (job.state.saves.records[save].local.holders[1], job.pruned("n2", LOCAL)) == (["host1", "host2"], [])


def test_a_later_job_accepts_both_versions_of_a_shard_that_was_written_again():
    job = SavingHarness((1, 1))
    shard = partial(job.found, 7, event=SaveEvent.WRITTEN, tier=LOCAL)
    job.inventory["n0"] = [shard(rank=0, node="host0", digest=b"old")]
    job.inventory["n1"] = [shard(rank=rank, node="host1", digest=b"new") for rank in (0, 1)]
    job.open()
    assert (job.resumed, job.pruned("n1", LOCAL)) == ((7, "local"), [])


def test_a_rescue_that_cannot_replace_a_lost_local_shard_is_logged_as_failed():
    job = start()
    job.only_local(7)
    job.link_lost("n1")
    job.wait()
    for attempt in range(3):
        offer(job, *SURVIVORS, **BACKUP, saving=True, attempt=attempt)
    assert (len(job.logged("rescue")), order_of(job).tiers) == (2, ())
    leave(job)
    assert job.logged("no_rescue")[0].startswith("step 7 is not saved at the fault: the shards of")


@pytest.mark.parametrize("reconnects", [True, False])
def test_a_rescue_relies_on_the_staged_shard_of_a_disconnected_node_only_once_that_is_back(reconnects):
    job = start(non_persistent_local_ckpt_dir=None)
    job.report_saves("n1", job.save_report(job.save(7), SaveEvent.PROGRESS, DURABLE, 1, staged=StagedShard("writer")))
    job.gone("n1/0")
    job.link_lost("n1")
    offer(job, *SURVIVORS, **BACKUP, saving=True)
    assert not job.logged("rescue")
    if reconnects:
        job.attach("n1")
    else:
        job.wait()
    assert order_of(job).stand_ins == (() if reconnects else ((1, 0),))
