"""`perdure rollback` and `perdure checkpoint --keep` in a job whose durable checkpoints Megatron writes itself."""

import pytest

from perdure.controller.core.policies.requests.script_requests import ScriptConfigured
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.control.operator_request import Action
from perdure.protocol.control.rank_orders import RollbackOrder
from perdure.protocol.control.script_requests import GROUP_SIZE, CommandLimits, FrameworkCheckpoint
from perdure.protocol.divergence import LossReport, LossState

from ....mentions import Mentions
from ..harness_with_operator import OperatedHarness
from .rollbacks import next_attempt, reenter, store_record

both_kinds = pytest.mark.parametrize("save", ["/old", None])


def trained(save="/old", refusals=None):
    core = OperatedHarness(save=save).open()
    core.do(ScriptConfigured({GROUP_SIZE: 1}))
    core.do(CommandLimits(0, refusals or {}, saves_itself=True))
    core.do(FrameworkCheckpoint(30, 0, seconds=1.0))
    core.report("n0/0", step=35)
    return core


def order(core):
    return core.order("n0").orders.rollback


def go_back(core, step=10):
    core.ask(Action.ROLLBACK, step=step)
    core.reply(35, 35)
    core.reply(35, 35)
    assert core.order("n0").orders.order.keeps
    if core.settings.save:
        core.published(37)  # a standby checkpoint
    core.do(FrameworkCheckpoint(36, core.index, seconds=1.0, is_kept=True))
    reenter(core)


def record(core, step=10):
    core.do(FrameworkCheckpoint(step, core.index))
    store_record(core)


@both_kinds
def test_the_command_returns_once_megatrons_directory_has_the_rollback(save):
    core = trained(save)
    go_back(core)
    assert (core.resumed, order(core).base, order(core).is_final) == (None, 10, False)
    core.reply(-1, -1)
    assert (order(core).is_final, core.outcome()) == (True, None)
    core.restart()
    assert (core.resumed, order(core).base, order(core).is_final) == (None, 10, True)
    record(core)
    assert core.outcome() == Mentions("after 10 are abandoned", "round 1 resumes from step 10", "step 36 is saved")
    assert not core.outcome().startswith("ERROR")
    assert order(core) == RollbackOrder()


@pytest.mark.parametrize("step", [10, 50])
def test_no_later_attempt_resumes_from_a_standby_checkpoint_of_the_abandoned_branch(step):
    core = trained()
    go_back(core, step)
    core.reply(-1, -1)
    record(core, step)
    assert [each.step for each in core.state.saves.records.values() if each.durable_is_good] == [37]
    later = next_attempt(core)
    assert (later.phase, later.resumed) == (JobPhase.RUNNING, None)


def test_the_base_is_spared_from_its_verification_until_a_refusal():
    core = trained()
    core.ask(Action.ROLLBACK, step=10)
    assert (order(core), core.order("n0").orders.question.is_frameworks) == (RollbackOrder(spared=(10,)), True)
    core.reply(35, 35, objection="torn")
    assert core.outcome() == Mentions("ERROR", "cannot read step 10: torn", "nothing has changed")
    assert (order(core), core.index) == (RollbackOrder(), 0)


@both_kinds
def test_a_base_that_does_not_load_is_given_up(save):
    core = trained(save)
    go_back(core)
    core.fault("n1/0")
    core.settle()
    assert core.outcome() == Mentions("ERROR", "the rollback is undone")
    assert (order(core), core.state.script.framework_step, core.state.training.rollbacks) == (RollbackOrder(), 36, ())


def test_a_late_commit_of_the_abandoned_branch_is_no_record_of_the_rollback():
    core = trained()
    go_back(core)
    core.do(FrameworkCheckpoint(37, 0, seconds=1.0))
    assert (order(core).base, order(core).is_final, core.state.script.framework_step) == (10, False, 10)


def test_a_commit_of_the_new_branch_makes_the_rollback_final():
    core = trained(None)
    go_back(core)
    core.do(FrameworkCheckpoint(11, 1, seconds=1.0))
    assert core.outcome().startswith("the steps after 10 are abandoned")


def test_the_advice_for_a_loss_that_is_not_finite_names_no_standby_checkpoint():
    core = trained()
    core.published(33)
    core.do(LossReport(round=0, rank=0, step=35, state=LossState.DIVERGED))
    assert core.logged("diverged") == [Mentions("lists an earlier step", "rollback STEP")]


@pytest.mark.parametrize(("is_kept", "text"), [(True, "exempt from most_recent_k"), (False, "not marked it as kept")])
def test_keep_succeeds_only_with_the_mark(is_kept, text):
    core = trained()
    core.ask(Action.CHECKPOINT, keeps=True)
    core.reply(35, 35)
    core.do(FrameworkCheckpoint(36, 0, seconds=1.0, is_kept=is_kept))
    assert core.outcome() == Mentions("step 36", text)
    assert core.outcome().startswith("ERROR") != is_kept


def test_keep_is_refused_where_the_adapter_cannot_mark():
    core = trained(refusals={"keep": "it is a URL"})
    core.ask(Action.CHECKPOINT, keeps=True)
    assert core.outcome() == "ERROR it is a URL"
