"""Which steps are saved because the next one evaluates, and that such a checkpoint is in no other's way."""

import math
import os
import signal
import sys
from types import SimpleNamespace

import pytest

from perdure.checkpoint_io.save_plan import SaveReason
from perdure.checkpoint_io.saving import staging
from perdure.checkpoint_io.saving.cadence import Cadence
from perdure.checkpoint_io.saving.precautions import NO_WORK, Precautions
from perdure.checkpoint_io.writer.messages import WriteSave
from perdure.checkpoint_io.writer.process import ShardWriter
from perdure.protocol.checkpoints import SaveId, Tier

from .saving_ranks import DEADLINE_S, state_of, stopped
from .saving_ranks import ranks as ranks

SAVE = 1
EVALUATION = 2


def saved_steps(schedule, *, steps=60, step_s=30.0, stall_s=2.0):
    """Train two ranks, of which only the second has the long work. schedule: maps a step to its kind and its time."""
    now = 0.0
    quiet = Precautions(lambda: now)
    busy = Precautions(lambda: now)
    saved = []
    for step in range(1, steps + 1):
        now += step_s
        next_work, _ = schedule.get(step + 1, (NO_WORK, 0))
        maxima = list(map(max, quiet.vote(NO_WORK, objects=False), busy.vote(next_work, objects=False)))
        quiet.agree(step, maxima)
        busy.agree(step, maxima)
        quiet.note_boundary()
        now += schedule.get(step, (NO_WORK, 0))[1]
        busy.note_boundary()
        assert quiet.due_step == busy.due_step
        if busy.due_step == step:
            saved.append(step)
            now += stall_s
            quiet.note_save(stall_s / 2, stores_work=True)
            busy.note_save(stall_s, stores_work=True)
    return saved


def every(interval, kind, seconds):
    return dict.fromkeys(range(interval, 61, interval), (kind, seconds))


def test_each_long_evaluation_has_a_precaution():
    assert saved_steps(every(20, EVALUATION, 180)) == [19, 39, 59]


def test_only_the_first_brief_evaluation_has_one():
    assert saved_steps(every(5, EVALUATION, 1)) == [4]


def test_brief_saves_do_not_hide_long_evaluations():
    assert saved_steps(every(5, SAVE, 0.1) | every(30, EVALUATION, 180)) == [4, 29, 59]


def test_an_evaluation_in_every_step_slows_the_job_by_at_most_a_hundredth():
    saved = saved_steps(every(1, EVALUATION, 60))
    assert 2.0 * len(saved[1:]) <= 0.01 * 60 * (30 + 60)


def test_a_save_that_blocks_for_minutes_does_not_pay():
    assert saved_steps(every(5, SAVE, 60) | every(8, EVALUATION, 180), steps=10, stall_s=300) == [4]


def test_one_ranks_objection_counts_for_all():
    precautions = Precautions()
    precautions.agree(1, precautions.vote(EVALUATION, objects=True))
    assert precautions.due_step is None


def is_agreed(saver, step):
    saver.precautions.begin_round()
    saver.precautions.agree(step, saver.vote_on_precaution(EVALUATION))
    return saver.needs_precaution(step)


def test_a_step_that_is_stored_anyway_needs_none(tmp_path, ranks):
    rank = ranks(tmp_path, save_interval=4, local=str(tmp_path / "local"), non_persistent_save_interval=3)
    assert not is_agreed(rank.saver, 4)
    assert is_agreed(rank.saver, 3)
    saving = rank.saver.save(3, state_of(3), is_precaution=True)
    assert saving.tiers == {Tier.LOCAL, Tier.DURABLE}
    assert saving.wait(DEADLINE_S)
    assert all(report.is_precaution for report in rank.reports)


def test_a_write_is_retried_although_a_precaution_is_waiting(tmp_path):
    def task(step, reason):
        order = WriteSave(SaveId(step, 1, 0), 0, 1, 1, 0, 0.0, 1.0, (), None, str(tmp_path), reason=reason)
        return SimpleNamespace(order=order, dropped=False)

    writer = ShardWriter(None, None, None)
    failing = task(10, SaveReason.INTERVAL)
    writer._queues[Tier.DURABLE].append(task(14, SaveReason.PRECAUTION))
    assert writer._wait_to_retry(failing, 0.0, math.inf) is None
    writer._queues[Tier.DURABLE].append(task(20, SaveReason.INTERVAL))
    assert "superseded by step 20" in writer._wait_to_retry(failing, 0.0, math.inf)


def test_a_pause_that_would_pass_the_deadline_is_shortened(tmp_path, monkeypatch):
    order = WriteSave(SaveId(10, 1, 0), 0, 1, 1, 0, 0.0, 1.0, (), None, str(tmp_path))
    failing = SimpleNamespace(order=order, dropped=False)
    writer = ShardWriter(None, None, None)
    pauses = []
    monkeypatch.setattr(writer._changed, "wait_for", lambda _, pause_s: pauses.append(pause_s))
    monkeypatch.setattr(sys.modules[ShardWriter.__module__], "monotonic", lambda: 100.0)
    assert writer._wait_to_retry(failing, 30.0, due=120.0) is None
    assert "expires before the next try" in writer._wait_to_retry(failing, 30.0, due=100.5)
    assert pauses == [10.0]


def test_an_automatic_interval_does_not_wait_for_a_precaution(tmp_path, ranks, monkeypatch):
    awaited = []
    monkeypatch.setattr(Cadence, "called", lambda self, save, now: awaited.append(save.step))
    rank = ranks(tmp_path, save_interval="auto")
    assert rank.saver.save(1, state_of(1)).wait(DEADLINE_S)
    assert rank.saver.save(2, state_of(2), is_precaution=True).wait(DEADLINE_S)
    assert awaited == [1]


@pytest.mark.slow
def test_a_periodic_checkpoint_is_not_skipped_for_a_precaution(tmp_path, ranks, monkeypatch):
    rank = ranks(tmp_path, save_interval=2)
    rank.saved(2, state_of(2))
    writer = rank.writer_pid()
    acquire = staging.Staging.acquire

    def continue_writer_if_waiting(self, limit_s):
        if limit_s and self.is_busy:
            os.kill(writer, signal.SIGCONT)
        return acquire(self, limit_s)

    monkeypatch.setattr(staging.Staging, "acquire", continue_writer_if_waiting)
    with stopped(writer):
        assert rank.saver.save(4, state_of(4)) is not None
        rank.saver.save(5, state_of(5), is_precaution=True)
        assert not is_agreed(rank.saver, 7)
        saving = rank.saver.save(6, state_of(6))
    assert saving.wait(DEADLINE_S)
    assert not saving.failures
