"""The update blocks of an integration, with a framework that is only a counter."""

from contextlib import contextmanager
from types import SimpleNamespace

import torch

from perdure.worker_runtime.rank.rescue.boundary_cost import is_too_slow
from perdure.worker_runtime.rank.rescue.snapshot import Snapshots
from perdure.worker_runtime.rank.rescue.updates import Updates
from perdure.worker_runtime.training.boundary.updates import MarkedUpdates, StateParts


class Rank:
    """A round and an adapter in one. All ranks have the same generators, as after `transformers.set_seed`."""

    def __init__(self, rank):
        self.step, self.position, self.trees, self.torn = 0, 10 * rank, [], []
        self.updates = MarkedUpdates(SimpleNamespace(rank=rank, world_size=1, update=self.update))

    @contextmanager
    def update(self, step, state):
        try:
            yield
        except RuntimeError:
            self.torn.append(step)
            raise
        self.trees = [Snapshots().take(state()).tree()]

    def parts(self):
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


def test_a_replica_assembles_what_a_dead_rank_had_at_its_boundary():
    dead = Rank(1).train(lambda rank: setattr(rank, "position", 11))
    assert Rank(0).train().updates.assemble(*dead.trees) == {"position": 11, "step": 1}


def test_a_block_that_misses_its_boundary_is_torn():
    rank = Rank(0).train(lambda rank: rank.updates.abandon()).train(lambda rank: setattr(rank, "step", 7))
    assert (rank.torn, rank.trees) == ([1, 2], [])


def test_a_state_that_cannot_be_recorded_ends_the_rescues_and_not_the_training():
    rank, refusals = Rank(0).train(), []
    rank.position = lambda: None
    assert Updates(SimpleNamespace(refuse=refusals.append)).take_snapshot(rank.updates).tree() == {}
    assert "cannot be recorded in every step" in refusals[0]
    assert [is_too_slow(*each) for each in ((0.005, 0.01), (0.02, 0.2), (0.02, 2))] == [False, True, False]
