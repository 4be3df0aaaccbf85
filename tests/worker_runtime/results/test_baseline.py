"""Spike detection."""

from math import inf

from perdure.worker_runtime.results.baseline import MIN_VALUES, Baseline


def baseline_of(*values: float) -> Baseline:
    baseline = Baseline()
    for value in values:
        baseline.add(value)
    return baseline


def test_nothing_is_a_spike_before_there_is_a_baseline() -> None:
    assert baseline_of(*[2.0] * (MIN_VALUES - 1)).limit == inf
    assert 2.0 < baseline_of(*[2.0] * MIN_VALUES).limit < 10.0


def test_the_limit_follows_a_falling_loss() -> None:
    falling = baseline_of(*(11.0 * 0.99**step for step in range(400)))
    assert falling.limit < 1.0, "the first values of the training would hide any spike by now"


def test_one_spike_does_not_hide_the_next() -> None:
    assert baseline_of(*[2.0] * 30, 500.0, 2.0).limit < 10.0


def test_values_around_zero_are_compared_by_magnitude() -> None:
    assert baseline_of(*[-1.0, 1.0] * MIN_VALUES).limit < 3.0
