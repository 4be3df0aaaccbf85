"""A job stops only at a step that can have a durable checkpoint."""

import pytest

from perdure.worker_runtime.rank.checkpoints import Checkpoints, CheckpointSettings


@pytest.mark.parametrize("local_interval", [2, "auto"])
@pytest.mark.parametrize(("save", "step", "can_be_last"), [("/saves", 4, False), ("/saves", 10, True), (None, 4, True)])
def test_a_step_that_has_bypassed_the_durable_tier_cannot_be_the_last(local_interval, save, step, can_be_last):
    checkpoints = Checkpoints(pytest.fail, pytest.fail)
    checkpoints._settings = CheckpointSettings(
        "n0", local="/local", save=save, save_interval=10, non_persistent_save_interval=local_interval
    )
    assert checkpoints.can_be_last(step)
    checkpoints._note_save(step)
    assert checkpoints.can_be_last(step) == can_be_last
