"""Computing the checkpoint interval from measurements."""

import math

import pytest

from perdure.checkpoint_io.saving.interval import (
    DAY_S,
    FIRST_STEPS,
    GROWTH,
    RANK_FAULT_S,
    Cost,
    best_interval_s,
    between_faults_s,
    next_interval,
    next_local_intervals,
)
from perdure.protocol.reports.standby import FaultRate


def lost(interval_s: float, held_s: float, between_s: float, recovery_s: float) -> float:
    """Return the exact time lost per second of useful training under random faults, without the rule's
    approximation."""
    taken_s = (between_s + recovery_s) * math.expm1(interval_s / between_s)
    return taken_s / (interval_s - held_s) - 1


@pytest.mark.parametrize("held_s", [0.02, 2.0])
@pytest.mark.parametrize("between_s", [600.0, 3 * 3600.0, DAY_S, 60 * DAY_S])
def test_hardly_more_is_lost_than_at_the_best_interval(held_s: float, between_s: float) -> None:
    chosen_s = best_interval_s(Cost(1.0, held_s, 0.0), between_s)
    best = min(lost(held_s * 1.02**n, held_s, between_s, 5.0) for n in range(1, 1000) if held_s * 1.02**n < between_s)
    assert lost(chosen_s, held_s, between_s, 5.0) < 1.05 * best


def test_without_a_fault_the_assumed_rate_follows_the_run_time() -> None:
    assert between_faults_s(FaultRate(0, 60.0), 1000) == 600.0
    assert between_faults_s(FaultRate(0, DAY_S / 2), 1000) == RANK_FAULT_S / 1000 == DAY_S
    assert between_faults_s(FaultRate(0, 9 * DAY_S), 1000) == 9 * DAY_S
    assert between_faults_s(FaultRate(3, 9 * DAY_S), 1000) == 3 * DAY_S


def test_the_interval_grows_gradually_and_shrinks_at_once() -> None:
    cost, steps, seen = Cost(1.0, 0.5, 3.0), FIRST_STEPS, list[int]()
    while (found := next_interval(steps, cost, FaultRate(0, DAY_S), 1000, continuous=False))[1]:
        assert found[0] <= GROWTH * steps
        seen.append(steps := found[0])
    assert seen == [20, 40, 80, 160, 295]
    fewer, why = next_interval(steps, cost, FaultRate(10, 6000.0), 1000, continuous=False)
    assert fewer == 25
    assert "a fault occurs every 10 min (10 so far)" in why


def test_the_reason_for_a_local_interval_says_which_faults_it_counts() -> None:
    rate = FaultRate(3, DAY_S)
    _, why = next_local_intervals(1, Cost(1.0, 0.5, 3.0), None, rate, 1000)
    assert "a fault without a rescue is assumed" in why


def test_small_changes_are_ignored() -> None:
    rate = FaultRate(1, DAY_S)
    for held_s in (0.4, 0.5, 0.6):
        assert next_interval(295, Cost(1.0, held_s, 3.0), rate, 8, continuous=False) == (295, None)


@pytest.mark.parametrize("continuous", [False, True])
def test_no_checkpoint_is_due_before_the_last_one_is_durable(continuous: bool) -> None:
    steps, why = next_interval(FIRST_STEPS, Cost(0.5, 0.001, 100.0), FaultRate(9, 900.0), 8, continuous=continuous)
    assert steps == 200
    assert "a checkpoint is written in 2 min" in why
    assert next_interval(200, Cost(0.5, 0.001, 101.0), FaultRate(9, 900.0), 8, continuous=continuous)[0] == 202


def test_continuous_ignores_faults() -> None:
    assert next_interval(40, Cost(1.0, 5.0, 7.0), FaultRate(), 8, continuous=True)[0] == 7
