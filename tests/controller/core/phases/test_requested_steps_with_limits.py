"""The commands that a trainer has limited with `perdure.limit_commands`."""

import pytest

from perdure.protocol.checkpoints import Tier
from perdure.protocol.control.operator_request import Action
from perdure.protocol.control.script_requests import CommandLimits, FrameworkCheckpoint

from ..harness_with_operator import OperatedHarness
from .rollbacks import roll_back, trained

OWN_DIRECTORY = {"save": None, "trainer_save_dir": "/own"}


@pytest.mark.parametrize(
    ("name", "action", "fields"),
    [
        ("checkpoint", Action.CHECKPOINT, {}),
        ("rollback", Action.ROLLBACK, {"step": 10}),
        ("most_recent_k", Action.SET, {"values": {"save_timeout": 900.0, "most_recent_k": 1}}),
    ],
)
def test_a_refusal_gives_the_trainers_reason_and_changes_nothing(name, action, fields):
    core = trained()
    before = core.state.settings, core.state.attempt_id
    core.do(CommandLimits(0, {name: "the reason: the fix"}))
    core.ask(action, **fields)
    assert core.outcome().startswith("ERROR")
    assert core.outcome().endswith("the reason: the fix")
    assert (core.state.settings, core.state.attempt_id) == before


@pytest.mark.parametrize("values", [{"save_interval": "auto"}, {"save_interval": None}, {"most_recent_k": None}])
def test_limits_outlast_a_restart_and_a_failover_but_not_the_function(values):
    core = OperatedHarness(save_interval=5, most_recent_k=2).open()
    core.do(CommandLimits(0, needs_numbers=True))
    core.restart()
    core.fail_over()
    core.set(**values)
    assert "needs a number" in core.outcome()
    core.next_function()
    core.set(**values)
    assert "ERROR" not in (core.outcome() or "")


def test_a_local_checkpoint_does_not_stand_in_for_the_frameworks():
    core = OperatedHarness(save=None, non_persistent_local_ckpt_dir="/local").open()
    core.do(CommandLimits(0, saves_itself=True))
    core.ask(Action.CHECKPOINT)
    core.reply(7, 7)
    core.written(9, Tier.LOCAL)
    assert core.outcome() is None
    core.do(FrameworkCheckpoint(8, 0, seconds=1.0))
    assert core.outcome() == "the framework has saved step 8"


@pytest.mark.parametrize("saves_itself", [False, True])
def test_the_interval_of_a_trainer_that_saves_by_itself_needs_no_save(saves_itself):
    core = OperatedHarness(**OWN_DIRECTORY).open()
    core.do(CommandLimits(0, saves_itself=saves_itself))
    core.set(most_recent_k=3)
    assert core.outcome().startswith("most_recent_k = 3" if saves_itself else "ERROR")


def test_only_checkpoints_of_earlier_rounds_can_be_unloadable():
    core = trained()
    core.restart()
    core.do(CommandLimits(1, unloadable=((0, 10), (21, 50))))
    core.published(40)
    for step in (10, 30):
        core.ask(Action.ROLLBACK, step=step)
        assert core.outcome().startswith(f"ERROR the trainer would not resume from step {step}")
    for step in (40, 20):
        roll_back(core, step)
        assert core.resumed == (step, "durable")
