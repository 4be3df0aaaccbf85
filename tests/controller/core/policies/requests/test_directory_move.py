"""`perdure set save=...` never leaves a job, or its next attempt, without the newest checkpoint."""

import pytest

from perdure.protocol.checkpoints import SaveEvent, Tier
from perdure.protocol.messages.controller_agent import SlotPhase

from ...harness_with_operator import OperatedHarness
from ...phases.failing import fail


def moving(**knobs):
    core = OperatedHarness(**knobs).open()
    core.published(4)
    core.move("/new", 8)
    return core


def test_the_directory_is_checked_before_any_rank_waits():
    core = OperatedHarness().open()
    core.published(4)
    core.set(save="/new", soft_timeout=5.0)
    question = core.order("n1").orders.question
    assert (question.directory, question.needed_bytes, question.is_own) == ("/new", 2000, False)
    core.reply(7, 7, objection="Permission denied")
    assert core.outcome() == "ERROR rank 0 on host0 cannot save to /new: Permission denied"
    assert core.state.settings == core.settings


def test_later_attempts_inherit_the_directory_only_with_its_first_checkpoint():
    core = moving()
    assert core.order("n0").from_script == {"save": "/new"}
    assert (core.outcome(), core.inherited, core.orders("n0").training.directory) == (None, {}, "/old")
    core.published(8)
    assert core.outcome().startswith("save = /new (was /old); step 8 is committed in /new")
    orders = core.orders("n0")
    assert (core.inherited, orders.training.directory, orders.moved_from) == ({"save": "/new"}, "/real/new", ("/old",))


def test_earlier_checkpoints_are_committed_and_resumed_in_the_former_directory():
    core = moving()
    save = core.written(7, Tier.DURABLE)
    assert core.orders("n0").commit[0].directory == "/old"
    core.report_saves("n0", core.save_report(save, SaveEvent.COMMITTED, Tier.DURABLE))
    assert core.inherited == {}
    core.restart()
    assert (core.resume().step, core.resume().directory) == (7, "/old")
    core.reply(-1, -1)
    assert core.order("n0").orders.order.values == {}
    core.published(8)
    assert "step 8 is committed in /new" in core.outcome()
    core.restart()
    assert (core.resume().step, core.resume().directory) == (8, "")


def test_only_unfinished_checkpoints_are_deleted_in_the_former_directory():
    core = moving(most_recent_k=1)
    core.written(6, Tier.DURABLE, [1])
    fail(core, 6)
    core.published(8)
    core.published(9)
    assert [(each.save.step, each.directory) for each in core.orders("n0").prune] == [(6, "/old"), (8, "")]


def test_a_move_whose_checkpoint_fails_can_be_undone():
    core = moving()
    fail(core, 8)
    assert core.outcome().endswith("Until a checkpoint is committed there, a requeue would resume from /old")
    core.set(save="/old")
    assert core.order("n0").orders.question.is_own
    core.reply(8, 8, real_path="/old")
    core.reply(8, 8)
    assert core.inherited == {}
    core.published(9)
    assert (core.inherited, core.orders("n0").moved_from) == ({"save": "/old"}, ())


def test_a_failover_controller_with_the_launchers_directory_keeps_the_new_one():
    core = moving()
    core.fail_over(save="/old")
    assert (core.state.settings.save, core.logged("settings")) == ("/new", [])


def test_a_trainer_whose_framework_writes_there_is_refused():
    core = OperatedHarness(trainer_save_dir="/old").open()
    core.set(save="/new")
    assert core.outcome().startswith("ERROR save cannot be moved")
    assert "leave the job running" in core.outcome()


def test_a_later_function_cannot_leave_the_checkpoints_of_the_first_behind():
    core = OperatedHarness().open()
    core.published(4)
    core.next_function()
    core.set(save="/new")
    assert core.outcome().startswith("ERROR save cannot be moved, because later attempts need")
    assert "leave the job running" in core.outcome()


def test_a_move_is_undone_if_the_first_function_has_no_checkpoint_there():
    core = moving()
    core.next_function()
    assert "the training has completed before step 8" in core.outcome()
    core.published(9)
    assert (core.state.settings.save, core.inherited, core.orders("n0").moved_from) == ("/old", {}, ())
    assert not core.state.former_directory(core.save(9))


def test_the_next_function_waits_for_the_first_checkpoint_in_the_new_directory():
    core = moving()
    save = core.written(8, Tier.DURABLE)
    core.report("n0/0", step=8)
    core.returns(*core.assigned)
    for slot in core.assigned:
        core.report(slot, phase=SlotPhase.AT_BARRIER, functions=1)
    assert core.index == 0
    core.report_saves("n0", core.save_report(save, SaveEvent.COMMITTED, Tier.DURABLE))
    assert (core.index, core.inherited) == (1, {"save": "/new"})


@pytest.mark.parametrize("written", [[0], [0, 1]])
def test_the_next_function_also_waits_for_a_checkpoint_that_the_trainer_has_chosen(written):
    core = OperatedHarness().open()
    core.set(save="/new")
    core.reply(7, 7, real_path="/new")
    core.reply(7, 7, ignores_due=True)
    core.written(9, Tier.DURABLE, written)
    core.returns(*core.assigned)
    for slot in core.assigned:
        core.report(slot, phase=SlotPhase.AT_BARRIER, functions=1)
    assert core.index == 0
    core.published(9)
    assert (core.index, core.inherited) == (1, {"save": "/new"})


@pytest.mark.parametrize("name", ["/old", "/link"])
def test_a_directory_that_the_training_has_left_is_refused(name):
    core = moving()
    core.published(8)
    core.set(save=name)
    core.reply(9, 9, real_path="/old")
    assert core.outcome().startswith(f"ERROR the training has left {name}")
    core.set(save=f"{name}/inside")
    core.reply(9, 9, real_path="/old/inside")
    assert core.outcome().startswith(f"ERROR the training has left {name}/inside, or one of its parents")
