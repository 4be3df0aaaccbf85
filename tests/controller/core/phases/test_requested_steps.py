"""`perdure checkpoint`, and the settings that change at one step."""

import pytest

from perdure.protocol.checkpoints import SaveEvent, Tier
from perdure.protocol.control.operator_request import Action
from perdure.protocol.control.script_requests import FrameworkCheckpoint, OwnCheckpointsDeclared

from ....mentions import Mentions
from ..harness_with_operator import OperatedHarness
from .failing import fail


def saving(step=8, *, keeps=False, **knobs):
    core = OperatedHarness(**knobs).open()
    core.ask(Action.CHECKPOINT, keeps=keeps)
    core.reply(step - 2, step - 1)
    return core


def test_the_step_follows_the_furthest_rank_and_the_command_waits_for_its_commit():
    core = OperatedHarness().open()
    core.ask(Action.CHECKPOINT)
    core.reply(6)
    assert core.order("n1").orders.order is None
    core.reply(6, 7)
    orders = core.order("n1").orders
    assert (orders.question, orders.order.step, orders.order.saves) == (None, 8, True)
    core.published(5)
    save = core.written(8, Tier.DURABLE)
    assert core.outcome() is None
    core.report_saves("n0", core.save_report(save, SaveEvent.COMMITTED, Tier.DURABLE))
    assert core.outcome() == "step 8 is committed in /old"
    assert core.logged("operator") == ["perdure checkpoint by ada: step 8 is committed in /old"]
    assert (core.index, core.order("n0").hold) == (0, False)


def test_a_rank_that_does_not_answer_is_named_and_the_others_are_released():
    core = OperatedHarness().open()
    core.set(save_interval=7)
    core.reply(6)
    core.wait()
    assert core.outcome().startswith("ERROR rank 1 did not answer within 30 s, so nothing has changed")
    assert (core.order("n0").orders.question, core.state.settings.save_interval, core.inherited) == (None, None, {})


def test_a_failed_write_is_the_outcome():
    core = saving()
    fail(core, 8)
    assert core.outcome() == Mentions("ERROR", "step 8", "rank 0", "ENOSPC")


def test_the_wait_has_a_deadline_unless_the_checkpoint_is_under_way():
    idle, slow = saving(), saving()
    idle.wait()
    assert "the ranks have not reached it" in idle.outcome()
    slow.written(8, Tier.DURABLE)
    slow.wait()
    assert slow.outcome() is None


@pytest.mark.parametrize("has_agreed", [False, True])
def test_the_next_round_saves_if_a_fault_comes_first(has_agreed):
    core = OperatedHarness().open()
    core.ask(Action.CHECKPOINT, keeps=True)
    core.reply(*(7, 7)[: 1 + has_agreed])
    core.restart()
    core.reply(-1, -1)
    core.published(1)
    assert core.outcome() == "step 1 is committed in /old, and is exempt from most_recent_k"


def test_a_failover_continues_the_request():
    core = OperatedHarness().open()
    core.ask(Action.CHECKPOINT)
    core.reply(7)
    core.fail_over()
    core.reply(7, 7)
    core.published(8)
    assert core.outcome() == "step 8 is committed in /old"


def test_requests_take_turns():
    core = OperatedHarness().open()
    core.set(save_interval=7)
    core.ask(Action.CHECKPOINT)
    core.reply(3, 3)
    assert core.outcome(0) == "save_interval = 7 (was off), from step 4 on"
    assert core.order("n0").orders.order.values == {"save_interval": 7}
    core.reply(4, 4)
    core.published(5)
    assert core.outcome(1) == "step 5 is committed in /old"


def test_a_kept_checkpoint_is_neither_deleted_nor_counted():
    core = saving(keeps=True, most_recent_k=1)
    core.written(8, Tier.DURABLE)
    assert core.orders("n0").commit[0].keeps
    core.report_saves("n0", core.save_report(core.save(8), SaveEvent.COMMITTED, Tier.DURABLE))
    core.published(9)
    core.published(10)
    assert core.pruned("n0", Tier.DURABLE) == [9]

    later = OperatedHarness(most_recent_k=1)
    later.inventory["n0"] = [later.found(8, is_kept=True), later.found(10)]
    later.open().published(11)
    assert later.pruned("n0", Tier.DURABLE) == [10]


def test_a_checkpoint_of_the_framework_counts_but_cannot_be_kept():
    for keeps, expected in ((False, "the framework has saved step 8"), (True, "ERROR the framework has saved step 8")):
        core = saving(keeps=keeps)
        core.do(FrameworkCheckpoint(8, 0, seconds=1.0))
        assert core.outcome().startswith(expected)
    core.do(OwnCheckpointsDeclared(0, new_processes=False))
    core.ask(Action.CHECKPOINT, keeps=True)
    assert core.outcome().startswith("ERROR --keep has no effect")


def test_a_trainer_that_never_asks_whether_to_save_is_refused():
    core = OperatedHarness().open()
    core.ask(Action.CHECKPOINT)
    core.reply(-1, -1, ignores_due=True)
    assert "has not asked whether a checkpoint is due" in core.outcome()


def test_a_job_that_ends_answers_the_waiting_command():
    core = saving()
    core.stop_at_once()
    core.wait()
    assert core.finished
    assert core.outcome() == "ERROR the job has ended before the checkpoint was stored"


def test_an_interval_that_the_trainer_would_ignore_is_refused():
    core = OperatedHarness().open()
    core.set(save_interval=7)
    core.reply(6, 6, ignores_due=True)
    assert core.outcome().startswith("ERROR the training has not asked")
    assert core.state.settings == core.settings


def test_the_failure_of_a_later_checkpoint_is_not_the_outcome():
    core = saving()
    save = core.written(8, Tier.DURABLE)
    fail(core, 9)
    core.report_saves("n0", core.save_report(save, SaveEvent.COMMITTED, Tier.DURABLE))
    assert core.outcome() == "step 8 is committed in /old"
