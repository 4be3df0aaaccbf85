"""Whatever a trainer saves below the step that its round resumes from, that checkpoint stays and is chosen again."""

import msgspec
import pytest

from perdure.controller.core.saves.safety import Loss, safe_step
from perdure.controller.core.saves.tracking import outcomes
from perdure.protocol.checkpoints import SaveEvent, SaveReport

from ...harness_with_saves import BOTH, DURABLE, LOCAL, SavingHarness


def resuming_from_50(origin):
    core = SavingHarness((2, 2), msgspec.structs.replace(BOTH, most_recent_k=2))
    if origin == "an earlier job":
        core.inventory["n0"] = [core.found(10), core.found(50)]
        return core.open()
    core.open()
    for step in (10, 50):
        core.written(step, LOCAL)
        core.published(step)
    core.restart()
    return core


@pytest.mark.parametrize("origin", ["an earlier job", "this job"])
def test_lower_steps_are_deleted_and_displace_nothing(origin):
    core = resuming_from_50(origin)
    resumed = core.resumed
    for step in (5, 10, 15):
        core.written(step, LOCAL)
        core.written(step, DURABLE)
    for agent in ("n0", "n1"):
        assert not core.orders(agent).commit
        assert {order.save for order in core.orders(agent).prune} == {core.save(step) for step in (5, 10, 15)}
    assert [text.split()[1] for text in core.logged("save_failed")] == ["5", "10", "15"]
    assert safe_step(core.state, Loss.JOB) == 50
    assert not outcomes.unstored(core.state), "trial steps are not the job's work"
    core.restart()
    assert core.resumed == resumed


def test_the_round_may_still_continue_the_training():
    core = resuming_from_50("this job")
    core.written(5, DURABLE)
    core.published(55)
    core.restart()
    assert core.resumed == (55, "durable")


def test_a_job_that_ends_at_a_lower_step_has_not_stored_its_work():
    core = resuming_from_50("this job")
    core.report_saves("n0", core.save_report(core.save(20), SaveEvent.WRITTEN, DURABLE, 0, last=True))
    assert "below step 50" in outcomes.unstored(core.state)


@pytest.mark.parametrize("origin", ["an earlier job", "this job"])
def test_a_trainer_that_declares_a_lower_start_keeps_its_checkpoints_in_that_round(origin):
    core = resuming_from_50(origin)
    started = SaveReport(core.save(8), SaveEvent.STARTED, DURABLE)
    core.report_saves("n0", started)
    core.written(5, DURABLE)
    core.published(12)
    assert [text.split()[1] for text in core.logged("save_failed")] == ["5"]
    assert [text.split()[1] for text in core.logged("checkpoint")][-1] == "12"
    core.restart()
    assert core.resumed[0] == {"an earlier job": 12, "this job": 50}[origin]
    core.report_saves("n0", started)
    core.written(9, DURABLE)
    assert core.logged("save_failed")[-1].split()[1] == "9"
