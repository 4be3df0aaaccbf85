"""Measured section durations: long sections, warm-up sections, and what is excluded."""

from collections.abc import Iterator
from contextlib import suppress
from time import monotonic_ns

import pytest

from perdure.protocol.config.section_limits import BETWEEN_HEARTBEATS, ENOUGH, OUTSIDE, SeenTime
from perdure.protocol.settings import Settings
from perdure.worker_runtime.rank.heartbeats import sections
from perdure.worker_runtime.rank.heartbeats.sections import Section
from perdure.worker_runtime.shared.beat_page import W_LEFT, W_RESUMED, W_SECTIONS, W_WATCHED, WARM_UP, BeatPage
from perdure.worker_runtime.shared.section_times import note_heartbeat, seen_times

SECOND = 1_000_000_000


class Rank:
    """A rank whose sections take given durations on a fake clock."""

    def __init__(self, page: BeatPage) -> None:
        self.page = page
        page.begin_round(0, Settings(), 4)

    def section(self, name: str, took_s: float, error: BaseException | None = None) -> None:
        names = [self.page.section_name(number) for number in range(3)]
        with suppress(Exception), Section(self.page.words, names.index(name), name):
            self.page.words[W_SECTIONS + 1] -= int(took_s * SECOND)
            if error is not None:
                raise error

    def outside(self, took_s: float) -> None:
        self.page.words[W_LEFT] -= int(took_s * SECOND)

    def seen(self, name: str, returned_ns: int = 0) -> SeenTime | None:
        world_size, seen = seen_times(self.page, returned_ns)
        assert world_size == 4
        return next((each for each in seen if each.name == name), None)


@pytest.fixture
def rank(monkeypatch: pytest.MonkeyPatch) -> Iterator[Rank]:
    now = monotonic_ns()  # a fake clock, so that machine load does not affect durations
    monkeypatch.setattr(sections, "monotonic_ns", lambda: now)
    page = BeatPage.create()
    yield Rank(page)
    page.close()


def test_the_usual_time_is_just_above_most_durations(rank: Rank) -> None:
    assert rank.seen("step") is None
    for took_s in (30, 40, 20):
        rank.section("step", took_s)
    assert rank.seen("step") == SeenTime("step", 0, 0.0, 40.0), "the first ones compile"
    for _ in range(10):
        rank.section("step", 2.0)
    seen = rank.seen("step")
    assert seen is not None
    assert (seen.count, seen.first_s) == (10, 40.0)
    assert 2.0 <= seen.usual_s <= 2.0 * 1.5


def test_a_hang_that_resolved_itself_is_ignored(rank: Rank) -> None:
    for number in range(WARM_UP + ENOUGH):
        rank.section("step", 300 if number == WARM_UP + 5 else 1.0)
    seen = rank.seen("step")
    assert seen is not None
    assert seen.count == ENOUGH
    assert seen.usual_s < 2


def test_one_outlier_in_a_hundred_is_ignored_but_not_two(rank: Rank) -> None:
    for number in range(WARM_UP + 199):
        rank.section("step", 100 if number in (50, 60) else 0.1)
    seen = rank.seen("step")
    assert seen is not None
    assert seen.usual_s > 100
    rank.section("step", 0.1)
    seen = rank.seen("step")
    assert seen is not None
    assert seen.usual_s == pytest.approx(0.54)


def test_failed_sections_and_pauses_are_excluded(rank: Rank) -> None:
    for _ in range(WARM_UP + 2):
        rank.section("step", 1.0)
    before = rank.seen("step")
    rank.section("step", 500, ValueError())
    after = rank.seen("step")
    assert before is not None
    assert after is not None
    assert after.usual_s == before.usual_s
    rank.page.words[W_RESUMED] = rank.page.words[W_LEFT]
    rank.section("step", 500)
    after = rank.seen("step")
    assert after is not None
    assert after.usual_s == before.usual_s


def test_between_sections_the_longest_time_counts_to_the_very_end(rank: Rank) -> None:
    for _ in range(WARM_UP + 30):
        rank.section("step", 0.1)
        rank.outside(3)
    rank.section("step", 0.1)
    assert rank.seen(OUTSIDE) == SeenTime(OUTSIDE, ENOUGH, 3.0, 3.0)
    end = rank.page.words[W_LEFT] + 50 * SECOND
    assert rank.seen(OUTSIDE) == SeenTime(OUTSIDE, ENOUGH, 3.0, 3.0), "it was interrupted"
    assert rank.seen(OUTSIDE, end) == SeenTime(OUTSIDE, ENOUGH, 50.0, 3.0), "it has returned"


def test_checkpointing_sections_alone_yield_no_out_of_section_time(rank: Rank) -> None:
    for _ in range(30):
        rank.section("checkpointing", 2.0)
        rank.outside(100)
    assert rank.seen("checkpointing") is not None
    assert rank.seen(OUTSIDE) is None


def test_heartbeats(rank: Rank) -> None:
    words = rank.page.words
    words[W_WATCHED] = 100 * SECOND
    for at in (130, 135, 141):
        note_heartbeat(words, words[W_WATCHED], at * SECOND)
    assert rank.seen(BETWEEN_HEARTBEATS) == SeenTime(BETWEEN_HEARTBEATS, 3, 6.0, 30.0)


def test_times_go_on_from_round_to_round_as_long_as_the_work_is_the_same(rank: Rank) -> None:
    rank.section("step", 9)
    rank.page.begin_round(1, Settings(), 4)
    assert rank.seen("step") is not None
    rank.page.begin_round(2, Settings(), 3)
    assert seen_times(rank.page) == (3, ())
