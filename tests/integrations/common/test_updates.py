"""What a replica may conclude about a dead rank's update, with a framework that is only a counter."""

from contextlib import contextmanager
from types import SimpleNamespace

import pytest
import torch

from perdure.integrations.common.updates import MarkedUpdates, StateParts
from perdure.worker_runtime.rescue.assembled import AssembledStates, is_too_slow
from perdure.worker_runtime.rescue.merging import CannotMerge, merged
from perdure.worker_runtime.rescue.snapshot import Snapshots


class Rank:
    """A round and an adapter in one. All ranks have the same generators, as after `transformers.set_seed`."""

    def __init__(self, rank):
        self.step, self.position, self.trees, self.torn = 0, 10 * rank, [], []
        self.updates = MarkedUpdates(SimpleNamespace(rank=rank, world_size=1, update=self.update))

    @contextmanager
    def update(self, step, state):
        before = Snapshots().take(state()).tree()
        try:
            yield
        except RuntimeError:
            self.torn.append(step)
            raise
        self.trees = [before, Snapshots().take(state()).tree()]

    def parts(self, *, is_updated):
        return StateParts({}, {"position": self.position}, {"step": self.step})

    def assemble(self, parts, random):
        return parts.own | parts.shared

    def train(self, action=lambda rank: None):
        with torch.random.fork_rng(devices=[]):
            self.updates.begin(self.step + 1, self)
            self.step += 1
            action(self)
            self.updates.end(self.step)
        return self


def rescued(dead, replica):
    return replica.updates.assemble(merged(dead.trees[0], *replica.trees))


def draw(rank):
    torch.rand(())


def test_a_dead_rank_keeps_its_own_values_and_gets_the_shared_ones():
    assert rescued(Rank(1).train(), Rank(0).train()) == {"position": 10, "step": 1}


@pytest.mark.parametrize(
    ("action", "name"),
    [
        (draw, "the random state"),
        (lambda rank: rank.updates.note_long_work(), "an evaluation or a save"),
        (lambda rank: setattr(rank, "position", 0), "the loader's position"),
    ],
)
def test_a_change_on_the_replica_is_not_assumed_for_the_dead_rank(action, name):
    dead, replica = Rank(1), Rank(0)
    dead.position = replica.position = 5
    with pytest.raises(CannotMerge, match=name):
        rescued(dead.train(), replica.train(action))


def test_a_rank_whose_callbacks_have_drawn_alone_is_not_rescued():
    with pytest.raises(CannotMerge, match="the use of random numbers"):
        rescued(Rank(0).train(draw).train(draw), Rank(1).train().train())


def test_a_block_that_misses_its_boundary_is_torn():
    rank = Rank(0).train(lambda rank: rank.updates.abandon()).train(lambda rank: setattr(rank, "step", 7))
    assert (rank.torn, rank.trees) == ([1, 2], [])


def test_a_state_that_cannot_be_recorded_ends_the_rescues_and_not_the_training():
    rank, refusals = Rank(0).train(), []
    rank.position = lambda: None
    assert AssembledStates(Snapshots(), refusals.append).take(rank.updates).tree() == {}
    assert "cannot be recorded in every step" in refusals[0]
    assert [is_too_slow(*each) for each in ((0.005, 0.01), (0.02, 0.2), (0.02, 2))] == [False, True, False]
