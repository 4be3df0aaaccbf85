"""Which ranks are detected as stragglers, and after how many samples."""

import pytest

from perdure.controller.core.stragglers import search

from .ranks import INTERVAL_S, STEPS, TrainingRanks


def layout(ranks: int) -> list[int]:
    return [min(8, ranks - first) for first in range(0, ranks, 8)]


@pytest.mark.parametrize("ranks", [2, 3, 4, 8, 64])
def test_only_the_rank_that_is_ten_percent_slower_is_detected(ranks: int) -> None:
    """The ranks that wait for the straggler have the same total step time as the straggler."""
    job = TrainingRanks(*layout(ranks))
    assert job.train(20) == []
    job.train(8, {1: 1.1})
    assert job.stragglers() == [1]
    job.train(5)
    assert job.stragglers() == []


def test_rank_that_is_slow_from_the_start_is_detected() -> None:
    job = TrainingRanks(4)
    job.train(4, {3: 1.5})
    assert job.stragglers() == [3]
    assert job.core.state.round.stragglers.found[3].slow_s == pytest.approx(3 * INTERVAL_S, abs=0.1)


@pytest.mark.parametrize("ranks", [2, 3, 4, 64])
@pytest.mark.parametrize("noise", [0.03, 0.3])
def test_noise_is_ignored(ranks: int, noise: float) -> None:
    for seed in range(5):
        job = TrainingRanks(*layout(ranks), noise=noise, seed=seed)
        assert job.train(60) == [], seed


def test_single_long_step_is_ignored() -> None:
    """A single delay of one minute is not a persistent slowdown."""
    job = TrainingRanks(4)
    job.train(5)
    job.train(1, {2: 3.0})
    job.train(5)
    assert job.found == []


@pytest.mark.parametrize("position", range(search.WARMUP_SAMPLES))
def test_a_rank_is_not_slow_because_one_of_its_first_samples_was_short(position: int) -> None:
    """A GPU reports its waits late, so an early sample can have those of the set-up, and hardly any work."""
    job = TrainingRanks(2)
    job.train(1 + position, {1: 9.0})
    job.train(1, {0: 0.01, 1: 9.0})
    job.train(15, {1: 9.0})
    assert {each.rank for event in job.found for each in event.found} == {1}


def test_one_slow_node_of_two_is_detected() -> None:
    job = TrainingRanks(4, 4)
    job.train(4, dict.fromkeys(range(4, 8), 1.4))
    assert job.stragglers() == [4, 5, 6, 7]


def test_single_rank_is_compared_with_its_history() -> None:
    job = TrainingRanks(1)
    job.train(10)
    job.train(6, {0: 1.5})
    assert [each.by_past for each in job.core.state.round.stragglers.found.values()] == [True]


def test_slowdown_of_all_ranks_is_ignored() -> None:
    """For example, the sequence length has increased."""
    job = TrainingRanks(8)
    job.train(10)
    job.train(10, all_ranks=2.0)
    assert job.found == []


def test_lost_time_is_the_extra_step_time() -> None:
    """The losses of two simultaneous stragglers overlap and are not added up."""
    job = TrainingRanks(8, noise=0.0, straggler_report_time_interval=11 * INTERVAL_S)
    job.train(6)
    job.train(6, {5: 1.5, 6: 1.2})
    stragglers = job.core.state.round.stragglers.found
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


@pytest.mark.parametrize("ranks", [2, 8])
@pytest.mark.parametrize("delayed", [0, 1])
def test_the_loss_for_goodput_leaves_out_stalls_and_evaluations(ranks: int, delayed: int) -> None:
    job = TrainingRanks(ranks, noise=0.0)
    job.train(6)
    job.train(6, {1: 1.5})
    job.delay(delayed, 40.0)
    job.train(4, {1: 1.5})
    assert job.search.lost_s(0) == pytest.approx(10 * STEPS * 0.5)


@pytest.mark.parametrize("ranks", [2, 3, 64])
@pytest.mark.parametrize("every", [2, 5])
def test_evaluations_of_a_peer_neither_hide_nor_clear_a_straggler(ranks: int, every: int) -> None:
    job = TrainingRanks(*layout(ranks))
    for slower in ({}, {}, *[{1: 1.5}] * 8):
        job.delay(0, 60.0)
        job.train(every, slower)
    assert len(job.found) >= 7 * every - 3
    assert all([(each.rank, each.slower > 1.4) for each in event.found] == [(1, True)] for event in job.found)
    job.train(4)
    assert job.stragglers() == []


