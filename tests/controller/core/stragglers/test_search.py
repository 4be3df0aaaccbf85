"""Who is found to be slow, after how many looks, and who is not."""

import pytest

from perdure.controller.core.stragglers import search

from .ranks import INTERVAL_S, STEPS, TrainingRanks


def layout(ranks: int) -> list[int]:
    return [min(8, ranks - first) for first in range(0, ranks, 8)]


@pytest.mark.parametrize("ranks", [2, 3, 4, 8, 64])
def test_a_rank_that_takes_a_tenth_longer_is_found_and_nobody_else(ranks: int) -> None:
    """Those that wait for it take as long from step to step as it does."""
    job = TrainingRanks(*layout(ranks))
    assert job.train(20) == []
    job.train(8, {1: 1.1})
    assert job.stragglers() == [1]
    job.train(5)
    assert job.stragglers() == []


def test_it_is_found_from_the_beginning_of_the_round_too() -> None:
    job = TrainingRanks(4)
    job.train(4, {3: 1.5})
    assert job.stragglers() == [3]
    assert job.core.state.round.stragglers[3].slow_s == pytest.approx(3 * INTERVAL_S, abs=0.1)


@pytest.mark.parametrize("ranks", [2, 3, 4, 64])
@pytest.mark.parametrize("noise", [0.03, 0.3])
def test_noise_is_no_straggler(ranks: int, noise: float) -> None:
    for seed in range(5):
        job = TrainingRanks(*layout(ranks), noise=noise, seed=seed)
        assert job.train(60) == [], seed


def test_one_long_step_is_none_either() -> None:
    """A minute once, of whatever: that is over."""
    job = TrainingRanks(4)
    job.train(5)
    job.train(1, {2: 3.0})
    job.train(5)
    assert job.found == []


def test_a_slow_node_of_two_is_found() -> None:
    job = TrainingRanks(4, 4)
    job.train(4, dict.fromkeys(range(4, 8), 1.4))
    assert job.stragglers() == [4, 5, 6, 7]


def test_who_is_alone_is_compared_with_its_past() -> None:
    job = TrainingRanks(1)
    job.train(10)
    job.train(6, {0: 1.5})
    assert [each.by_past for each in job.core.state.round.stragglers.values()] == [True]


def test_when_all_become_slower_nobody_is_to_blame() -> None:
    """The sequences have become longer, say."""
    job = TrainingRanks(8)
    job.train(10)
    job.train(10, all_of_them=2.0)
    assert job.found == []


def test_the_cost_is_what_steps_took_longer() -> None:
    """Two that are slow at the same time are waited for once."""
    job = TrainingRanks(8, noise=0.0, straggler_report_time_interval=11 * INTERVAL_S)
    job.train(6)
    job.train(6, {5: 1.5, 6: 1.2})
    stragglers = job.core.state.round.stragglers
    assert stragglers[5].lost_s == pytest.approx(6 * STEPS * 0.5)
    assert stragglers[5].slow_s == pytest.approx(6 * INTERVAL_S, abs=0.1)
    assert stragglers[5].slower == pytest.approx(1.5)
    assert stragglers[6].lost_s == pytest.approx(6 * STEPS * 0.2)
    scores = job.found[-1].scores
    assert scores is not None
    assert scores.lost_s == pytest.approx(6 * STEPS * 0.5)
    assert [each.rank for each in scores.slowest[:2]] == [5, 6]
    assert scores.slowest[0].relative == pytest.approx(1 / 1.5)
    assert (scores.ranks, len(scores.slowest), len(scores.fastest)) == (8, 5, 3)


def test_a_rank_that_works_less_than_another_costs_nothing() -> None:
    """The last stage of a pipeline has more to do than all others. A rank of another one becomes as slow as that."""
    job = TrainingRanks(8, noise=0.0)
    job.train(5, {7: 1.5})
    job.train(8, {7: 1.5, 2: 1.5})
    assert job.stragglers() == [2, 7]


def test_ranks_of_another_stage_are_no_peers() -> None:
    """The second stage has more to do: a rank of the first one that becomes slower delays nobody."""
    heavy = dict.fromkeys(range(4, 8), 1.5)
    job = TrainingRanks(4, 4, stages={rank: 1 + rank // 4 for rank in range(8)})
    job.train(10, heavy)
    job.train(5, {**heavy, 1: 1.3})
    assert job.found == []
    job.train(5, {**heavy, 5: 1.5 * 1.3})
    assert job.stragglers() == [5]


def test_a_rank_that_hangs_stays_what_it_was() -> None:
    job = TrainingRanks(4)
    job.train(5, {1: 1.5})
    (before,) = job.core.state.round.stragglers.values()
    job.stand_still(5)
    assert [each.cause for each in job.core.state.round.stragglers.values()] == [before.cause]


@pytest.mark.parametrize(("loading", "cause"), [(0.9, "waiting for its data loader"), (0.0, "in section step (1.5x)")])
def test_what_its_time_goes_into_is_named(loading: float, cause: str) -> None:
    job = TrainingRanks(4, noise=0.0)
    job.train(4, {1: 1.5}, loading=loading)
    assert [each.cause for each in job.core.state.round.stragglers.values()] == [cause]


def test_a_comparison_that_is_switched_off_finds_nobody() -> None:
    job = TrainingRanks(4, calc_relative_gpu_perf=False)
    job.train(10, {1: 1.5})
    assert job.found == []
    job.train(4, {1: 3.0})
    assert job.stragglers() == [1]
    job = TrainingRanks(4, calc_individual_gpu_perf=False)
    job.train(4, {1: 1.5})
    assert [each.by_past for each in job.core.state.round.stragglers.values()] == [False]


def test_a_trainer_that_counts_its_steps_anew_is_followed() -> None:
    job = TrainingRanks(4)
    job.train(5)
    job.step = 0
    job.train(5, {1: 1.5})
    assert job.stragglers() == [1]


def test_a_new_round_begins_anew() -> None:
    job = TrainingRanks(4)
    job.train(5, {1: 1.5})
    assert job.stragglers() == [1]
    job.core.fault("n0/1")
    assert job.stragglers() == []
    job.core.settle()
    assert job.train(5) == []


def test_a_rank_that_is_not_heard_of_holds_nobody_up() -> None:
    job = TrainingRanks(4, 4)
    job.layout = (4,)
    job.train(12, {1: 1.5})
    assert job.stragglers() == [1]


def test_many_ranks_are_looked_at_less_often_and_a_straggler_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(search, "REST_PER_RANK_S", 3.5 * INTERVAL_S / 16)
    job = TrainingRanks(8, 8)
    job.train(15, {3: 1.5})
    assert job.stragglers() == [3]
    assert len(job.train(12, {3: 1.5})) == 4
