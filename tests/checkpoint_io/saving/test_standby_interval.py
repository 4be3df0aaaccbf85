"""`standby_interval = auto` spends 0.1 % of the time, and more if the expected faults pay for it."""

import pytest

from perdure.checkpoint_io.saving.interval import Cost, next_local_intervals, standby_steps
from perdure.checkpoint_io.saving.standby_interval import Agreement, Status, WriteState
from perdure.protocol.reports.standby import FaultRate


@pytest.mark.parametrize(
    ("stall_s", "rate", "steps"),
    [
        (0.005, FaultRate(), 1),
        (0.055, FaultRate(), 6),
        (3.0, FaultRate(0, 60.0), 300),
        (3.0, FaultRate(4, 43_200.0, needing=4), 25),
        (3.0, FaultRate(4, 43_200.0, needing=0), 57),
        (0.055, FaultRate(1, 1e7, needing=1), 6),
    ],
)
def test_the_interval_for_steps_of_ten_seconds(stall_s, rate, steps):
    assert standby_steps(stall_s, 10.0, rate, 8) == steps


def test_a_large_job_expects_faults_until_it_has_run_for_long_without_one():
    assert [standby_steps(0.5, 10.0, FaultRate(), ranks) for ranks in (8, 1024, 8192, 100_000)] == [50, 29, 10, 3]
    assert standby_steps(0.5, 10.0, FaultRate(0, 1e6), 8192) == 50


def test_the_local_interval_ignores_rescued_faults():
    def intervals(rate):
        return next_local_intervals(100, Cost(0.25, 0.035, 0.06), 0.007, rate, 2)[0]

    assert intervals(FaultRate(12, 120.0)) == intervals(FaultRate(0, 120.0))
    assert intervals(FaultRate(12, 120.0, needing=12)).written < intervals(FaultRate(0, 120.0)).written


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
        agreement.adopt(step, Status(agreement.tried_step, steps=10, **(votes if step in during else {})))
        if agreement.is_due(step, "auto"):
            agreement.tried_step = step
            found.append(step)
    assert found == staged


@pytest.mark.parametrize(("outcome", "wished"), [(WriteState.DONE, 20), (WriteState.LOST, 14)])
def test_the_ranks_follow_a_local_write_to_its_end(outcome, wished):
    agreement = Agreement(0)
    agreement.note_copy(10, is_written_locally=True)
    for step, state in enumerate([*[WriteState.PENDING] * 3, outcome], 11):
        assert (agreement.needs_wish(step), agreement.is_wished(step)) == (True, False)
        agreement.adopt(step, Status(0, local_steps=10, local_write=state))
    assert next(step for step in range(14, 30) if agreement.needs_wish(step)) == wished


@pytest.mark.parametrize("worked_s", [1e4, 1e5, 1e6, 1e7])
@pytest.mark.parametrize("steps", [13, 100, 1000])
def test_the_local_tier_spaces_its_copies_evenly_and_keeps_those_that_are_nearly_free(steps, worked_s):
    (written, staged), _ = next_local_intervals(steps, Cost(10.0, 0.6, 10.0), 0.5, FaultRate(0, worked_s), 8)
    assert staged <= 1.5 * standby_steps(0.5, 10.0, FaultRate(0, worked_s), 8)
    assert (written % staged or staged) >= staged / 2
