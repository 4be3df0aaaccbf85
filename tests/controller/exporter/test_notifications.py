"""Which notifications a job calls for, and how their rate is limited."""

from math import inf

from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from perdure.controller.exporter.notifications import MAX_EVENTS, JobEvent, NotificationFinder, UnsentEvents, message
from perdure.controller.model.types import Health, HealthState

from ...mentions import Mentions
from ..synthetic_history import START, running


def names(events):
    return [each.event for each in events]


def test_an_incident_is_reported_once_when_the_ranks_are_back_and_the_end_follows(tmp_path):
    past, finder = running(tmp_path), NotificationFinder(START - 1, is_first=False)
    past.trained(0, range(1, 8))
    past.failed(0, 1, message="ValueError: boom\x1b[2J")
    assert finder.news(past.model()) == []
    past.gathered(0, 0, 1, 2)
    past.entered(1, 0, 1, 2)
    (incident,) = finder.news(past.model())
    first, second = message(past.model(), [incident], 0)["text"].splitlines()
    assert first.startswith("perdure job llama: ")
    assert second.startswith("- incident: rank 1 on n0: ValueError: boom\\x1b[2J")
    assert second == Mentions("step 7", "0.010 s", "unknown number of steps", "Action: read")
    past.complete(1)
    assert (names(finder.news(past.model())), finder.news(past.model())) == (["completed"], [])


def test_a_restart_that_hangs_does_not_hold_back_its_incident(tmp_path):
    past, finder = running(tmp_path), NotificationFinder(START - 1, is_first=False)
    past.failed(0, 1)
    past.wait(10)
    assert names(finder.news(past.model())) == ["incident"]


def test_two_exporters_share_the_incidents_at_a_failover(tmp_path):
    past, old = running(tmp_path), NotificationFinder(START - 1, is_first=True)
    past.recover(0)
    past.wait(1)
    new, taken_at = NotificationFinder(past.wall, is_first=False), past.wall + 0.1
    past.opened(taken_at)
    past.attached()
    past.recover(1, message="ValueError: second")
    (first,), (failover, second) = old.last_news(past.model(), taken_at), new.news(past.model())
    assert ("boom" in first.text, failover.event, "second" in second.text) == (True, "failover", True)


def test_the_next_attempt_reports_an_attempt_that_was_lost(tmp_path):
    running(tmp_path / "attempt-1").trained(0, range(1, 5))
    model = running(tmp_path, START + 500, attempt=2).model()
    (lost,) = NotificationFinder(START + 499, is_first=True).news(model)
    assert "lost without an exit status" in lost.text
    assert NotificationFinder(START + 499, is_first=False).news(model) == []


def test_changes_of_health_are_reported_once_and_a_brief_degradation_is_not(tmp_path):
    model, finder = running(tmp_path).model(), NotificationFinder(START, is_first=True)
    states = "starting healthy degraded healthy degraded degraded degraded stalled stalled recovering healthy healthy"
    found = [
        names(finder.news(replace(model, now=START + 6 * place, health=Health(HealthState(state)))))
        for place, state in enumerate(states.split())
    ]
    assert found == [[], ["started"], [], [], [], [], ["degraded"], ["stalled"], [], [], ["healthy"], []]


@given(st.lists(st.tuples(st.integers(0, 40), st.integers(0, 25), st.integers(0, 3), st.booleans())))
def test_the_outbox_keeps_its_rate_and_accounts_for_every_event(script):
    outbox, now, added, accounted, sent_at = UnsentEvents(60), 0, 0, 0, -inf

    def add(count):
        nonlocal added
        outbox.add(JobEvent("incident", number, "") for number in range(added, added + count))
        added += count

    for pause, before, meanwhile, succeeds in [*script, (60, 0, 0, True)]:
        now += pause
        add(before)
        if outbox.due_at <= now:
            assert now - sent_at >= 60
            sent_at, (events, omitted) = now, outbox.take(now)
            assert 0 < len(events) <= MAX_EVENTS
            assert [each.time for each in events] == list(range(accounted + omitted, added))
            add(meanwhile)
            if succeeds:
                outbox.delivered()
                accounted += len(events) + omitted
    assert (accounted, outbox.due_at) == (added, inf)
