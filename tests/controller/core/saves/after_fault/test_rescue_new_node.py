"""A node that returns under its old name has only the shards that it reports."""

import pytest

from perdure.protocol.checkpoints import SaveEvent

from ...harness_with_saves import DURABLE, LOCAL
from .rescues import BACKUP, SURVIVORS, offer, order_of, start


def replaced(**settings):
    """Return a job in which a new node has taken the name of host1 after step 7, and the shard that was there."""
    job = start(**settings)
    save = job.written(7, LOCAL)
    job.link_lost("n1")
    job.processes["n1"] = 99
    job.attach("n1")
    offer(job, *SURVIVORS, **BACKUP, saving=True)
    return job, job.save_report(save, SaveEvent.WRITTEN, LOCAL, 1, "host1")


def test_the_step_is_written_to_the_durable_tier():
    job, _ = replaced()
    assert (order_of(job).tiers, order_of(job).stand_ins, order_of(job).fills_gaps) == ((DURABLE,), ((1, 0),), False)


@pytest.mark.parametrize("finds_old_shard", ["never", "before", "after"])
def test_without_a_durable_tier_the_lost_shard_is_replaced(finds_old_shard):
    job, old = replaced(save=None)
    assert (order_of(job).tiers, order_of(job).stand_ins, order_of(job).fills_gaps) == ((LOCAL,), ((1, 0),), True)
    job.inventory["n1"] = [old] * (finds_old_shard != "never")
    if finds_old_shard != "after":
        job.report_inventory("n1")
    job.report_saves("n0", job.save_report(old.save, SaveEvent.WRITTEN, LOCAL, 1, "host0", digest=b"new"))
    if finds_old_shard == "after":
        job.report_inventory("n1")
    local = job.state.saves.records[old.save].local
    assert (local.holders[1], local.digests[1]) == (["host0"], b"new")
    assert job.pruned("n1", LOCAL) == [7] * (finds_old_shard != "never")


def test_a_shard_that_a_restore_has_fetched_is_no_other_version():
    job = start()
    save = job.written(7, LOCAL)
    job.report_saves("n0", job.save_report(save, SaveEvent.WRITTEN, LOCAL, 1, "host0", digest=b""))
    assert job.state.saves.records[save].local.holders[1] == ["host1", "host0"]
