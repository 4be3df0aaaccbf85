"""Goodput, the cost of incidents and lost steps, against a stopwatch that the test keeps itself."""

import tempfile
from collections import Counter
from itertools import pairwise
from pathlib import Path

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from perdure.controller.core.job import Job
from perdure.controller.core.state.events import StopAsked
from perdure.controller.history.attempt import AttemptHistory
from perdure.controller.history.records import HistoryRecord, ProgressSample
from perdure.controller.model.build import build_model
from perdure.controller.model.types import MAX_POINTS, Part
from perdure.protocol.faults import DEVICE_FAULT, FaultKind
from perdure.protocol.messages.controller_agent import SlotPhase
from perdure.protocol.reports.round_progress import RoundProgress

from ..synthetic_history import START, running


@pytest.fixture
def past(tmp_path):
    return running(tmp_path)


def seconds(model):
    return {part.value: round(each, 1) for part, each in model.goodput.seconds.items() if each >= 0.05}


def requeue(past, after, **options):
    """Archive the attempt, and start the next one `after` seconds later."""
    attempt = past.read().header.attempt
    (past.path / f"attempt-{attempt}").mkdir()
    (past.path / "history").rename(past.path / f"attempt-{attempt}" / "history")
    return running(past.path, past.wall + after, attempt=attempt + 1, **options)


def test_a_trainer_with_its_own_checkpoints(past):
    past.wait(3.0)
    past.trained(0, range(1, 56))
    past.recover(step=55, after=0.5)
    past.wait(4.0)
    past.trained(1, range(51, 70))
    model = past.model()
    assert seconds(model) == {"productive": 69.0, "recomputed": 5.5, "setup": 7.0, "waiting": 0.5}
    (incident,), (rollback,) = model.incidents, model.rollbacks
    assert (incident.lost_steps, incident.is_open, rollback.from_step, rollback.to_step) == (5, False, 55, 50)
    assert (incident.restart_s, incident.cost_s) == pytest.approx((0.01, 9.01), abs=1e-3)


def test_a_hang_costs_from_the_last_progress(past):
    past.trained(0, range(1, 21))
    past.failed(0, 1, after=60.0, step=20, kind=FaultKind.SOFT_HANG, stale_s=60.0)
    past.tick(5.0)
    past.gathered(0, 0, 1, 2)
    past.entered(1, 0, 1, 2)
    past.trained(1, range(11, 31))
    model = past.model()
    assert seconds(model) == {"productive": 30.0, "recomputed": 10.0, "detection": 60.0, "restart": 5.0, "waiting": 0.5}
    assert model.incidents[0].cost_s == pytest.approx(75.0, abs=0.05)


def test_a_hang_still_costs_its_wait_if_a_health_check_finds_the_broken_gpu(past):
    past.trained(0, range(1, 21))
    past.failed(0, 1, after=20.0, step=20, kind=FaultKind.SOFT_HANG, stale_s=20.0)
    past.tick(5.0)
    past.recover(0, after=0.0, step=20, kind=FaultKind.HEALTH_CHECK, error=DEVICE_FAULT)
    model = past.model()
    assert (model.incidents[0].kind, seconds(model)["detection"]) == ("health_check", 20.0)


def test_pings_of_every_tenth_step(past):
    past.trained(0, range(10, 80, 10))
    past.recover(step=70, after=0.0)
    past.trained(1, range(60, 100, 10))
    model = past.model()
    assert (model.incidents[0].lost_steps, seconds(model)["recomputed"], seconds(model)["productive"]) == (20, 20, 90)


def test_overlapping_incidents_count_no_second_and_no_step_twice(past):
    past.trained(0, range(1, 21))
    past.recover(0, step=20, after=0.0)
    past.recover(1, step=-1, after=2.0, error="OSError")  # during the restore
    past.trained(2, range(11, 15))
    past.recover(2, step=14, after=0.0, error="IOError", place="other.py:1")
    past.tick(1.0)
    past.entered(3, 0, 1, 2, after=0.0)
    assert past.model().incidents[-1].is_open
    past.trained(3, range(11, 26))
    incidents = past.model().incidents
    assert [each.lost_steps for each in incidents] == [10, 0, 4]
    assert [each.cost_s for each in incidents] == pytest.approx([2.0 + 10.0, 0.0, 1.0 + 4.0], abs=0.05)
    assert not any(each.is_open for each in incidents)


