"""What a healthy step pays for rescues, and that a cheap record still refuses a changed state."""

from itertools import count
from unittest.mock import MagicMock, Mock

import numpy as np
import pytest
import torch
from torch import nn

from perdure.protocol.config.knobs import parse
from perdure.protocol.messages.agent_rank import Enter
from perdure.protocol.settings import KNOBS, Settings
from perdure.worker_runtime.rank.interrupt import FunctionCall, NoAbort
from perdure.worker_runtime.rank.rescue import assembled, updates
from perdure.worker_runtime.rank.rescue.rescuing import RescueServices, Rescuing

from ....mentions import Mentions


class Rank:
    """One rank, and the state function of its integration."""

    def __init__(self, rescue="on", layers=1, **entries):
        self.model = nn.Sequential(*(nn.Linear(2, 2) for _ in range(layers)))
        self.optimizer = torch.optim.SGD(self.model.parameters(), momentum=0.9)
        self.entries = {"model": self.model, "optimizer": self.optimizer, **entries}
        self.step = 0
        self.records = 0
        self.warnings = []
        self.checkpoints = MagicMock()
        settings = Settings(rescue=parse(KNOBS["rescue"], rescue))
        enter = Enter(0, 0, 1, 0, 1, "", 0, "job", settings=settings, resume=Mock())
        services = RescueServices(Mock(), Mock(), self.warnings.append, self.checkpoints, MagicMock())
        self.rescuing = Rescuing(enter, FunctionCall(0, NoAbort(), Mock()), services, Mock(), Mock(), Mock())

    def __call__(self):
        self.records += 1
        return self.entries

    def assemble(self, entries):
        return entries

    def train(self, steps, before=id, after=id):
        for _ in range(steps):
            self.step += 1
            before(self)
            for parameter in self.model.parameters():
                parameter.grad = torch.ones_like(parameter)
            with self.rescuing.update(self.step, self):
                self.optimizer.step()
                after(self)
        return self

    @property
    def updates(self):
        return self.rescuing._updates


@pytest.mark.parametrize(
    ("rescue", "cost_s", "step_s", "gives_up"),
    [("auto", 1 / 64, 1, True), ("auto", 1 / 64, 2, False), ("auto", 1 / 128, 0.01, False), ("on", 1, 1, False)],
)
def test_auto_gives_up_above_both_limits(monkeypatch, rescue, cost_s, step_s, gives_up):
    rank = Rank(rescue)
    monkeypatch.setattr(assembled, "FREE_S", 0.01)
    monkeypatch.setattr(assembled, "monotonic", lambda: rank.step * step_s)
    monkeypatch.setattr(updates, "thread_time", count(0, cost_s).__next__)
    records = rank.train(assembled.JUDGED_STEPS).records
    assert (rank.train(3).records == records) == gives_up
    assert rank.warnings == [Mentions("16 ms", "rescue = on")] * gives_up
    assert "results differ" not in str(rank.warnings)


def test_slow_first_steps_do_not_count():
    cost = assembled.BoundaryCost()
    for cpu_s in [1000] * updates.EARLY_STEPS + [0] * assembled.JUDGED_STEPS:
        cost.note(cpu_s)
    assert not cost.excessive_ms


def test_off_records_nothing_but_each_update_still_waits_for_a_checkpoints_copy():
    rank = Rank("off").train(2)
    assert (rank.records, rank.warnings, rank.checkpoints.before_update.call_count) == (0, [], 2)


def test_off_leaves_a_scripts_own_block_alone():
    rank = Rank("off")
    with rank.rescuing.update(1, rank.entries):
        assert rank.updates.step.number == 1
    assert rank.warnings == [Mentions("rescue = off", "round.update")]


def test_a_large_array_is_not_copied_and_any_later_write_prevents_the_rescue():
    rows = np.zeros((50_000, 4))
    rank = Rank(replay={"rows": rows}).train(5, after=lambda rank: rows[rank.step].fill(1))
    assert len(rank.updates.step.recorded.snapshot.data) < 10_000
    assert rank.updates.objection() == ""
    assert rank.updates.state_of(0)["replay"]["rows"] is rows
    rows[12_345, 1] = 1
    assert rank.updates.objection() == Mentions("NumPy array", "50000")
