"""`standby_interval = auto` spends 0.1 % of the time, and more only if the job's faults pay for it."""

import pytest

from perdure.checkpoint_io.saving.interval import Cost, next_local_intervals, standby_steps
from perdure.checkpoint_io.saving.standby_interval import Agreement, Measurements, Votes
from perdure.protocol.checkpoints import NO_FAULTS, FaultRate
from perdure.protocol.reports.standby import StandbyCost


@pytest.mark.parametrize(
    ("stall_s", "rate", "steps"),
    [
        (0.005, NO_FAULTS, 1),
        (0.055, NO_FAULTS, 6),
        (3.0, FaultRate(0, 60.0), 300),
        (3.0, FaultRate(4, 43_200.0), 25),
        (3.0, FaultRate(4, 43_200.0, rescued=3, memory_losses=1), 300),
        (0.055, FaultRate(1, 1e7), 6),
    ],
)
def test_the_interval_for_steps_of_ten_seconds(stall_s, rate, steps):
    assert standby_steps(stall_s, 10.0, rate) == steps


def test_the_local_interval_ignores_rescued_faults():
    def intervals(rate):
        return next_local_intervals(100, Cost(0.25, 0.035, 0.06), 0.007, rate, 2)[0]

    assert intervals(FaultRate(12, 120.0, rescued=12)) == intervals(FaultRate(0, 120.0))
    assert intervals(FaultRate(12, 120.0)).written < intervals(FaultRate(0, 120.0)).written


@pytest.mark.parametrize(("inherited", "wanted"), [(None, [1, 1, 1, 1, 6]), (StandbyCost(0, 0.055, 10.0), [6] * 5)])
def test_a_restart_keeps_the_measurements_and_the_first_two_copies_do_not_count(inherited, wanted):
    measurements = Measurements(NO_FAULTS, inherited)
    found = []
    for stall_s in (9.0, 3.0, 0.055, 0.055, 0.055):
        measurements.note_step(10.0)
        measurements.note_stall(stall_s)
        found.append(measurements.wanted_steps())
    assert found == wanted


@pytest.mark.parametrize(
    ("votes", "during", "staged"),
    [
        ({}, (), [10, 20, 30, 40]),
        ({"lacks_it": 1}, range(50), [10, 11, 21, 31]),
        ({"is_copying": 1}, range(11, 23), [10, 23, 33]),
        ({"is_unready": 1}, range(13), [13, 23, 33]),
    ],
    ids=str,
)
def test_any_rank_can_put_the_next_one_off_and_a_failure_is_retried_once(votes, during, staged):
    agreement = Agreement(0)
    found = []
    for step in range(1, 41):
        agreement.adopt(step, Votes(agreement.tried_step, steps=10, **(votes if step in during else {})))
        if agreement.is_due(step, "auto"):
            agreement.tried_step = step
            found.append(step)
    assert found == staged