def test_without_pings_the_training_time_is_unknown(past):
    past.recover(step=-1, after=50.0)
    past.complete(1, step=-1, after=20.0)
    model = past.model()
    (incident,) = model.incidents
    assert (model.goodput.ratio, incident.cost_s, incident.lost_steps, model.step) == (None, None, None, None)
    assert seconds(model)["unknown"] == 70.0


def test_checkpoint_stalls_and_a_freeze_are_not_productive(past):
    past.trained(0, range(1, 11))
    past.wait(4.0)
    past.trained(0, range(11, 21), checkpoint_s=4.0)
    past.wait(105.0)
    past.trained(0, range(21, 31), checkpoint_s=4.0, stalled_s=105.0)
    past.wait(100.0)  # an evaluation
    past.trained(0, range(31, 41), checkpoint_s=4.0, stalled_s=105.0)
    assert seconds(past.model()) == {"productive": 140.0, "checkpoint": 4.0, "unknown": 105.0, "waiting": 0.5}


def test_a_stall_that_is_reported_late_or_corrected_counts_once(past):
    past.trained(0, range(1, 11))
    past.wait(12.0)
    past.trained(0, range(11, 12))
    past.trained(0, range(12, 15), stalled_s=12.0)
    past.trained(0, range(15, 18), 2.0, stalled_s=15.0)
    past.trained(0, range(18, 25), 2.0, stalled_s=12.0)  # the slower steps have become the usual ones
    assert seconds(past.model()) == {"productive": 34.0, "unknown": 12.0, "waiting": 0.5}


def test_waiting_for_the_evaluation_on_another_node_is_no_stall(past):
    for step in range(1, 21):
        past.wait(9.0 if step == 10 else 0.0)
        past.trained(0, range(step, step + 1))
        report = RoundProgress(0, step, 1, past.wall - past._first_pings[0][0], 0.0, 1, stalled_s=9.0 * (step >= 10))
        past.store(past.progress.report("n1", report, 0.0, past.wall))
    assert seconds(past.model()) == {"productive": 29.0, "waiting": 0.5}


def test_long_stalls_in_the_histories_of_earlier_releases_stay_unknown(past):
    began = past.wall
    pings = ((1, 1.0, 0.0), (2, 2.0, 0.0), (3, 3.0, 0.0), (4, 54.0, 50.0), (5, 55.0, 50.0))
    past.store([ProgressSample(began + s, 0, step, began + 1, 1, 1, idle_s=idle_s) for step, s, idle_s in pings])
    assert seconds(past.model()) == {"productive": 5.0, "unknown": 50.0, "waiting": 0.5}


def test_steps_that_restart_in_each_epoch_are_not_recomputed(past):
    for _ in range(3):
        past.trained(0, range(1, 11))
    assert seconds(past.model()) == {"productive": 30.0, "waiting": 0.5}


def test_goodput_runs_across_requeues(past):
    past.trained(0, range(1, 31))
    past.write(StopAsked(143, "SIGTERM"))
    past.write(StopAsked(143, "SIGTERM"))
    for index in range(3):
        past.died(0, index, code=-15, after=0.0)
    assert past.read().end.code == 143
    second = requeue(past, 600.0)
    second.trained(0, range(21, 41))
    third = requeue(second, 300.0)  # the second attempt was killed as a whole
    third.trained(0, range(36, 51))
    model = third.model()
    assert seconds(model) == {"productive": 50.0, "recomputed": 15.0, "waiting": 841.5, "unknown": 60.0}
    assert [(each.from_step, each.to_step) for each in model.rollbacks] == [(30, 20), (40, 35)]
    (lost,) = model.incidents
    assert (lost.kind, lost.attempt, lost.lost_steps, round(lost.cost_s, 1)) == ("attempt_lost", 2, 5, 305.5)