def test_new_noise_does_not_clear_a_straggler() -> None:
    job = TrainingRanks(2)
    job.train(6, {1: 2.0})
    for _ in range(5):
        job.train(1, {0: 2.5, 1: 2.0})
        job.train(4, {1: 2.0})
    assert all([(each.rank, each.slower > 1.9) for each in event.found] == [(1, True)] for event in job.found)


def test_a_new_epoch_does_not_clear_a_straggler() -> None:
    job = TrainingRanks(4)
    job.train(5, {1: 1.5})
    job.step = 0
    assert [len(event.found) for event in job.train(5, {1: 1.5})] == [1] * 5


def test_worse_stragglers_do_not_displace_a_known_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(search, "MAX_STRAGGLERS", 2)
    job = TrainingRanks(8, 8)
    job.train(5, {1: 1.2})
    job.train(9, {1: 1.2, 2: 3.0, 3: 2.0})
    assert job.stragglers() == [1, 2]


def test_second_equally_slow_rank_is_also_detected() -> None:
    """The last pipeline stage has more work than the others, and a rank of another stage becomes equally slow."""
    job = TrainingRanks(8, noise=0.0)
    job.train(5, {7: 1.5})
    job.train(8, {7: 1.5, 2: 1.5})
    assert job.stragglers() == [2, 7]


def test_ranks_are_compared_only_within_their_pipeline_stage() -> None:
    """The second stage has more work, so a slower rank in the first stage does not delay the job."""
    heavy = dict.fromkeys(range(4, 8), 1.5)
    job = TrainingRanks(4, 4, stages={rank: 1 + rank // 4 for rank in range(8)})
    job.train(10, heavy)
    job.train(5, {**heavy, 1: 1.3})
    assert job.found == []
    job.train(5, {**heavy, 5: 1.5 * 1.3})
    assert job.stragglers() == [5]


def test_straggler_keeps_its_cause_while_the_job_hangs() -> None:
    job = TrainingRanks(4)
    job.train(5, {1: 1.5})
    (before,) = job.core.state.round.stragglers.found.values()
    job.stall(5)
    assert [each.cause for each in job.core.state.round.stragglers.found.values()] == [before.cause]


@pytest.mark.parametrize(("loading", "cause"), [(0.9, "waiting for its data loader"), (0.0, "in section step (1.5x)")])
def test_cause_of_the_slowdown_is_reported(loading: float, cause: str) -> None:
    job = TrainingRanks(4, noise=0.0)
    job.train(4, {1: 1.5}, loading=loading)
    assert [each.cause for each in job.core.state.round.stragglers.found.values()] == [cause]


def test_disabled_comparison_detects_nothing() -> None:
    job = TrainingRanks(4, calc_relative_gpu_perf=False)
    job.train(10, {1: 1.5})
    assert job.found == []
    job.train(4, {1: 3.0})
    assert job.stragglers() == [1]
    job = TrainingRanks(4, calc_individual_gpu_perf=False)
    job.train(4, {1: 1.5})
    assert [each.by_past for each in job.core.state.round.stragglers.found.values()] == [False]


def test_detection_continues_after_a_step_counter_reset() -> None:
    job = TrainingRanks(4)
    job.train(5)
    job.step = 0
    job.train(5, {1: 1.5})
    assert job.stragglers() == [1]


def test_new_round_resets_the_detector() -> None:
    job = TrainingRanks(4)
    job.train(5, {1: 1.5})
    assert job.stragglers() == [1]
    job.core.fault("n0/1")
    assert job.stragglers() == []
    job.core.settle()
    assert job.train(5) == []


def test_missing_reports_do_not_block_detection() -> None:
    job = TrainingRanks(4, 4)
    job.layout = (4,)
    job.train(12, {1: 1.5})
    assert job.stragglers() == [1]


def test_large_job_is_sampled_less_often_and_still_detects_a_straggler(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(search, "REST_PER_RANK_S", 3.5 * INTERVAL_S / 16)
    job = TrainingRanks(8, 8)
    job.train(15, {3: 1.5})
    assert job.stragglers() == [3]
    assert len(job.train(12, {3: 1.5})) == 4


@pytest.mark.parametrize("ranks", [2, 3])
@pytest.mark.parametrize("first", [1.2, 1.45, 1.8])
def test_a_slowdown_that_begins_between_two_samples_is_not_taken_for_noise(ranks: int, first: float) -> None:
    job = TrainingRanks(ranks, noise=0.0)
    job.train(10)
    job.train(1, {1: first})
    job.train(3, {1: 2.2})
    assert job.stragglers() == [1]
    assert job.search.lost_s(0) == pytest.approx(STEPS * (first - 1 + 3 * 1.2))
