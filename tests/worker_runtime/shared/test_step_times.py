"""Where a rank's time went, read from the page that its pings and sections write."""

from collections.abc import Iterator

import pytest

from perdure.protocol.reports.step_times import StepTimes
from perdure.protocol.settings import Settings
from perdure.worker_runtime.shared.beat_page import W_COLLECTING, W_LOADING, W_WAITED

from .timed_rank import Rank

SETUP, STEP, CHECKPOINTING = range(3)


@pytest.fixture
def rank(monkeypatch: pytest.MonkeyPatch) -> Iterator[Rank]:
    rank = Rank(monkeypatch)
    yield rank
    rank.page.close()


def test_totals_include_only_the_time_before_the_last_ping(rank: Rank) -> None:
    assert rank.times is None
    rank.passes(100, W_WAITED)
    rank.passes(20, W_LOADING)
    rank.passes(3, W_COLLECTING)
    rank.round.ping(8)
    rank.passes(50, W_WAITED)
    assert rank.times == StepTimes(5, 3, 8, 7_000_123, 100, 20, 3)


def test_section_totals_exclude_waits_for_other_ranks(rank: Rank) -> None:
    for _ in range(2):
        with rank.round.section("step"):
            rank.passes(30)
            with rank.round.section("checkpointing"):
                rank.passes(7)
            rank.passes(500, W_WAITED)
    rank.round.ping(1)
    assert rank.times == StepTimes(5, 3, 1, 7_001_074, 1000, sections=(0, 74, 14))


def test_a_section_that_is_open_at_the_ping_counts_until_then(rank: Rank) -> None:
    with rank.round.section("step"):
        rank.passes(30)
    with rank.round.section("step"), rank.round.section("step"):
        rank.passes(5)
        rank.passes(11, W_WAITED)
        rank.round.ping(1)
        rank.passes(9)
        assert rank.times == StepTimes(5, 3, 1, 7_000_046, 11, sections=(0, 40))


def test_a_section_that_an_exception_leaves_counts_too(rank: Rank) -> None:
    def fail() -> None:
        with rank.round.section("setup"):
            rank.passes(30)
            raise ValueError("no")

    with pytest.raises(ValueError, match="no"):
        fail()
    rank.round.ping(1)
    assert rank.times == StepTimes(5, 3, 1, 7_000_030, sections=(30,))


def test_a_new_round_counts_from_zero(rank: Rank) -> None:
    rank.passes(100, W_WAITED)
    rank.round.ping(8)
    rank.page.begin_round(4, Settings())
    assert rank.times is None
    rank.round.ping(0)
    assert rank.times == StepTimes(5, 4, 0, 7_000_100)
