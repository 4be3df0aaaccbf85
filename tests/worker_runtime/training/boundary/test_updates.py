"""The recorded state of an integration, with a framework that is only a counter."""

from types import SimpleNamespace

from perdure.worker_runtime.rank.rescue.boundary_cost import is_too_slow
from perdure.worker_runtime.rank.rescue.snapshot import Snapshots
from perdure.worker_runtime.rank.rescue.updates import Updates
from perdure.worker_runtime.training.boundary.updates import SourceState, StateParts


class Source:
    def __init__(self, position, step):
        self.position = position
        self.step = step

    def parts(self):
        return StateParts({}, {"position": self.position}, {"step": self.step})

    def assemble(self, parts, random):
        return parts.own | parts.shared


def test_a_replica_assembles_what_a_dead_rank_had_at_its_boundary():
    backup = Snapshots().take(SourceState(Source(11, 1)).entries()).tree()
    assert SourceState(Source(0, 2)).assemble(backup) == {"position": 11, "step": 1}


def test_a_state_that_cannot_be_recorded_ends_the_rescues_and_not_the_training():
    refusals = []
    state = SourceState(Source(lambda: None, 1))
    assert Updates(SimpleNamespace(refuse=refusals.append, world_size=1)).take_snapshot(state).tree() == {}
    assert "cannot be recorded in every step" in refusals[0]
    assert [is_too_slow(*each) for each in ((0.005, 0.01), (0.02, 0.2), (0.02, 2))] == [False, True, False]
