"""The steps for which `round.steps` expects an evaluation or the end of an epoch."""

import random

import pytest

from perdure import ResumableLoader
from perdure.worker_runtime.training.boundary.updates import LongWork
from perdure.worker_runtime.training.loop.batches import StepBatches
from perdure.worker_runtime.training.loop.long_work import Evaluations, LoopForecast


def announced(evaluations, steps):
    forecast = LoopForecast(evaluations, None, steps.start - steps.step)
    return [step for step in steps if forecast.work_after(step) is LongWork.EVALUATION]


def test_evaluations_are_expected_at_the_spacing_that_was_seen():
    evaluations = Evaluations()
    assert announced(evaluations, range(1, 20)) == []
    evaluations.note(4, ends_epoch=False)
    assert announced(evaluations, range(4, 13)) == [7, 11]
    assert announced(evaluations, range(4, 13, 2)) == [6, 10]


def test_a_new_process_needs_two_evaluations_and_repeated_steps_change_nothing():
    evaluations = Evaluations(first_step=None)
    evaluations.note(40, ends_epoch=False)
    assert announced(evaluations, range(40, 99)) == []
    for step in (50, 50, 40):
        evaluations.note(step, ends_epoch=False)
    assert announced(evaluations, range(40, 61)) == [49, 59]


def test_evaluations_after_epochs_do_not_disturb_the_others():
    evaluations = Evaluations()
    evaluations.note(4, ends_epoch=False)
    evaluations.note(7, ends_epoch=True)
    assert announced(evaluations, range(7, 15)) == [7, 11, 13]


class Stream:
    def __iter__(self):
        return iter(range(7))


@pytest.mark.parametrize(("loader", "expected"), [(range(7), [3, 7]), (Stream(), [7])])
def test_the_end_of_an_epoch_follows_from_the_length_or_the_previous_epoch(loader, expected):
    batches = StepBatches(ResumableLoader(loader), None)
    forecast = LoopForecast(Evaluations(), batches, 0)
    found = []
    for step in range(1, 9):
        batches.take(2)
        if forecast.work_after(step) is LongWork.END_OF_EPOCH:
            found.append(step)
    assert found == expected


class Packed:
    """A loader that has to pack its samples at random to know its length."""

    def __len__(self):
        random.random()
        return 4

    def __iter__(self):
        return iter(range(4))


def test_the_forecast_draws_no_random_number_after_a_resume():
    first = StepBatches(ResumableLoader(Packed()), None)
    first.take(1)
    resumed = StepBatches(ResumableLoader(Packed()), None)
    resumed.loader.load_state_dict(first.loader.state_dict())
    restored = random.getstate()
    assert resumed.take(1) == [1]
    assert random.getstate() == restored
