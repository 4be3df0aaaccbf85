"""A `preempt_time` that is too short for a checkpoint is reported before any preemption."""

import msgspec

from .....mentions import Mentions
from ...harness_with_saves import BOTH, SavingHarness


def saved(*seconds_between: float, **settings: object) -> list[str]:
    """Save every tenth step, taking 1 s with the commit, and return the warnings about `preempt_time`."""
    core = SavingHarness(settings=msgspec.structs.replace(BOTH, **settings)).open()
    core.published(10)
    for number, seconds in enumerate(seconds_between, 2):
        core.now += seconds
        core.published(number * 10)
    return core.logged("preempt_time")


def test_a_short_preempt_time_is_logged_once_with_advice() -> None:
    assert saved(200.0, 200.0, 300.0, preempt_time=20.0) == [Mentions("20.0 s", "1.0 s", "preempt_time=20", "40")]


def test_a_sufficient_preempt_time_logs_nothing() -> None:
    assert saved(200.0, preempt_time=30.0) == []
