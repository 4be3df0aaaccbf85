"""`perdure rollback` gives nothing up before its checkpoint is verified."""

from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.checkpoints import Tier
from perdure.protocol.control.operator_request import Action

from .test_operator_rollback import trained


def test_the_ranks_train_on_if_one_finds_the_checkpoint_damaged():
    core = trained()
    epoch = core.state.epoch
    core.ask(Action.ROLLBACK, step=10)
    checkpoint = core.order("n1").orders.question.verifies
    assert (checkpoint.save, checkpoint.directory, checkpoint.durable) == (core.save(10), "/old", True)
    core.reply(35, 35, objection="bytes 0 to 9 are corrupt")
    assert core.outcome().startswith("ERROR rank 0 on host0 cannot read step 10: bytes 0 to 9 are corrupt; nothing")
    assert (core.phase, core.index, core.state.epoch) == (JobPhase.RUNNING, 0, epoch)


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
