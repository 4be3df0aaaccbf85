"""Which timeout applies in each phase of a framework's training."""

from contextlib import contextmanager

import pytest

from perdure.protocol.config.given_sections import as_fields
from perdure.protocol.config.section_limits import LearnedLimits
from perdure.protocol.settings import Settings
from perdure.worker_runtime.training.boundary.phases import LONGEST_S, TrainingPhases

SETUP_S = 600


class FakeRound:
    """Lists the pauses and sections that are open."""

    def __init__(self, **settings):
        self.settings = Settings(**as_fields(settings))
        self.open = []

    @contextmanager
    def section(self, name):
        self.open.append(name)
        yield
        self.open.remove(name)

    def pause(self, *, max):
        return self.section(max)


def test_long_work_interrupts_the_section_of_a_step():
    round = FakeRound(rank_section_timeouts="setup=600,step=5,checkpointing=420,eval=77")
    phases = TrainingPhases(round)
    phases.begin_step()
    with phases.evaluating():
        assert round.open == [77]
        with phases.saving():
            assert round.open == ["checkpointing"]
        assert round.open == [77]
    assert round.open == ["step"]
    phases.end_training()
    assert round.open == [SETUP_S]


def test_an_unedited_script_has_no_timeout_outside_its_training():
    round = FakeRound()
    phases = TrainingPhases(round)
    phases.watch_only_training()
    with phases.saving():
        assert round.open == [LONGEST_S, "checkpointing"]
    phases.resume_timeouts()
    assert round.open == []
    phases.end_training()
    assert round.open == [LONGEST_S]


@pytest.mark.parametrize(("given", "sections"), [("step=180", ["step"]), ("setup=900", [])])
def test_a_given_step_timeout_applies_even_if_it_equals_the_default(given, sections):
    round = FakeRound(rank_section_timeouts=given)
    TrainingPhases(round).begin_step()
    assert round.open == sections


@pytest.mark.parametrize(
    ("given", "pauses"), [("setup=900", []), ("setup=600,step=180,checkpointing=420", [LONGEST_S])]
)
def test_the_line_of_bridges_guide_does_not_limit_the_preparations(given, pauses):
    round = FakeRound(rank_section_timeouts=given)
    TrainingPhases(round).watch_only_training()
    assert round.open == pauses


def test_a_timeout_that_an_earlier_job_has_learned_does_not_limit_the_preparations():
    round = FakeRound()
    round.settings = LearnedLimits("train.py", 1, "", limits={"setup": 90.0}).applied_to(round.settings)
    TrainingPhases(round).watch_only_training()
    assert round.open == [LONGEST_S]


@pytest.mark.parametrize(
    ("given", "earlier_s", "pauses"), [("step=9", 0, [1800]), ("step=9", 7200, [21_600]), ("setup=600", 0, [])]
)
def test_the_set_up_of_a_resume_may_take_long_but_cannot_hang_forever(given, earlier_s, pauses):
    round = FakeRound(rank_section_timeouts=given)
    TrainingPhases(round).watch_only_training(earlier_s)
    assert round.open == pauses
