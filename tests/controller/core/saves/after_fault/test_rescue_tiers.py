"""A rescue goes wherever it can be written."""

import pytest

from perdure.protocol.checkpoints import SaveEvent, ShardFailure, StagedShard

from .....mentions import Mentions
from ...harness_with_saves import DURABLE, LOCAL
from .rescues import fail, leave, offer, order_of, start


@pytest.mark.parametrize(
    ("failure", "tier"),
    [
        (ShardFailure.REFUSED, DURABLE),
        (ShardFailure.ERROR, DURABLE),
        (ShardFailure.NOT_STAGED, LOCAL),
        (ShardFailure.GIVEN_UP, LOCAL),
        (ShardFailure.WRITER_GONE, LOCAL),
    ],
)
def test_a_rescue_avoids_a_tier_after_any_error_of_its_storage(failure, tier):
    job = start()
    fail(job, 4, failure)
    job.fault("n1/0")
    offer(job, step=7)
    assert order_of(job).tiers == (tier,)


def test_a_rescue_that_fails_goes_to_the_other_tier():
    job = start()
    job.fault("n1/0")
    offer(job, step=7)
    job.written(7, LOCAL, [0, 2])
    offer(job, step=7, attempt=1)
    assert (order_of(job).tiers, order_of(job).fills_gaps) == ((DURABLE,), False)
    job.published(7)
    offer(job, step=7, attempt=2)
    leave(job)
    assert (job.resumed, job.logged("no_rescue")) == ((7, "durable"), [])


def test_each_tier_is_tried_once():
    job = start()
    job.fault("n1/0")
    for attempt in range(3):
        offer(job, step=7, attempt=attempt)
    assert (len(job.logged("rescue")), order_of(job).tiers) == (2, ())
    leave(job)
    assert job.logged("no_rescue") == [Mentions("step 7", "ranks 0-2", "not written")]


def test_a_rescue_does_not_queue_behind_an_unfinished_write_to_save():
    job = start(save_interval=10)
    unfinished = job.written(10, LOCAL)
    for rank in range(3):
        staged = job.save_report(unfinished, SaveEvent.PROGRESS, DURABLE, rank, staged=StagedShard("writer"), nbytes=0)
        job.report_saves(f"n{rank}", staged)
    job.fault("n1/0")
    offer(job, step=11)
    assert order_of(job).tiers == (LOCAL,)
    job.written(11, LOCAL)
    offer(job, step=11, attempt=1)
    assert order_of(job).tiers == ()
    leave(job)
    assert job.resumed == (11, "local")
