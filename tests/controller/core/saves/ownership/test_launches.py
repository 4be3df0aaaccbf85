"""A launch that runs no step is warned if the training's last checkpoint was saved with other arguments."""

import pytest

from perdure.protocol.control.script_requests import TrainingPhase
from perdure.protocol.remarks import Topic

from .....mentions import Mentions
from ..chains import FINISHED, Element


def launched(stored, arguments, first_step, last_step):
    core = Element("", stored, arguments).open()
    core.do(TrainingPhase(0, False, first_step))
    if last_step > first_step:
        core.published(last_step)
    core.do(TrainingPhase(0, True, last_step))
    return core


@pytest.fixture
def trained():
    return launched(None, "--fold 0 --lr 1", 0, 20).complete().record


def test_other_arguments_are_named_before_the_rest_of_the_script_and_at_the_end(trained):
    for _ in range(2):  # such a launch does not take over the record
        core = launched(trained, "--fold 1 --lr 1 --evaluate", 20, 20)
        assert core.warnings == [Mentions("earlier training's model", "(--evaluate, --fold)", "--save")]
        assert core.complete().ending == (0, Mentions("no step ran"))
        assert core.finished.remarks == {Topic.EARLIER_MODEL: Mentions("(--evaluate, --fold)")}
        trained = core.record


def test_equal_or_unknown_arguments_and_an_untrained_model_get_no_warning(trained):
    for core in (
        launched(trained, "--lr 1 --fold 0", 20, 20),
        launched(FINISHED, "--fold 1", 20, 20),
        launched(trained, "--fold 1", 0, 0),
    ):
        assert core.complete().ending == (0, Mentions("no step ran"))
        assert (core.warnings, core.finished.remarks) == ([], {})


def test_a_launch_that_trains_takes_over_the_record(trained):
    core = launched(trained, "--fold 1 --lr 1", 20, 30).complete()
    assert core.logged("training") == [Mentions("--fold")]
    assert (core.ending, core.finished.remarks) == ((0, "completed"), {})
    assert core.record.arguments == core.arguments


def test_a_training_that_was_killed_after_its_last_checkpoint_counts_too():
    killed = Element("", None, "--fold 0").open()
    killed.published(20)
    assert launched(killed.record, "--fold 1", 20, 20).warnings == [Mentions("--fold")]


def test_a_restart_after_the_jobs_own_last_step_gets_no_warning(trained):
    core = launched(trained, "--fold 1", 10, 20)
    core.restart()
    core.do(TrainingPhase(1, False, 20))
    core.do(TrainingPhase(1, True, 20))
    assert core.complete().ending == (0, "completed")
    assert (core.warnings, core.finished.remarks) == ([], {})


def test_a_later_phase_that_trains_withdraws_the_remark(trained):
    core = launched(trained, "--fold 1", 20, 20)
    core.next_function()
    core.do(TrainingPhase(1, False, 0))
    core.do(TrainingPhase(1, True, 5))
    assert core.state.training.remarks == {}


@pytest.mark.parametrize("phase", [TrainingPhase(0, False, 0), TrainingPhase(0, True, -1, may_be_training=True)])
def test_a_later_job_knows_the_longest_set_up(phase):
    first = Element("", None, "").open()
    first.do(phase, after_s=7200.0)
    first.published(20)
    assert Element("", first.record, "").open().order("n0").longest_setup_s == pytest.approx(7200, abs=1)
