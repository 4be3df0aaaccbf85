"""The settings that change the check named `loss`."""

import math

import pytest
from torch import nn

from perdure.protocol.messages.agent_rank import Enter
from perdure.protocol.settings import Settings
from perdure.worker_runtime.results.validation import Results


@pytest.mark.parametrize(
    ("settings", "check", "value", "runs"),
    [
        (Settings(), "loss", 9.0, 1),
        (Settings(check_for_spiky_loss=True), "loss", 9.0, 2),
        (Settings(check_for_spiky_loss=True), "norm", 9.0, 1),
        (Settings(check_for_spiky_loss=True, spiky_loss_factor=10), "loss", 9.0, 1),
        (Settings(check_for_spiky_loss=True, spiky_loss_factor=10), "loss", 11.0, 2),
        (Settings(check_for_nan_in_loss=False), "loss", math.nan, 1),
    ],
)
def test_the_settings_decide_whether_a_step_is_rerun(settings, check, value, runs):
    results, model = Results(lambda checked: None, lambda level, text: None), nn.Linear(1, 1)
    results.begin(Enter(0, 0, 1, 0, 1, "", 0, "job", settings=settings), lambda model_hash: None)
    seen = []
    for step, loss in enumerate([1.0] * 30 + [value]):
        for _ in results.run(step, iter(()), (model,)):
            results.validate(check, loss, spikes=False, rejects=None, fatal=True)
            seen.append(step)
    results.end_round()
    assert seen.count(30) == runs
