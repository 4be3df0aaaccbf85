"""The record keeps the arguments and the data of the launch that has trained, whatever was launched afterwards."""

import pytest

from perdure.protocol.control.script_requests import TrainingStage
from perdure.protocol.training import DataSample

from .test_training_chains import FINISHED, Element

SAMPLE, OTHER = DataSample("2 ranks", "a"), DataSample("2 ranks", "b")


def launched(stored, arguments, first_step, last_step, sample=SAMPLE):
    core = Element("", stored, arguments).open()
    core.do(TrainingStage(0, False, first_step))
    if last_step > first_step:
        core.published(last_step)
    core.do(TrainingStage(0, True, last_step, sample))
    return core.complete()


def compared(stored, arguments, **knobs):
    return Element("", stored, arguments, **knobs).open().order("n0").end_to_compare


def test_only_a_launch_with_other_arguments_compares_its_data():
    record = launched(None, "--fold 0", 0, 20).record
    end = compared(record, "--fold 1")
    assert end.step == 20
    samples = (OTHER, SAMPLE, None, DataSample("1 rank", "b"))
    assert [end.has_other_data(sample) for sample in samples] == [True, False, False, False]
    assert compared(record, "--fold 0") is None
    assert compared(record, "--fold 1", inexact_data="allow") is None
    assert compared(FINISHED, "--fold 1") is None


@pytest.mark.parametrize("last_step", [20, 30])
def test_only_a_launch_that_trains_takes_over_the_record(last_step):
    first = launched(None, "--fold 0 --lr 1", 0, 20)
    second = launched(first.record, "--fold 1 --lr 1", 20, last_step, OTHER)
    (line,) = second.logged("training")
    assert line.endswith(": --fold")
    is_idle = last_step == 20
    assert ("no step ran" in second.finished.reason) == is_idle
    assert (second.record.arguments == first.record.arguments) == is_idle
    assert (second.record.end == first.record.end) == is_idle


def test_a_sample_that_the_same_arguments_do_not_repeat_is_no_evidence():
    record = launched(None, "--fold 0", 0, 20).record
    for sample in (OTHER, SAMPLE):
        record = launched(record, "--fold 0", 20, 20, sample).record
        assert record.end.sample is None


def test_a_job_that_is_killed_after_its_last_checkpoint_records_the_end_in_its_next_attempt():
    killed = Element("", None, "--fold 0").open()
    killed.published(20)
    assert launched(killed.record, "--fold 1", 20, 20).record.end is None
    assert launched(killed.record, "--fold 0", 20, 20).record.end.sample == SAMPLE


def test_a_restart_after_the_jobs_own_last_step_is_not_refused():
    core = Element("", launched(None, "--fold 0", 0, 20).record, "--fold 1").open()
    core.do(TrainingStage(0, False, 10))
    core.published(20)
    core.restart()
    assert core.order("n0").end_to_compare is None
    core.do(TrainingStage(1, False, 20))
    core.do(TrainingStage(1, True, 20, OTHER))
    assert core.complete().ending == (0, "completed")
    assert core.record.end.sample == OTHER
