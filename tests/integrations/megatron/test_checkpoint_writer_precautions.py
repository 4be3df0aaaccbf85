"""Megatron may end its training at a step that perdure's writer has just saved as a precaution."""

from unittest.mock import MagicMock

from perdure.integrations.megatron.checkpoints.perdure_writer import writer as checkpoint_writer


def test_megatrons_callbacks_follow_the_commit_of_that_precaution():
    round = MagicMock()
    round.must_save.return_value = False
    round.checkpointer.save.return_value = None  # the step is stored already
    framework = MagicMock(step=8)
    framework.config.checkpoint.save_interval = 100
    writer = checkpoint_writer.PerdureWriter(round, framework, MagicMock(), MagicMock(), MagicMock(), is_default=True)
    writer._source = MagicMock()
    writer._is_checked = True

    writer.end_update()
    writer.save(is_persistent=True)
    (commit,) = writer._awaited
    assert commit.saving is round.checkpointer.save_precaution.return_value
