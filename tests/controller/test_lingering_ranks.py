"""When the controller samples the stacks of ranks that may linger after the training."""

import pytest

from perdure.controller.lingering_ranks import LingeringRanks
from perdure.protocol.control.script_requests import TrainingPhase

from .core.harness import CoreHarness


@pytest.mark.parametrize(
    ("phase", "is_sampled"),
    [
        (TrainingPhase(0, has_ended=False), False),
        (TrainingPhase(0, has_ended=True), True),
        (TrainingPhase(0, has_ended=True, may_be_training=True), False),
        (TrainingPhase(0, has_ended=True, step=20, may_be_training=True), True),
    ],
)
def test_no_rank_is_sampled_while_it_may_train(phase, is_sampled):
    core = CoreHarness().form()
    core.do(phase)
    assert bool(LingeringRanks(0.0).requests(core.state, 1000.0)) == is_sampled
