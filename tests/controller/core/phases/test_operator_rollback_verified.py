"""`perdure rollback` gives nothing up before its checkpoint is verified, and is undone if no step follows from it."""

import pytest

from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.checkpoints import Tier
from perdure.protocol.control.operator_request import Action

from .rollbacks import ask, next_attempt, reenter, roll_back, trained


def test_the_ranks_train_on_if_one_finds_the_checkpoint_damaged():
    core = trained()
    attempt_id = core.state.attempt_id
    core.ask(Action.ROLLBACK, step=10)
    checkpoint = core.order("n1").orders.question.verifies
    assert (checkpoint.save, checkpoint.directory, checkpoint.durable) == (core.save(10), "/old", True)
    core.reply(35, 35, objection="bytes 0 to 9 are corrupt")
    assert core.outcome().startswith("ERROR rank 0 on host0 cannot read step 10: bytes 0 to 9 are corrupt; nothing")
    assert (core.phase, core.index, core.state.attempt_id) == (JobPhase.RUNNING, 0, attempt_id)


def test_a_verification_without_an_answer_changes_nothing():
    core = trained()
    core.ask(Action.ROLLBACK, step=10)
    core.reply(35)
    core.wait()
    assert core.outcome().startswith("ERROR rank 1 did not answer about step 10")
    assert (core.phase, core.order("n0").orders.question) == (JobPhase.RUNNING, None)


def test_retention_spares_the_checkpoint_that_is_being_verified():
    core = trained(most_recent_k=3)
    core.ask(Action.ROLLBACK, step=10)
    core.published(40)
    assert core.pruned("n0", Tier.DURABLE) == []


@pytest.mark.parametrize("error", ["RestoreError", "StateMismatch", "FloatingPointError"])
def test_a_failure_before_the_first_step_undoes_the_rollback(error):
    core = trained(num_in_job_restarts=1)
    ask(core, 10)
    reenter(core)
    assert core.outcome() is None
    assert next_attempt(core).resumed == (36, "durable")
    core.again(error=error)
    assert core.outcome().startswith("ERROR the round that resumed from step 10 has failed")
    assert core.resumed == next_attempt(core).resumed == (36, "durable")
    core.published(40)
    assert core.orders("n0").training.rollbacks == ()


def test_an_undone_rollback_returns_to_the_branch_of_the_one_before():
    core = trained()
    roll_back(core, 10)
    core.published(15)
    ask(core, 30)
    present = max(core.state.saves.records, key=lambda save: (save.attempt_id, save.step))
    reenter(core)
    core.again(error="RestoreError")
    assert core.resume().save == next_attempt(core).resume().save == present


def test_a_rollback_whose_checkpoint_is_lost_is_undone():
    core = trained()
    base = core.save(20)
    ask(core, 20)
    core.bad(base, Tier.DURABLE)
    reenter(core)
    assert core.outcome().startswith("ERROR the checkpoint of step 20 is damaged or out of reach")
    assert core.resumed == (36, "durable")


def test_a_killed_rank_does_not_undo_the_rollback():
    core = trained(respawn=True)
    ask(core, 10)
    reenter(core)
    core.gone("n1/0")
    core.respawn("n1/0")
    core.settle()
    assert (core.resumed, core.outcome()) == ((10, "durable"), None)


def test_a_late_commit_deletes_nothing_while_the_rollback_can_be_undone():
    core = trained(most_recent_k=3)
    core.ask(Action.ROLLBACK, step=20)
    core.reply(35, 35)
    core.reply(35, 35)
    present = core.written(36, Tier.DURABLE)
    late = core.written(40, Tier.DURABLE)
    core.report_saves("n0", core.found(0, save=present))
    assert core.phase is JobPhase.PLANNING
    core.report_saves("n0", core.found(0, save=late))
    assert core.pruned("n0", Tier.DURABLE) == []


def test_a_large_checkpoint_may_take_longer_to_verify_than_save_timeout():
    core = trained()
    core.state.saves.records[core.save(10)].durable.nbytes = 2 * 60 * 10**9
    core.ask(Action.ROLLBACK, step=10)
    core.reply(35)
    core.wait()
    assert core.outcome().startswith("ERROR rank 1 did not answer about step 10 within 6600 s")
