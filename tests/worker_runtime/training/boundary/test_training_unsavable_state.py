"""A framework whose state perdure cannot save continues with its own checkpoints."""

from unittest.mock import MagicMock

import pytest

from perdure import UnsavableState
from perdure.protocol.settings import Settings
from perdure.worker_runtime.training.boundary.training import FrameworkRound

from ...mock_rounds import mock_round


def training_with(**options):
    round = mock_round(resume=None, rank=0, **{"should_stop.return_value": False, "must_save.return_value": True})
    round.checkpointer.check.side_effect = UnsavableState("'odd' is sparse")
    round.settings = Settings(save="/checkpoints")
    training = FrameworkRound(round, "Trainer", 0, MagicMock(), rescue=False, **options)
    training.phases = MagicMock()
    return training


def test_the_framework_saves_instead():
    training, source = training_with(can_fall_back=True), MagicMock()
    training.end_step(1, source)
    source.save_natively.assert_called_once()
    training.round.checkpointer.save.assert_not_called()
    assert "'odd' is sparse" in training.risk.note_own_checkpoints.call_args.args[0]


def test_a_loop_without_own_checkpoints_is_refused():
    with pytest.raises(UnsavableState):
        training_with().end_step(1, MagicMock())
