"""A round for the tests of adapters."""

from unittest.mock import MagicMock

from perdure.worker_runtime.rank.step_cycle import StepCycle
from perdure.worker_runtime.resume_check.check import RoundCheck


def mock_round(**members):
    """Return a mock of a `Round` that has a real `StepCycle`, without rescues."""
    round = MagicMock(**members)
    round._calls.cycle = StepCycle(MagicMock(), RoundCheck())
    return round
