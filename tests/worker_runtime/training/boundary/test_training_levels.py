"""Who saves a step at each level."""

from unittest.mock import MagicMock

import pytest

from perdure.protocol.settings import Settings
from perdure.worker_runtime.training.boundary.training import FrameworkRound

from ...mock_rounds import mock_round


@pytest.mark.parametrize("reason", ["is_needed", "framework_saved", "is_due", None])
def test_perdure_saves_for_any_reason_and_the_framework_unless_it_has(reason):
    round = mock_round(settings=Settings(save="/checkpoints", save_interval=4), rank=1)
    round.must_save.return_value = reason == "is_needed"
    round.should_stop.return_value = False
    native = MagicMock()
    source = MagicMock()
    round.checkpointer.is_scheduled.return_value = reason == "is_due"
    native.is_due.return_value = reason == "is_due"

    training = FrameworkRound(round, "a framework", 0, MagicMock(), rescue=False)
    training.native = native
    training.framework_saved = reason == "framework_saved"
    training.end_step(3, source)
    assert round.checkpointer.save.called == (reason is not None)
    assert not source.save_natively.called

    training.use_native_checkpoints("the setup is unknown", can_restore=True)
    training.framework_saved = reason == "framework_saved"
    training.end_step(4, source)
    assert source.save_natively.called == (reason in ("is_needed", "is_due"))
    assert native.note_saved.called == (reason is not None)
