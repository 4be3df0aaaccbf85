"""Where a rank's time went, read from the page that its pings and sections write."""

from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest

from perdure.protocol.reports.step_times import StepTimes
from perdure.protocol.settings import Settings
from perdure.worker_runtime.rank import round as rounds
from perdure.worker_runtime.rank.heartbeats import sections
from perdure.worker_runtime.rank.interrupt import FunctionCall
from perdure.worker_runtime.shared.beat_page import W_COLLECTING, W_LOADING, W_WAITED, BeatPage
from perdure.worker_runtime.shared.step_times import step_times

SETUP, STEP, CHECKPOINTING = range(3)


class Rank:
    """A `Round` on a heartbeat page, with a manually advanced clock. Times are in microseconds."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now = 7_000_000
        monkeypatch.setattr(rounds, "monotonic_ns", lambda: 1000 * self.now)
        monkeypatch.setattr(sections, "monotonic_ns", lambda: 1000 * self.now)
        self.page = BeatPage.create()
        self.page.begin_round(3, Settings())
        abort: Any = SimpleNamespace(quick=True, has_ended_waits=False)
        nowhere: Any = None
        self.round = rounds.Round(
            FunctionCall(3, abort, lambda: None),
            self.page.words,
            rank=0,
            world_size=1,
            local_rank=0,
            local_world_size=1,
            checkpoints=SimpleNamespace(check_optimizers=lambda: None),
            results=nowhere,
        )

    def passes(self, time: int, word: int | None = None) -> None:
        """Advance the clock, and add the time to the page's total at the index `word`."""
        self.now += time
        if word is not None:
            self.page.words[word] += 1000 * time

    @property
    def times(self) -> StepTimes | None:
        return step_times(self.page.words, 5)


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
