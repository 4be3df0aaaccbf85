"""Bridge in FP8, with Transformer Engine's own layers and optimizer. Each step must have the bits of plain Bridge."""

import pytest

from .fp8_jobs import SCRIPT, fp8_options, states
from .jobs import DEADLINE_S, resumed_from

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("bridge")]
release = pytest.mark.release

FAULTS = ("barrier:6", "kill_in_forward:1:6", "barrier:10", "raise_in_forward:1:10")


def run(pretrain, given, **settings):
    job = pretrain(given, script=SCRIPT, **settings)
    assert job.wait_end(DEADLINE_S) == 0, job.output()[-6000:]
    return job


@pytest.mark.parametrize("recipe", ["delayed"])
def test_a_kill_and_an_exception_resume_exactly_from_standby_checkpoints(pretrain, plain_states, recipe):
    given = fp8_options(recipe, FAULTS)
    job = run(pretrain, given, standby_interval=2)
    assert resumed_from(job) == [0, 4, 8]
    assert states(job) == plain_states(given)
