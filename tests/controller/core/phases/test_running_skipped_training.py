"""A round that ends before the loop of an unfinished training is a failure."""

import pytest

from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.control.script_requests import TrainingPhase
from perdure.protocol.exit_codes import ExitCode

from ....mentions import Mentions
from ..harness_with_saves import SavingHarness, SingleUseHarness

BEGUN, ENDED = TrainingPhase(0, has_ended=False), TrainingPhase(0, has_ended=True)


def restarted(*phases):
    core = SingleUseHarness().open()
    for phase in phases:
        core.do(phase)
    core.report("n0/0", step=5)
    core.restart()
    return core


def test_a_restart_that_skips_the_rest_of_the_training_fails():
    core = restarted(BEGUN)
    core.returns(*core.assigned)
    code, reason = core.ending
    assert code == ExitCode.FAILED
    assert reason == Mentions("round 0", "not finished", "round 1", "before its loop")


@pytest.mark.parametrize("phases", [(), (BEGUN, ENDED)], ids=["without perdure's loop", "finished"])
def test_a_restart_may_skip_any_other_training(phases):
    core = restarted(*phases)
    core.returns(*core.assigned)
    assert core.phase is JobPhase.RELEASED


@pytest.mark.parametrize("is_reported", [True, False])
def test_a_restart_that_reaches_the_loop_completes(is_reported):
    core = restarted(BEGUN)
    if is_reported:
        core.do(TrainingPhase(1, has_ended=False))
        core.do(BEGUN)  # sent again after a failover
    else:
        core.report("n1/0", step=5)
    core.returns(*core.assigned)
    assert core.phase is JobPhase.RELEASED


def test_the_training_of_an_earlier_function_is_not_missed():
    core = SavingHarness().open()
    core.do(BEGUN)
    core.next_function()
    core.returns(*core.assigned)
    assert core.phase is JobPhase.RELEASED
