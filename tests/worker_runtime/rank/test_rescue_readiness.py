"""What a rank answers when a stop asks which step it could save, and when its update waits for the interrupt."""

from types import SimpleNamespace
from unittest.mock import Mock, patch

import pytest
import torch

from perdure.protocol.settings import Settings
from perdure.worker_runtime.rank.rescue import rescue_readiness
from perdure.worker_runtime.rank.rescue.step_state import StepState
from perdure.worker_runtime.rank.rescue.updates import Updates
from perdure.worker_runtime.rank.vote.vote import Tally, Vote


class Interrupted(BaseException):
    pass


class Rank:
    """One rank, with the hooks of its round."""

    rank = 0
    world_size = 1
    node = "n0"
    lasting_obstacle = None

    def __init__(self):
        self.call = Mock(wanted=None, index=0)
        self.call.shield.side_effect = self._raise_if_wanted
        self.warn = Mock()
        self.refuse = Mock()
        self.risk = Mock()
        self.note_shield = Mock()
        self.model = torch.nn.Linear(2, 2)
        self.updates = Updates(self)
        self.answers = []
        enter = SimpleNamespace(settings=Settings(preempt_time=0.1, termination_grace_time=0.1))
        self.readiness = rescue_readiness.RescueReadiness(enter, self.call, self._step, self.answers.append)

    def _raise_if_wanted(self, *args, **kwargs):
        if self.call.wanted:
            raise Interrupted

    def _step(self):
        step = self.updates.intact_step(is_cut_short=False)
        if step is None:
            return -1
        return step.number

    def enter(self, step):
        self.updates.enter(step, StepState({"model": self.model}))

    def train(self, step):
        self.enter(step)
        self.updates.record_boundary()
        self.updates.leave_boundary()

    def answer(self):
        self.readiness.is_asked = True
        self.readiness.report()
        return self.answers[-1].step


def test_a_rank_can_save_only_from_a_boundary_until_its_state_changes():
    rank = Rank()
    rank.train(1)
    rank.enter(2)
    assert rank.answer() == -1
    rank.updates.record_boundary()
    rank.updates.leave_boundary()
    assert rank.answer() == 2
    with torch.no_grad():
        rank.model.weight.zero_()
    assert rank.answer() == -1
    rank.answer()
    assert len(rank.answers) == 3


def test_an_update_waits_for_the_interrupt_once_any_rank_has_been_asked():
    rank = Rank()
    rank.train(1)

    def interrupt(seconds):
        rank.call.wanted = "the stop"

    tally = Tally(2, 2, is_asked=True)
    with (
        patch.object(Vote, "hold", return_value=tally),
        patch.object(rescue_readiness, "sleep", interrupt),
        patch.object(rescue_readiness, "monotonic", return_value=0.0),
        pytest.raises(Interrupted),
    ):
        rank.enter(2)
    offer = rank.updates.offer(0, has_raised=False)
    assert (offer.step, offer.next_step, offer.refusal) == (1, -1, "")


def test_a_rank_waits_in_vain_only_once():
    rank = Rank()
    rank.train(1)
    assert rank.answer() == 1
    rank.train(2)
    assert rank.answer() == 2
    assert not rank.readiness.must_wait(is_any_rank_asked=True)
