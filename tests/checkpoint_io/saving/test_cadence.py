"""Scheduling the next checkpoint from one rank's measurements, with a simulated clock."""

from itertools import pairwise

import pytest

from perdure.checkpoint_io.saving.cadence import Cadence, DueStep, LocalCadence
from perdure.checkpoint_io.saving.interval import FIRST_STEPS
from perdure.protocol.checkpoints import NO_FAULTS, FaultRate, SaveId


class Training:
    """One rank with steps of one second, whose checkpoints are durable after `save_s`."""

    def __init__(self, save_s: float, *, continuous: bool = True) -> None:
        self.notes: list[str] = []
        self.cadence = Cadence(lambda level, text: self.notes.append(text), continuous=continuous)
        self.save_s = save_s
        self.saves: list[int] = []
        self._writing: dict[SaveId, float] = {}
        self.cadence.begin(1, 1.0)

    def run(self, due: DueStep, until: int) -> DueStep:
        for step in range(due.step, until):
            for save in [save for save, done in self._writing.items() if done <= step]:
                self.cadence.settled(save, step, written=True)
                del self._writing[save]
            self.cadence.passed(float(step))
            if step == due.step:
                saved, due = due.saved, self.cadence.after(due, float(step), NO_FAULTS, 8)
                if saved:
                    self._save(SaveId(step, 1, 0))
        return due

    def _save(self, save: SaveId) -> None:
        assert len(self._writing) < 2, "there are two buffers"
        self.cadence.called(save, save.step)
        self.saves.append(save.step)
        self._writing[save] = save.step + self.save_s


def test_checkpoints_follow_each_other_after_the_first_is_durable() -> None:
    training = Training(100.0)
    training.run(DueStep(FIRST_STEPS), 1000)
    first, second, *others = training.saves
    assert first == FIRST_STEPS
    assert 100 <= second - first <= 130, "looked for now and then"
    assert {after - before for before, after in zip([second, *others], others, strict=False)} == {100}
    assert len(training.notes) == 1
    assert training.notes[0].startswith("save_interval: 10 -> 100 steps, because a checkpoint is written in ")


def test_a_fluctuating_interval_does_not_flood_the_log() -> None:
    notes: list[str] = []
    cadence = Cadence(lambda level, text: notes.append(text), continuous=True)
    cadence.called(SaveId(1, 1, 0), 0.0)
    cadence.settled(SaveId(1, 1, 0), 6.0, written=True)
    due, now, intervals = DueStep(FIRST_STEPS), 10.0, [FIRST_STEPS]
    for number in range(100):
        step_s = 3.0 if number % 2 else 1.0
        then = cadence.after(due, now, NO_FAULTS, 8)
        due, now = then, now + step_s * (then.step - due.step)
        intervals.append(cadence.steps)
    changes = sum(before != after for before, after in pairwise(intervals))
    assert changes > 50
    assert 2 <= len(notes) <= 1 + now / 60
    reported = [note.split(" steps")[0].removeprefix("save_interval: ").split(" -> ") for note in notes]
    assert [after for _, after in reported[:-1]] == [before for before, _ in reported[1:]]


def test_a_skipped_checkpoint_does_not_stop_the_schedule() -> None:
    training = Training(1.0)
    save = SaveId(10, 1, 0)
    due = training.cadence.after(DueStep(10), 10.0, NO_FAULTS, 8)
    training.cadence.called(save, 10.0)
    training.cadence.settled(save, 10.5, written=False)
    assert due == DueStep(11, saved=False)
    assert training.cadence.after(due, 11.0, NO_FAULTS, 8) == DueStep(11 + FIRST_STEPS)


def test_suddenly_slower_checkpoints_find_a_free_buffer() -> None:
    training = Training(20.0)
    due = training.run(DueStep(FIRST_STEPS), 200)
    assert training.cadence.steps == 20
    training.save_s = 300.0
    training.run(due, 2000)  # which checks for that
    assert training.cadence.steps >= 300


def test_slower_steps_count_as_checkpoint_cost() -> None:
    found: list[int] = []
    for slower_s in (0.0, 0.5):
        training = Training(1.0, continuous=False)
        cadence, now, save = training.cadence, 1.0, SaveId(10, 1, 0)
        for busy in (False, True):
            if busy:
                cadence.called(save, now)
            for _ in range(20):
                now += 1.0 + busy * slower_s
                cadence.passed(now)
        cadence.held(0.01)
        cadence.settled(save, now, written=True)
        while True:
            before = cadence.steps
            cadence.after(DueStep(41), now, FaultRate(0, 3600.0), 10_000)
            if cadence.steps == before:
                break
        found.append(cadence.steps)
    assert found[1] > 5 * found[0]


def local_saves(held_s: float, write_s: float, rate: FaultRate) -> list[int]:
    """Return the saved steps among 2000 of one second. The first checkpoint is slow, and a round begins at 900."""
    cadence, due, saves, done_at = LocalCadence(lambda level, text: None), DueStep(1), [], {}
    cadence.begin(1, 1.0)
    for step in range(1, 2000):
        for save in [save for save, at in done_at.items() if at <= step]:
            cadence.settled(save, done_at.pop(save), written=True)
        if step == 900:
            due, done_at = DueStep(step), {}
            cadence.begin(step, float(step))
        if step == due.step:
            saved, due = due.saved, cadence.after(due, float(step), rate, 8)
            if saved:
                assert len(done_at) < 2
                cadence.called(SaveId(step, 1, 0), step)
                cadence.held(held_s if saves else 0.9)
                done_at[SaveId(step, 1, 0)] = step + write_s
                saves.append(step)
    return saves


@pytest.mark.parametrize(("held_s", "rate"), [(0.0002, FaultRate(1, 1e5, 0.0)), (0.003, FaultRate(4, 200.0, 2.0))])
def test_every_step_is_saved_locally_if_that_is_nearly_free_or_faults_are_frequent(held_s, rate) -> None:
    assert local_saves(held_s, 0.5, rate) == list(range(1, 2000))


def test_local_checkpoints_are_rarer_if_they_are_costly_or_slow() -> None:
    *_, before, last = local_saves(0.2, 0.5, FaultRate(1, 9000.0, 0.0))
    assert 55 <= last - before <= 90
    *_, before, last = local_saves(0.001, 6.5, FaultRate(1, 50.0, 0.0))
    assert last - before == 7


def test_a_write_that_ends_within_its_step_counts_with_that_steps_slowdown() -> None:
    cadence, now = LocalCadence(print), 0.0
    for step in range(20):
        if step % 2:
            cadence.called(SaveId(step, 1, 0), now)
            cadence.held(0.01)
            cadence.settled(SaveId(step, 1, 0), now + 0.3, written=True)
        cadence.passed(now := now + 1 + 0.04 * (step % 2))
    assert cadence._cost(1.0, 0.3).held_s == pytest.approx(0.04)
