"""The ranks learn which options have other values than at the training's last checkpoint, until the launch trains."""

import pytest

from perdure.protocol.control.script_requests import TrainingPhase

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


def test_the_ranks_get_the_options_with_other_values(trained):
    for _ in range(2):  # such a launch does not take over the record
        core = Element("", trained, "--fold 1 --lr 1 --evaluate").open()
        assert core.order("n0").other_options == ("--fold",)
        trained = core.record


def test_equal_and_unknown_options_are_no_obstacle(trained):
    for stored, arguments in ((trained, "--lr 1 --fold 0"), (FINISHED, "--fold 1")):
        core = launched(stored, arguments, 20, 20)
        assert core.order("n0").other_options == ()
        assert core.complete().ending == (0, Mentions("no step ran"))
        assert (core.warnings, core.finished.remarks) == ([], {})


def test_added_and_missing_options_are_no_obstacle_but_get_a_warning(trained):
    core = launched(trained, "--lr 1 --evaluate", 20, 20)
    assert core.order("n0").other_options == ()
    assert core.complete().ending == (0, Mentions("no step ran"))
    assert core.finished.remarks == {"earlier_model": Mentions("--evaluate", "--fold")}


@pytest.mark.parametrize(
    ("arguments", "compares"), [("--fold 0 --lr 1", True), ("--fold 0", False), ("--fold 0 --lr 1 --evaluate", False)]
)
def test_only_the_same_arguments_must_give_the_same_learning_rates(trained, arguments, compares):
    assert Element("", trained, arguments).open().order("n0").compares_rates == compares


def test_a_launch_that_has_trained_may_have_any_learning_rate(trained):
    core = launched(trained, "--fold 0 --lr 1", 10, 20)
    core.restart()
    assert not core.order("n0").compares_rates


def test_a_launch_that_trains_takes_over_the_record(trained):
    core = launched(trained, "--fold 1 --lr 1", 20, 30).complete()
    assert core.logged("training") == [Mentions("--fold")]
    assert (core.ending, core.finished.remarks) == ((0, "completed"), {})
    assert core.record.arguments == core.arguments


def test_a_training_that_was_killed_after_its_last_checkpoint_counts_too():
    killed = Element("", None, "--fold 0").open()
    killed.published(20)
    assert Element("", killed.record, "--fold 1").open().order("n0").other_options == ("--fold",)


def test_a_restart_after_the_jobs_own_last_step_is_not_refused(trained):
    core = launched(trained, "--fold 1", 10, 20)
    core.restart()
    assert core.order("n0").other_options == ()


def test_only_the_last_function_that_has_checkpoints_is_refused(trained):
    core = Element("", trained, "--fold 1")
    core.inventory["n0"] = [
        core.found(step, trained.attempt_ids[-1], function=index) for index, step in enumerate((20, 30))
    ]
    assert core.open().order("n0").other_options == ()
    core.next_function()
    assert core.order("n0").other_options == ("--fold",)


@pytest.mark.parametrize(("has_begun", "options"), [(True, ()), (False, ("--batch",))])
def test_a_later_function_that_trains_without_a_checkpoint_has_steps_left(has_begun, options):
    first = launched(None, "--batch 64", 0, 20)
    first.next_function()
    if has_begun:
        first.do(TrainingPhase(1, False, 0))
    assert Element("", first.record, "--batch 8").open().order("n0").other_options == options


@pytest.mark.parametrize("phase", [TrainingPhase(0, False, 0), TrainingPhase(0, True, -1, may_be_training=True)])
def test_a_later_job_knows_the_longest_set_up(phase):
    first = Element("", None, "").open()
    first.do(phase, after_s=7200.0)
    first.published(20)
    assert Element("", first.record, "").open().order("n0").longest_setup_s == pytest.approx(7200, abs=1)
