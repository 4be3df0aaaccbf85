"""Resilient functions that share checkpoints, as two calls of Megatron's `pretrain()` do."""

import pytest

from perdure.controller.core.state.events import ScriptConfigured
from perdure.protocol.control.script_requests import CONTINUES_PREVIOUS, LOADS_PREVIOUS
from perdure.protocol.training import FunctionHome, TrainingRecord

from ...harness_with_operator import OperatedHarness
from ...harness_with_saves import LOCAL


@pytest.mark.parametrize("mark", [CONTINUES_PREVIOUS, LOADS_PREVIOUS])
def test_a_function_uses_the_previous_ones_checkpoint_until_it_has_its_own(mark):
    core = OperatedHarness().open()
    core.written(50, LOCAL)
    core.do(ScriptConfigured({mark: True}))
    core.next_function()
    assert core.resumed == (50, "local")
    assert any(function.continues for function in core.orders("n0").training.function_homes) == (
        mark == CONTINUES_PREVIOUS
    )
    core.written(60, LOCAL)
    core.restart()
    assert core.resumed == (60, "local")


@pytest.mark.parametrize("continues", [True, False])
def test_a_function_without_checkpoints_resumes_from_the_one_that_has_continued_it(continues):
    core = OperatedHarness(TrainingRecord(77, "/old", function_homes=(FunctionHome(1, "", 0, continues),)))
    core.inventory["n0"] = [core.found(90, function=1)]
    core.open()
    assert core.resumed == ((90, "durable") if continues else None)
    core.next_function()
    assert core.resumed == (90, "durable")
