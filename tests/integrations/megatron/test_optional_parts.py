"""An error at a random place of an optional part changes no bit of a Bridge job; see tests/faults/part_sweep.py."""

import pytest

from ...faults import part_errors
from ...faults.part_sweep import sweep
from ...suites import in_release
from .jobs import options, weights


@pytest.mark.fault
@pytest.mark.switches_off
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("places", [1, in_release(21)])
def test_random_errors(pretrain, places):
    given = options("dp", train={"train_iters": 6})

    def start(number, env):
        return pretrain(given, home=f"home{number}", through=[part_errors.__file__], env=env, standby_interval=2)

    sweep(start, weights, places)
