"""The controller's decisions when a checkpoint takes minutes, with the default timeouts."""

import pytest

from perdure.controller.core.saves.tracking import lead_time
from perdure.controller.core.state.events import AllocationEnds, Opened
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.checkpoints import SaveEvent, ShardFailure

from ...harness import CoreHarness
from ...harness_with_saves import DURABLE, LOCAL
from ..slow_job import TERM, TIERS, WARNING, SlowJob, measured


def test_a_slow_rank_is_logged_and_given_up_only_without_progress() -> None:
    job = SlowJob()
    job.written(10, DURABLE, [0])
    job.writes(10, 2000, 1000, ranks=[1])
    lines = job.logged("save_progress")
    assert lines[0].endswith("written after 10 s; 1 rank still writing, for about 1990 s")
    assert (len(lines), job.pruned("n0", DURABLE)) == (19, [])
    job.sleep(601)
    assert job.pruned("n0", DURABLE) == [10]


def test_a_replaced_checkpoint_is_cancelled_everywhere_after_its_local_part() -> None:
    job = SlowJob(**TIERS)
    job.written(10, LOCAL, [0])
    job.shards(10, SaveEvent.FAILED, ranks=[0], failure=ShardFailure.REPLACED)
    assert job.order("n1").cancelled == ()
    job.written(10, LOCAL, [1])
    assert job.order("n1").cancelled == (job.save(10),)
    assert not job.logged("save_failed")
    assert not job.state.outcomes[0].failure


@pytest.mark.parametrize(
    ("request_", "left_s", "settings", "lasts_s"),
    [
        (WARNING, 200.0, {}, 194),
        (WARNING, 200.0, {"preempt_time": 100.0}, 190),
        (WARNING, None, {}, 54),
        (TERM, None, {}, 300 + 54),
        (TERM, 200.0, {}, 194),
        (TERM, 200.0, {"preempt_time": 50.0}, 45),
    ],
)
def test_a_stop_waits_for_progress_within_its_hard_limit(request_, left_s, settings, lasts_s: int) -> None:
    job = SlowJob(**settings)
    job.do(AllocationEnds(left_s))
    job.stops_after(10, request_)
    job.writes(10, 1000, min(lasts_s - 1, 300))
    job.sleep(lasts_s - 1 - job.now)
    assert job.phase is JobPhase.RUNNING
    job.sleep(2)
    assert job.phase is JobPhase.STOPPING


def test_a_trainer_that_keeps_saving_does_not_delay_a_stop_forever() -> None:
    job = SlowJob()
    job.stops_after(10, TERM)
    for step in range(10, 20):
        job.writes(step, 20)
    assert job.ending[0] == 143


@pytest.mark.parametrize(("left_s", "cancelled"), [(90.0, []), (150.0, [10]), (400.0, [])])
def test_an_older_write_is_cancelled_only_if_that_saves_the_last_one(left_s: float, cancelled: list[int]) -> None:
    job = SlowJob()
    job.writes(10, 100, 10, periodic=True)
    job.do(AllocationEnds(left_s))
    job.stops_after(12, WARNING)
    job.shards(12, SaveEvent.PROGRESS, nbytes=0)
    assert [save.step for save in job.order("n1").cancelled] == cancelled


def test_the_time_for_a_stop_is_measured_and_passed_to_the_next_attempt() -> None:
    job = SlowJob()
    job.sleep(1000)
    job.writes(100, 230, 50)
    following = CoreHarness(past=job.state.past)
    assert lead_time.needed_s(job.state) == lead_time.needed_s(following.state) == pytest.approx(360, abs=1)


def test_a_rescue_that_pays_continues_while_it_advances() -> None:
    job = measured(400)
    job.sleep(100)
    assert job.offers(150).step == 150
    job.writes(150, 400)
    job.settle()
    assert job.resumed == (150, "durable")


def test_a_rescue_that_does_not_pay_is_left_out_once() -> None:
    job = measured(100)
    job.sleep(900)
    job.writes(200, 100)
    job.again()
    assert job.offers(202).step == -1
    assert job.logged("no_rescue")[-1].endswith("writing it takes 100 s, and reaching it again only 20 s")
    job.settle()
    assert job.offers(202).step == 202


def test_a_nearly_finished_checkpoint_is_preferred_to_a_rescue() -> None:
    job = measured(100)
    job.sleep(900)
    job.writes(200, 50, 30)
    assert job.offers(203).step == -1
    job.settle()
    job.writes(200, 50, since_s=30)
    assert job.resumed == (200, "durable")


def test_a_rescue_stays_local_if_the_durable_tier_is_too_slow() -> None:
    job = measured(400, save_interval=20, **TIERS)
    assert job.offers(141).tiers == (LOCAL,)


@pytest.mark.parametrize("then", ["finishes", "stalls", "dies", "failover", "stop"])
def test_the_wait_for_a_checkpoint_under_way(then: str) -> None:
    job = SlowJob()
    job.sleep(1000)
    job.writes(100, 300, 20)
    job.again()
    assert job.phase is JobPhase.ABORTING
    if then == "dies":
        job.gone("n1/0")
    elif then == "failover":
        job.do(Opened("job", 1, 2, 2, job.settings))
        job.attach()
    elif then == "stop":
        job.do(TERM)
    if then in ("stalls", "dies"):
        job.sleep(121 if then == "stalls" else 2)
        assert (job.index, job.resumed) == (1, None)
    else:
        job.writes(100, 300, since_s=20)
        assert len(job.logged("checkpoint")) == 1
        assert job.ending[0] == 143 if then == "stop" else job.resumed == (100, "durable")


def test_a_full_local_tier_is_avoided_and_a_missed_spill_is_no_failure() -> None:
    job = measured(100, **TIERS)
    full = {"why": "ENOSPC, No space left on device", "seconds": 0.0}
    job.shards(110, SaveEvent.FAILED, LOCAL, alone=True, **full)
    assert job.order("n1").spills == (130,)
    job.sleep(200)
    job.shards(130, SaveEvent.FAILED, LOCAL, [1], alone=True, **full)
    job.written(130, DURABLE, [0])
    assert job.pruned("n0", DURABLE) == [130]
    assert not job.state.outcomes[0].failure
    assert job.offers(135).tiers == (DURABLE,)


def test_a_restart_does_not_wait_for_a_write_that_stalled_long_ago() -> None:
    job = SlowJob()
    job.sleep(1000)
    job.writes(100, 300, 20)
    job.sleep(200)
    job.shards(100, SaveEvent.PROGRESS, nbytes=0, seconds=0.0)
    job.again()
    assert job.index == 1
