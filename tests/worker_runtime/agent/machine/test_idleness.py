"""When an agent reports that the ranks of an unmodified script make no progress."""

import pytest

from perdure.worker_runtime.agent.machine.idleness import Idleness, RankSample

IDLE = RankSample((1,), step=5)


def reports(ranks_at, seconds=100, *, soft_is_set=False):
    idleness = Idleness("n0", 0, 0.0)
    return {
        now: idleness.report
        for now in range(seconds)
        if idleness.sample(dict(enumerate(ranks_at(now))), now, 40.0, soft_is_set=soft_is_set)
    }


def test_a_stall_is_reported_when_it_begins_doubles_and_ends():
    sent = reports(lambda now: [IDLE, RankSample((now > 70,), step=5)])
    assert {now: (each.level, each.is_timed_out) for now, each in sent.items()} == {
        30: (1, False),
        60: (2, False),
        71: (0, False),
    }


@pytest.mark.parametrize("other", [lambda now: RankSample((now,)), lambda now: RankSample(None)])
def test_one_rank_that_works_or_is_not_observed_prevents_a_stall(other):
    assert reports(lambda now: [IDLE, other(now)], soft_is_set=True) == {}


def test_long_steps_get_more_time():
    assert list(reports(lambda now: [IDLE._replace(step_s=30.0)], 200)) == [150]


@pytest.mark.parametrize(
    ("rank", "times"), [(IDLE, [40]), (IDLE._replace(step=-1), []), (IDLE._replace(has_own_timeouts=True), [])]
)
def test_the_users_timeout_applies_after_the_first_step(rank, times):
    sent = reports(lambda now: [rank], 50, soft_is_set=True)
    assert [now for now, each in sent.items() if each.is_timed_out] == times


def test_a_rank_must_stay_stopped_without_a_break():
    sent = reports(lambda now: [RankSample(None, is_stopped=now != 30)])
    assert [now for now, each in sent.items() if each.overdue] == [71]


def test_a_suspension_of_the_agent_does_not_count():
    idleness = Idleness("n0", 0, 0.0)
    assert not any(idleness.sample({0: IDLE}, now, 40.0, soft_is_set=True) for now in (1.0, 2.0, 1000.0))