def test_a_completed_job_is_not_part_of_the_next_one_in_its_directory(past):
    past.trained(0, range(1, 31))
    past.complete(0, step=30)
    again = requeue(past, 1000.0)
    again.trained(0, range(1, 11))
    assert seconds(again.model()) == {"productive": 10.0, "waiting": 0.5}


def test_a_long_round_has_a_bounded_number_of_points(past):
    past.trained(0, range(1, 5001), step_s=61.0)
    progress = past.model().progress
    assert len(progress) <= MAX_POINTS + 2
    assert (progress[0].step, progress[-1].step) == (1, 5000)


ROUNDS = st.tuples(
    st.floats(0, 20), st.integers(2, 40), st.integers(0, 30), st.sampled_from(["fault", "hang", "failover", "requeue"])
)


def play(folder, rounds, step_s):
    """Record a job, and return it with the seconds that it has really spent on each part."""
    past, spent = running(folder, num_in_job_restarts=None), Counter(waiting=0.5)
    index = step = highest = 0
    for number, (setup_s, steps, back, end) in enumerate(rounds):
        past.wait(setup_s)
        past.trained(index, range(step + 1, step + steps + 1), step_s)
        new = max(step + steps - max(highest, step), 0)
        spent.update(setup=setup_s, productive=new * step_s, recomputed=(steps - new) * step_s)
        step += steps
        highest = max(highest, step)
        if number == len(rounds) - 1:
            break
        if end == "requeue":
            past, index = requeue(past, 200.0, num_in_job_restarts=None), 0
            spent.update(unknown=60.0, waiting=140.5)
        else:
            if end == "failover":
                past.opened()
                past.attached(after=0.0, phase=SlotPhase.RUNNING, round=index)
            hang = {"kind": FaultKind.SOFT_HANG, "stale_s": 9.0} if end == "hang" else {}
            past.failed(index, 1, after=9.0 if hang else 0.0, step=step, place=f"train.py:{number}", **hang)
            past.tick(5.0)
            past.gathered(index, 0, 1, 2, after=0.0)
            past.tick(11.0)  # longer than any backoff
            past.entered(index := index + 1, 0, 1, 2, after=0.0)
            spent.update(detection=9.0 if hang else 0.0, restart=16.0)
        step = max(step - back, 0)
    return past, spent


@settings(max_examples=40, deadline=None)
@given(st.lists(ROUNDS, min_size=1, max_size=6), st.floats(0.01, 30), st.randoms(use_true_random=False))
def test_the_parts_match_a_stopwatch_and_always_add_up_to_the_wall_time(rounds, step_s, chance):
    with tempfile.TemporaryDirectory() as folder:
        past, spent = play(Path(folder), rounds, step_s)
        goodput = past.model().goodput
        files = [*sorted(Path(folder).glob("attempt-*/history/1.jsonl")), past.path / "history" / "1.jsonl"]
        stored = [msgspec.json.Decoder(HistoryRecord).decode_lines(file.read_bytes()) for file in files]
    assert goodput.wall_s == pytest.approx(past.wall - START)
    assert goodput.seconds == pytest.approx({part: spent[part.value] for part in Part}, abs=0.05)

    # The sum also holds if records are missing and clocks jump.
    attempts = []
    for header, *records in stored:
        attempts.append(AttemptHistory(Path(), msgspec.structs.replace(header, at=header.at + chance.uniform(-99, 99))))
        for record in (each for each in records if chance.random() < 0.8):
            attempts[-1].add(msgspec.structs.replace(record, at=record.at + chance.choice([0, 0, 0, -50, 500])))
    goodput = build_model(attempts, past.wall).goodput
    assert sum(goodput.seconds.values()) == pytest.approx(goodput.wall_s)
    assert min(goodput.seconds.values()) >= 0
    assert all(one.until == other.began for one, other in pairwise(goodput.spans))
    assert sum(span.until - span.began for span in goodput.spans) == pytest.approx(goodput.wall_s)


def test_training_before_a_lost_journal_is_not_counted_as_waiting(past):
    past.trained(0, range(1, 21))
    past.store(past.progress.flush())
    past.job = Job()
    past.opened(past.wall + 2.0)
    past.attached()
    assert (seconds(past.model())["productive"], seconds(past.model())["waiting"]) == (20.0, 0.5)
