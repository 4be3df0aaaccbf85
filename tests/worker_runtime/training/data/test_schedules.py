"""A scheduler reaches its end with the last step of a training whose global batch has changed."""

import pytest
import torch
from torch.optim.lr_scheduler import CosineAnnealingLR, LambdaLR, LinearLR, OneCycleLR, SequentialLR

from perdure.protocol.patching.patches import Patches
from perdure.worker_runtime.training.data import schedules


def rates(make, last):
    """Return the rate after each step of a training of 20 steps, whose end moves to `last` after step 4."""
    optimizer = torch.optim.SGD([torch.ones(1)], 1.0)
    scheduler, found = make(optimizer), []
    with Patches() as patches:
        for done in range(last):
            if done == 4 and last != 20:
                schedule = schedules.StretchedSchedule(20, 0, 0, 20).ending_at(last, done)
                schedule.apply(scheduler, done, lambda: len(found) + 1, patches, is_planned=False)
            optimizer.step()
            scheduler.step()
            found.append(optimizer.param_groups[0]["lr"])
    return found


@pytest.mark.filterwarnings("ignore:The epoch parameter")
@pytest.mark.parametrize(
    "make",
    [lambda o: OneCycleLR(o, 1.0, 20), lambda o: SequentialLR(o, [LinearLR(o), CosineAnnealingLR(o, 14)], [6])],
)
def test_the_same_samples_get_the_same_rates(make):
    assert rates(make, 12)[3:] == rates(make, 20)[3::2] == rates(make, 36)[3::4]


def test_a_function_of_unknown_length_is_left_alone_with_a_warning(monkeypatch):
    logged = {}
    monkeypatch.setattr(schedules, "log_once", lambda text, level: logged.update({level: text}))
    assert rates(lambda optimizer: LambdaLR(optimizer, float), 12) == list(range(1, 13))
    assert "LambdaLR: it continues from its step 4, with 8 updates left instead of 16" in logged["warning"]
