"""The core's state does not grow with the job's age."""

import pytest

from perdure.controller.core.state.events import OperatorAsked
from perdure.controller.journal.snapshot import encode_state
from perdure.protocol.control.operator_request import Action, OperatorRequest
from perdure.protocol.reports.checked_step import CheckedStep, Rejection

from .harness import CoreHarness


def restart(core: CoreHarness, number: int) -> None:
    core.report("n0/0", step=number)
    core.fault("n0/0")
    core.settle()


def transient_result(core: CoreHarness, number: int) -> None:
    core.report("n0/0", checked=CheckedStep(0, number, "gpu", (Rejection("loss", "nan", "nan", ""),)))


def request(core: CoreHarness, number: int) -> None:
    core.do(OperatorAsked(OperatorRequest(f"request {number}", Action.DRAIN, "user", "unknown")))


@pytest.mark.parametrize("happen", [restart, transient_result, request])
def test_the_state_stops_growing(happen) -> None:
    core, sizes = CoreHarness((1, 1)).form(), []
    for number in range(1, 3001):
        happen(core, number)
        sizes += [len(encode_state(core.job))] if number % 50 == 0 else []
    assert core.state.phase.value == "running"
    assert max(sizes[30:]) < 1.1 * max(sizes[:30])
