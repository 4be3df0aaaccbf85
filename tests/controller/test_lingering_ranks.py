"""When the controller samples the stacks of ranks that may linger after the training."""

import pytest

from perdure.controller.lingering_ranks import LingeringRanks
from perdure.protocol.control.script_requests import TrainingStage

from .core.harness import CoreHarness


@pytest.mark.parametrize(
    ("stage", "is_sampled"),
    [
        (TrainingStage(0, has_ended=False), False),
        (TrainingStage(0, has_ended=True), True),
        (TrainingStage(0, has_ended=True, may_be_training=True), False),
        (TrainingStage(0, has_ended=True, step=20, may_be_training=True), True),
    ],
)
def test_no_rank_is_sampled_while_it_may_train(stage, is_sampled):
    core = CoreHarness().form()
    core.do(stage)
    assert bool(LingeringRanks(0.0).requests(core.state, 1000.0)) == is_sampled
