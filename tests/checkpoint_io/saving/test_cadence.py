"""Scheduling the next checkpoint from one rank's measurements, with a simulated clock."""

from itertools import pairwise

import pytest

from perdure.checkpoint_io.saving.cadence import Cadence, DueStep, LocalCadence
from perdure.checkpoint_io.saving.interval import FIRST_STEPS
from perdure.checkpoint_io.saving.measurements import CopyKind, Measurements
from perdure.protocol.checkpoints import SaveId
from perdure.protocol.reports.standby import FaultRate, StandbyHistory


class Training:
    """One rank with steps of `step_s`, whose checkpoints block for `held_s` and are durable after `save_s`."""

    def __init__(self, save_s, *, held_s=0.0, rate=None, is_local=False, continuous=True):
        self.notes = []
        self.measurements = Measurements()
        self.kind = CopyKind.LOCAL if is_local else CopyKind.DURABLE
        self.cadence = Cadence(self.measurements, self._note, continuous=continuous)
        if is_local:
            self.cadence = LocalCadence(self.measurements, self._note)
        self.save_s, self.held_s, self.step_s, self.slowdown_s = save_s, held_s, 1.0, 0.0
        self.is_written = True
        self.saves = []
        self.step, self.now = 0, 0.0
        self._history = StandbyHistory(8, rate or FaultRate())
        self.begin_round()

    def _note(self, level, text):
        self.notes.append(text)

    def begin_round(self):
        self._writing = {}
        self.measurements.begin(self._history)
        self.cadence.begin(self.step + 1)
        self.due = DueStep(self.step + self.cadence.first_steps)

    def run(self, until):
        while self.step < until:
            self.step += 1
            self.now += self.step_s + self.slowdown_s * bool(self._writing)
            for save in [save for save, done in self._writing.items() if done <= self.now]:
                self.cadence.settled(save, self._writing.pop(save), written=self.is_written)
            if step_s := self.measurements.end_step(self.step, self.now):
                self.cadence.passed(step_s)
            if self.step == self.due.step:
                saved, self.due = self.due.saved, self.cadence.after(self.due, self.now, 8)
                if saved:
                    self._save(SaveId(self.step, 1, 0))
        return self.saves

    def _save(self, save):
        assert len(self._writing) < 2, "there are two buffers"
        self.measurements.note_copy(save.step, self.kind)
        self.cadence.called(save, self.now)
        self.saves.append(save.step)
        self._writing[save] = self.now + self.save_s
        self.measurements.note_wait(self.held_s)
        self.now += self.held_s


def test_checkpoints_follow_each_other_after_the_first_is_durable() -> None:
    training = Training(100.0)
    first, second, *others = training.run(1000)
    assert first == FIRST_STEPS
    assert 100 <= second - first <= 130, "looked for now and then"
    assert {after - before for before, after in zip([second, *others], others, strict=False)} == {100}
    assert len(training.notes) == 1
    assert training.notes[0].startswith("save_interval: 10 -> 100 steps, because a checkpoint is written in ")


def test_a_fluctuating_interval_does_not_flood_the_log(monkeypatch) -> None:
    training = Training(0.5)
    training.run(FIRST_STEPS + 1)
    intervals = []
    for number in range(300):
        monkeypatch.setattr(Cadence, "_step_s", 0.25 if number % 2 else 0.1)
        training.run(training.due.step)
        intervals.append(training.cadence.steps)
    assert sum(before != after for before, after in pairwise(intervals)) > 250
    assert 2 <= len(training.notes) <= 1 + training.now / 60
    reported = [note.split(" steps")[0].removeprefix("save_interval: ").split(" -> ") for note in training.notes]
    assert [after for _, after in reported[:-1]] == [before for before, _ in reported[1:]]


def test_a_skipped_checkpoint_does_not_stop_the_schedule() -> None:
    training = Training(0.5)
    training.is_written = False
    assert training.run(40) == [10, 21, 32]


def test_suddenly_slower_checkpoints_find_a_free_buffer() -> None:
    training = Training(20.0)
    training.run(200)
    assert training.cadence.steps == 20
    training.save_s = 300.0
    training.run(2000)  # which checks for that
    assert training.cadence.steps >= 300


def test_slower_steps_count_as_checkpoint_cost() -> None:
    found = []
    for slowdown_s in (0.0, 0.5):
        training = Training(10.0, held_s=0.01, rate=FaultRate(100, 1e6), continuous=False)
        training.slowdown_s = slowdown_s
        training.run(3000)
        found.append(training.cadence.steps)
    assert found[1] > 5 * found[0]


def local_saves(held_s: float, write_s: float, rate: FaultRate) -> list[int]:
    """Return the saved steps among 2000 of one second. The first checkpoint is slow, and a round begins at 900."""
    training = Training(write_s, held_s=0.4, rate=rate, is_local=True)
    training.run(1)
    training.held_s = held_s
    training.run(899)
    training.begin_round()
    return training.run(1999)


@pytest.mark.parametrize(("held_s", "rate"), [(0.0002, FaultRate(1, 1e5, 1)), (0.003, FaultRate(100, 5000.0, 100))])
def test_every_step_is_saved_locally_if_that_is_nearly_free_or_faults_are_frequent(held_s, rate) -> None:
    assert local_saves(held_s, 0.5, rate) == list(range(1, 2000))


def test_local_checkpoints_are_rarer_if_they_are_costly_or_slow() -> None:
    *_, before, last = local_saves(0.2, 0.5, FaultRate(1, 9000.0, 1))
    assert 50 <= last - before <= 90
    *_, before, last = local_saves(0.001, 6.5, FaultRate(1, 50.0, 1))
    assert last - before == 7


def test_a_write_that_ends_within_its_step_counts_with_that_steps_slowdown() -> None:
    cadence = LocalCadence(Measurements(), print)
    for step in range(20):
        if step % 2:
            cadence.called(SaveId(step, 1, 0), step)
            cadence.settled(SaveId(step, 1, 0), step + 0.3, written=True)
        cadence.passed(1 + 0.04 * (step % 2))
    assert cadence._slowdown_s(0.3) == pytest.approx(0.04)


def test_a_process_that_must_measure_again_keeps_every_step_meanwhile() -> None:
    training = Training(0.5, held_s=0.2, rate=FaultRate(1, 9000.0, 1), is_local=True)
    training.run(500)
    assert training.cadence.standby_steps > 1
    training.measurements.forget()
    training.begin_round()
    training.cadence.can_stand_by = True
    training.run(501)
    assert training.cadence.standby_steps == 1


@pytest.mark.parametrize("is_local", [False, True])
def test_the_interval_lasts_as_long_if_a_few_steps_take_most_of_the_time(is_local) -> None:
    intervals = []
    for step_times in ([1.0] * 10, [9.1] + [0.1] * 9):
        rate = FaultRate(100, 1e6, 100)
        training = Training(0.05, held_s=0.5, rate=rate, is_local=is_local, continuous=False)
        for step_s in step_times * 500:
            training.step_s = step_s
            training.run(training.step + 1)
        intervals.append(training.cadence.steps)
    assert intervals[1] == pytest.approx(intervals[0], rel=0.3)


def test_local_checkpoints_do_not_wait_for_rare_standby_checkpoints_to_measure_a_copy() -> None:
    training = Training(0.5, held_s=0.003, rate=FaultRate(100, 5000.0, 100), is_local=True)
    training.cadence.can_stand_by = True
    training.cadence.has_fixed_standbys = True
    assert training.run(4) == [1, 2, 3, 4]
