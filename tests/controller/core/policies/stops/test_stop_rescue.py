"""When a stop interrupts the ranks to save their last finished step."""

from perdure.controller.core.state.phase import JobPhase

from ...harness_with_saves import BOTH, SavingHarness

SLOTS = ("n0/0", "n1/0", "n2/0")


def stopping():
    job = SavingHarness((1, 1, 1), BOTH).open()
    job.report("n0/0", can_rescue=True)
    job.stop()
    for slot in SLOTS:
        job.passed(slot, 6)
    return job


def asked(*answers):
    job = stopping()
    assert not job.order("n0").asks_rescuable
    job.wait()
    assert job.order("n0").asks_rescuable
    for slot, step in zip(SLOTS, answers, strict=False):
        job.report(slot, rescuable=step)
    return job


def test_ranks_in_an_evaluation_keep_the_whole_time():
    job = asked(-1, -1, -1)
    job.wait()
    assert job.phase is JobPhase.RUNNING
    assert "ranks 0-2 could not save a finished step" in job.logged("stop_waits")[0]
    job.wait()
    assert job.phase is JobPhase.STOPPING
    assert job.now >= job.state.stop.began + BOTH.lead_s


def test_the_interrupt_comes_when_the_last_rank_has_left_its_evaluation():
    job = asked(-1, 6, 6)
    job.wait()
    assert job.phase is JobPhase.RUNNING
    job.report("n0/0", rescuable=6)
    assert job.phase is JobPhase.ABORTING


def test_outdated_and_withdrawn_answers_do_not_count():
    job = asked(6, 7, 7)
    job.report("n1/0", rescuable=-1)
    job.report("n0/0", rescuable=7)
    assert job.phase is JobPhase.RUNNING
    job.report("n1/0", rescuable=7)
    assert job.phase is JobPhase.ABORTING


def test_a_silent_rank_delays_the_interrupt_only_briefly():
    job = asked(6, 6)
    assert job.phase is JobPhase.RUNNING
    job.wait()
    assert job.phase is JobPhase.ABORTING
    assert job.now < job.state.stop.began + 0.7 * BOTH.lead_s


def test_a_state_in_doubt_is_not_worth_an_interrupt():
    job = stopping()
    job.state.saves.doubted = True
    job.wait()
    assert not job.order("n0").asks_rescuable
