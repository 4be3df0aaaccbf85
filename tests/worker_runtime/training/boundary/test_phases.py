"""Which timeout applies in each phase of a framework's training."""

from contextlib import contextmanager

from perdure.protocol.settings import Settings
from perdure.worker_runtime.training.boundary.phases import LONGEST_S, TrainingPhases

SETUP_S = 600


class FakeRound:
    """Lists the pauses and sections that are open."""

    def __init__(self, **settings):
        self.settings = Settings(**settings)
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
    phases.suspend_timeouts()
    with phases.saving():
        assert round.open == [LONGEST_S, "checkpointing"]
    phases.resume_timeouts()
    assert round.open == []
    phases.end_training()
    assert round.open == [LONGEST_S]
