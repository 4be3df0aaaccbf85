"""Whether there is time to save when the job is preempted: said before anybody ends it."""

import msgspec

from ..harness_with_saves import BOTH, SavingHarness


def saved(*seconds_between: float, **settings: object) -> list[str]:
    """Every tenth step is saved, which takes 0.5 s each time; what is said of the time for that."""
    core = SavingHarness(settings=msgspec.structs.replace(BOTH, **settings)).open()
    core.published(10)
    for number, seconds in enumerate(seconds_between, 2):
        core.now += seconds
        core.published(number * 10)
    return core.told("preempt_time")


def test_a_time_that_is_too_short_is_named_once_with_a_better_one() -> None:
    assert saved(200.0, 200.0, 300.0, preempt_time=20.0) == [
        "a step takes 20.0 s and a checkpoint 0.5 s: with preempt_time=20 a preempted job loses its last steps; "
        "set it to 40, if the scheduler allows that"
    ]


def test_a_time_that_suffices_is_not_spoken_of() -> None:
    assert saved(200.0, preempt_time=30.0) == []
