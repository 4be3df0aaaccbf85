"""A standby checkpoint is written only after a fault, has the bytes of its step, and costs no other checkpoint."""

import os
import signal
import socket

import pytest
import torch

from perdure.checkpoint_io.format.names import local_save
from perdure.checkpoint_io.restore.restore import ShardLocations, restore
from perdure.checkpoint_io.saving import standby, writer_client
from perdure.checkpoint_io.saving.saver import Saver
from perdure.checkpoint_io.settings import CheckpointSettings
from perdure.checkpoint_io.state.round_context import RoundContext
from perdure.protocol.checkpoints import Resume, SaveEvent, SaveId, Tier
from perdure.protocol.messages.controller_agent import Phase
from perdure.protocol.reports.rescue import RescueOrder
from perdure.worker_runtime.agent.processes.staged_shards import StagedShards

from ..contexts import orders_with
from .test_saver import DEADLINE_S, stopped


class Rank:
    """A saver that wants a standby checkpoint of every step, and its agent's view of it."""

    phase, round, carried = next(each for each in Phase if each is not Phase.END), 0, ()

    def __init__(self, root, agent):
        self.local, self.staged, self.forwarded, self.state = (
            root / "local",
            StagedShards(),
            [],
            {"w": torch.zeros(999)},
        )
        settings = CheckpointSettings(node="n", save=str(root / "save"), local=str(self.local))
        self.saver = Saver(settings, self._report, print, agent=agent)
        self.saver.begin(
            RoundContext(rank=0, world_size=1, epoch=1, round=0, orders=orders_with(must_repeat=self._meet))
        )
        self.saver.pipeline.schedule.wants_standby = lambda step: True
        self.saver.pipeline.schedule.expect_standbys = lambda is_possible: self.possible.append(is_possible)
        self.possible, self.kept_at_meetings = [], []

    def _meet(self, save, limit_s):
        self.kept_at_meetings.append(len(self.saver.standbys))
        return True

    def _report(self, report):
        self.forwarded += self.staged.take((report,), self)

    def train(self, *steps):
        for step in steps:
            self.saver.before_update()
            self.state["w"].fill_(step)
            self.saver.standbys.expect()
            self.saver.standbys.stage(step, lambda: self.state)

    def written(self):
        """Wait for the writes, and return the value in each local checkpoint."""
        assert self.saver.finish(DEADLINE_S) == []
        found = {}
        for step in (local_save(each.name).step for each in self.local.glob("iter_*")):
            state = {"w": torch.zeros(999)}
            where = ShardLocations(save=None, local=self.local, node="n", rank=0, world_size=1)
            restore(state, Resume(SaveId(step, 1, 0), 1, local=True), where)
            found[step] = state["w"].unique().item()
        return found

    @property
    def writer(self):
        return self.saver.pipeline.writer._children[-1].pid


@pytest.fixture
def rank(tmp_path, monkeypatch):
    monkeypatch.setattr(standby.Standbys.await_dropped, "__defaults__", (DEADLINE_S,))
    agent, end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with agent, end:
        made = Rank(tmp_path, end.fileno())
        yield made
        made.saver.close()


def test_without_a_fault_nothing_is_written_and_the_controller_gets_no_report(rank):
    rank.train(*range(1, 30))
    assert [each.save.step for each in rank.staged._unwritten.values()] == [28, 29]
    assert (rank.written(), rank.forwarded, rank.staged.orphan()) == ({}, [], ())


@pytest.mark.parametrize(("has_raised", "expected"), [(False, {4: 4, 5: 5}), (True, {})])
def test_a_fault_starts_the_writes_unless_the_state_may_be_its_cause(rank, has_raised, expected):
    rank.train(1, 2, 3, 4, 5)
    rank.state["w"].fill_(-1)
    if has_raised:
        rank.saver.standbys.drop_all()
    rank.saver.report_pending()
    assert rank.written() == expected
    assert {each.save.step for each in rank.forwarded} == expected.keys()


@pytest.mark.parametrize("step", [2, 3])
def test_another_checkpoint_gets_the_buffer_and_the_step_of_a_standby(rank, step):
    rank.train(1, 2)
    saving = rank.saver.save(step, {"w": torch.full((999,), 7.0)})
    assert rank.written() == {step: 7}
    assert (saving.tiers, saving.failures) == (set(Tier), {})
    assert SaveEvent.FAILED not in [each.event for each in rank.forwarded]


def test_a_last_save_of_the_same_step_waits_until_all_ranks_have_dropped_their_standby(rank):
    rank.train(1, 2)
    saving = rank.saver.save(2, {"w": torch.full((999,), 7.0)}, last=True)
    assert (rank.written(), rank.kept_at_meetings) == ({}, [0])
    assert (saving.tiers, saving.failures) == ({Tier.DURABLE}, {})


def test_the_newest_standby_stays_while_the_next_is_staged_without_an_update_hook(rank):
    for step in (1, 2, 3):
        rank.saver.standbys.stage(step, lambda: rank.state)
    assert [each.save.step for each in rank.staged._unwritten.values()] == [2, 3]


def test_a_rescue_does_not_write_a_finished_shard_again(rank):
    rank.train(1)
    assert rank.saver.save(2, {"w": torch.full((999,), 7.0)}).wait(DEADLINE_S)
    rank.saver.report_pending()
    rank.saver.rescues.write(RescueOrder(0, 2, (Tier.LOCAL,), joins=True, limit_s=DEADLINE_S), [0], pytest.fail, [])
    assert rank.written() == {1: 1, 2: 7}


def test_steps_are_written_instead_if_the_writer_cannot_keep_them(rank, monkeypatch):
    monkeypatch.setattr(writer_client, "MAX_PEERS", -1)
    rank.train(1)
    for release in list(rank.saver.standbys._unreleased.values()):
        assert release.wait(DEADLINE_S)
    rank.train(2)
    assert rank.possible == [True, False]


def test_a_frozen_writer_keeps_its_buffers_and_a_dead_one_is_replaced(rank, monkeypatch):
    rank.train(1, 2)
    with monkeypatch.context() as patches, stopped(rank.writer):
        patches.setattr(standby.Standbys.await_dropped, "__defaults__", (0.0,))
        rank.train(3, 4)
        assert not rank.staged._unwritten
        os.kill(rank.writer, signal.SIGKILL)
        patches.setattr(os, "kill", lambda *_: None)
    rank.saver.standbys.await_dropped()
    rank.train(5)
    rank.saver.report_pending()
    assert rank.written() == {5: 5}
