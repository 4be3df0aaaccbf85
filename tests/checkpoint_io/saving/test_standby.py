"""A standby checkpoint is written only after a fault, has the bytes of its step, and costs no other checkpoint."""

import os
import signal
import socket
import threading
from contextlib import ExitStack
from unittest.mock import Mock

import pytest
import torch
from msgspec.structs import replace
from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict

from perdure.checkpoint_io.format.names import local_save
from perdure.checkpoint_io.restore.restore import ShardLocations, restore
from perdure.checkpoint_io.saving import (
    cadence,
    interval,
    measurements,
    staging,
    standby,
    standby_shards,
    writer_client,
)
from perdure.checkpoint_io.saving.saver import Saver
from perdure.checkpoint_io.saving.standby_interval import HookEffect
from perdure.checkpoint_io.settings import CheckpointSettings
from perdure.checkpoint_io.state.round_context import RoundContext
from perdure.protocol.checkpoints import Resume, SaveEvent, SaveId, Tier
from perdure.protocol.messages.controller_agent import Phase
from perdure.protocol.reports.rescue import RescueOffer, RescueOrder
from perdure.worker_runtime.agent.processes.staged_shards import StagedShards

from ..contexts import orders_with
from .saving_ranks import DEADLINE_S, stopped


class Rank:
    """A saver that wants a standby checkpoint of every step, and its agent's view of it."""

    phase, round, carried = next(each for each in Phase if each is not Phase.END), 0, ()

    def __init__(self, root, agent, *, context=None, **settings):
        self.local = root / "local"
        self.staged = StagedShards()
        self.forwarded = []
        self.kept_at_meetings = []
        self.state = {"w": torch.zeros(999)}
        usual = {"node": "n", "save": str(root / "save"), "local": str(self.local), "standby_interval": 1}
        self.saver = Saver(CheckpointSettings(**usual | settings), self._report, print, agent=agent)
        self.shards = self.saver.standby_shards
        place = {"rank": 0, "world_size": 1, "attempt_id": 1, "round": 0, **(context or {})}
        self.saver.begin(RoundContext(**place, orders=orders_with(must_repeat=self._meet)))

    def _meet(self, save, limit_s):
        self.kept_at_meetings.append(self.shards.occupy_buffers)
        return True

    def _report(self, report):
        self.forwarded += self.staged.take((report,), self)

    def train(self, *steps):
        for step in steps:
            self.vote(step)
            self.state["w"].fill_(step)
            self.saver.standbys.stage(step, lambda: self.state)

    def vote(self, step, **other_ranks):
        self.saver.before_update()
        self.saver.standbys.agree(step, self.saver.standbys.status(step)._replace(**other_ranks))

    @property
    def kept(self):
        """The steps that the death of the rank would have written."""
        return sorted({save.step for save, _ in self.staged._unwritten})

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
def make_rank(tmp_path, monkeypatch):
    monkeypatch.setattr(standby_shards.StandbyShards.await_dropped, "__defaults__", (DEADLINE_S,))
    monkeypatch.setattr(standby, "ALLOCATION_S", DEADLINE_S)
    agent, end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with agent, end, ExitStack() as stack:

        def make(**options):
            made = Rank(tmp_path, end.fileno(), **options)
            stack.callback(made.saver.close)
            return made

        yield make


@pytest.fixture
def rank(make_rank):
    return make_rank()


DEFAULT = {"standby_interval": "auto", "save_interval": 500}
GIVEN = {"context": {"standby_is_given": True}}


def test_the_interval_is_provisional_while_any_rank_measures_it(make_rank):
    rank = make_rank(**DEFAULT)
    rank.train(1)
    for step, is_measuring in ((2, True), (3, False)):
        rank.vote(step, is_measuring=is_measuring)
        assert rank.saver.standbys.outlook.is_provisional == is_measuring


@pytest.mark.parametrize(
    ("options", "is_kept"),
    [
        ({}, True),
        ({"local": None, "async_save": False, "on_busy": "wait"}, True),
        ({"save_interval": None, "trainer_save_dir": "megatron"}, True),
        ({"save_interval": None}, False),
        ({"non_persistent_save_interval": 9, "context": {"interval_is_off": True}}, False),
        ({"rescue": "off"}, False),
        ({"standby_interval": None}, False),
        ({"rescue": "off", "save_interval": None, **GIVEN}, True),
    ],
    ids=str,
)
def test_the_default_follows_the_other_settings(make_rank, options, is_kept):
    rank = make_rank(**DEFAULT | options)
    rank.train(1)
    assert (rank.kept == [1], rank.saver.standbys.outlook.obstacle is None) == (is_kept, is_kept)


@pytest.mark.parametrize(("options", "kept"), [({}, []), (GIVEN, [3])])
def test_the_default_needs_memory_for_two_buffers(make_rank, monkeypatch, options, kept):
    monkeypatch.setattr(staging.NodeDemand, "beside", lambda *_: 1 << 60)
    rank = make_rank(**DEFAULT | options)
    rank.train(1, 2, 3)
    assert (rank.kept, rank.saver.standbys.outlook.steps) == (kept, len(kept))
    assert rank.saver.save(4, rank.state).wait(DEADLINE_S)


WANTED_BY = [
    ({}, False),
    ({"non_persistent_save_interval": "auto"}, False),
    (GIVEN, True),
    ({"standby_interval": 1}, True),
]


@pytest.mark.parametrize(("options", "is_kept"), WANTED_BY, ids=str)
def test_a_loop_that_forgoes_the_default_gets_no_collective(make_rank, options, is_kept):
    rank = make_rank(**DEFAULT | options)
    collective = rank.saver.pipeline.context.control.maxima = Mock(side_effect=list)
    standbys = rank.saver.standbys
    standbys.forgo("a rank has no optimizer")
    standbys.stage(1, lambda: rank.state)
    assert (rank.kept == [1], collective.called, standbys.can_replace_writes) == (is_kept,) * 3
    assert is_kept or "standby_interval = auto" in standbys.outlook.obstacle


@pytest.mark.parametrize(("options", "is_kept"), WANTED_BY, ids=str)
def test_the_default_runs_no_hook_that_may_change_a_parameter_on_any_rank(make_rank, options, is_kept):
    rank = make_rank(**DEFAULT | options)
    state_of = Mock(return_value=rank.state)
    for step, effect in enumerate([HookEffect.UNKNOWN, HookEffect.CHANGES_PARAMETER], 1):
        rank.vote(step, hook_effect=effect)
        rank.saver.standbys.stage(step, state_of)
    assert (state_of.call_count, rank.saver.standbys.outlook.obstacle is None) == (2 * is_kept, is_kept)


def test_training_goes_on_while_the_buffers_are_allocated(make_rank, monkeypatch):
    allowed = threading.Event()
    lay_out = staging.StagingBuffer.lay_out
    monkeypatch.setattr(staging.StagingBuffer, "lay_out", lambda *args: allowed.wait(DEADLINE_S) and lay_out(*args))
    monkeypatch.setattr(standby, "ALLOCATION_S", 0.0)
    rank = make_rank(**DEFAULT)
    rank.train(1, 2, 3)
    assert (rank.kept, rank.saver.standbys.latest.step) == ([], 1)
    allowed.set()
    assert rank.saver.pipeline.buffers.staging.await_allocation(DEADLINE_S)
    rank.train(4)
    assert rank.kept == [4]


def test_without_a_fault_nothing_is_written_and_the_controller_gets_no_report(rank):
    rank.train(*range(1, 30))
    assert rank.kept == [28, 29]
    assert (rank.written(), rank.forwarded, rank.staged.orphan()) == ({}, [], ())


@pytest.mark.parametrize(("other_ranks", "kept"), [({}, [2]), ({"is_copying": 1}, [1, 2]), ({"lacks_it": 1}, [1])])
def test_the_older_one_stays_until_the_vote_shows_that_all_ranks_have_the_newer(rank, other_ranks, kept):
    rank.train(1, 2)
    rank.saver.before_update()
    assert rank.kept == [1, 2]
    rank.vote(3, **other_ranks)
    assert rank.kept == kept


def test_a_quick_reply_to_a_drop_is_no_failure(rank, monkeypatch):
    drop = writer_client.Writer.drop

    def drop_and_await_reply(writer, saves):
        release = rank.shards._unreleased[saves[0]]
        drop(writer, saves)
        assert release.wait(DEADLINE_S)

    monkeypatch.setattr(writer_client.Writer, "drop", drop_and_await_reply)
    rank.train(*range(1, 9))
    assert (rank.kept, rank.shards.failure, rank.saver.standbys.outlook.steps) == ([7, 8], None, 1)


def test_a_failed_copy_keeps_the_older_one_and_only_a_failed_gpu_ends_the_round(rank):
    rank.train(1)
    for step in range(2, 6):
        rank.vote(step)
        rank.saver.standbys.stage(step, Mock(side_effect=torch.OutOfMemoryError("CUDA out of memory")))
    assert rank.kept == [1]
    assert "out of memory" in rank.saver.standbys.outlook.obstacle
    with pytest.raises(RuntimeError, match="ECC"):
        rank.saver.standbys.stage(6, Mock(side_effect=RuntimeError("CUDA error: uncorrectable ECC error")))


@pytest.mark.parametrize(("from_step", "expected"), [(0, {4: 4, 5: 5}), (5, {5: 5}), (6, {})])
def test_a_fault_starts_the_writes_to_both_tiers(rank, tmp_path, from_step, expected):
    rank.train(1, 2, 3, 4, 5)
    rank.state["w"].fill_(-1)
    rank.saver.report_pending()
    rank.shards.write(from_step=from_step)
    assert rank.written() == expected
    assert {each.save.step for each in rank.forwarded} == expected.keys()
    assert len(list(tmp_path.glob("save/saving_*"))) == len(expected)


def test_a_tensor_that_another_node_has_too_is_written_once(make_rank, monkeypatch, tmp_path):
    monkeypatch.setattr(standby, "COMPARED_S", 0.0)
    rank = make_rank(local=None, context={"world_size": 2})
    rank.state = {"w": torch.zeros(standby.LEAST_BYTES // 4)}
    sent = threading.Event()
    forward = writer_client.Child.forward

    def forward_and_note(child, order, now):
        forward(child, order, now)
        if isinstance(order, writer_client.AssignWriters):
            sent.set()

    monkeypatch.setattr(writer_client.Child, "forward", forward_and_note)
    pipeline = rank.saver.pipeline
    pipeline._assign_writers = lambda hashed: pipeline.writer.assign(hashed.save, (1,))
    rank.train(1)
    rank.vote(2)
    assert sent.wait(DEADLINE_S)
    rank.shards.write()
    assert rank.saver.finish(DEADLINE_S) == []
    assert 0 < sum(file.stat().st_size for file in tmp_path.glob("save/*/*")) < standby.LEAST_BYTES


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
    assert (rank.written(), rank.kept_at_meetings) == ({}, [False])
    assert (saving.tiers, saving.failures) == ({Tier.DURABLE}, {})


def test_the_newest_standby_stays_while_the_next_is_staged_without_an_update_hook(rank):
    for step in (1, 2, 3):
        rank.saver.standbys.stage(step, lambda: rank.state)
    assert rank.kept == [2, 3]


def test_steps_that_no_longer_have_a_vote_are_staged_unless_the_rank_may_be_alone(make_rank):
    rank = make_rank(**DEFAULT)
    collective = rank.saver.pipeline.context.control.maxima = Mock(side_effect=list)
    standbys = rank.saver.standbys
    standbys.require_vote(1)
    rank.train(1)
    standbys.require_vote(2)
    standbys.stage(2, lambda: rank.state)
    assert (rank.kept, collective.call_count, standbys.outlook.is_delayed) == ([1], 0, True)
    standbys.stage(3, lambda: rank.state)
    assert (rank.kept, collective.call_count, standbys.outlook.is_delayed) == ([1, 3], 1, False)
    rank.train(4)
    assert (rank.kept, collective.call_count) == ([3, 4], 1)


def test_a_rescue_does_not_write_a_finished_shard_again(rank):
    rank.train(1)
    assert rank.saver.save(2, {"w": torch.full((999,), 7.0)}).wait(DEADLINE_S)
    rank.shards.write()
    rank.saver.rescues.write(RescueOrder(0, 2, (Tier.LOCAL,), joins=True, limit_s=DEADLINE_S), [0], pytest.fail, [])
    assert rank.written() == {1: 1, 2: 7}


def test_a_state_that_is_spread_over_many_ranks_has_them_too(rank, monkeypatch):
    monkeypatch.setattr(writer_client, "MAX_PEERS", -1)
    rank.train(1)
    rank.shards.write()
    assert rank.written() == {1: 1}


def test_a_frozen_writer_keeps_its_buffers_and_a_dead_one_is_replaced(rank, monkeypatch):
    rank.train(1, 2)
    with monkeypatch.context() as patches, stopped(rank.writer):
        patches.setattr(standby_shards.StandbyShards.await_dropped, "__defaults__", (0.0,))
        rank.train(3, 4)
        assert not rank.staged._unwritten
        os.kill(rank.writer, signal.SIGKILL)
        patches.setattr(os, "kill", lambda *_: None)
    rank.shards.await_dropped()
    rank.train(5)
    rank.shards.write()
    assert rank.written() == {5: 5}


@pytest.mark.parametrize("is_being_written", [False, True])
def test_the_next_writer_takes_over_a_standby_checkpoint(rank, is_being_written):
    rank.saver.pipeline.writer.start()
    first = rank.writer
    os.kill(first, signal.SIGSTOP)
    rank.train(1)
    if is_being_written:
        rank.shards.write()
        rank.saver.pipeline.writer.release_held()
    replaced = threading.Event()
    rank.saver.pipeline.writer._log = lambda *_: replaced.set()
    os.kill(first, signal.SIGKILL)
    assert replaced.wait(DEADLINE_S)
    assert rank.staged.writer == rank.writer != first
    if not is_being_written:
        assert rank.kept == [1]
        rank.shards.write()
    assert rank.written() == {1: 1}


def test_building_the_state_neither_steps_an_unused_optimizer_nor_draws_random_numbers(rank):
    model = torch.nn.Linear(2, 2)
    optimizer = torch.optim.Adam(model.parameters())
    before = torch.get_rng_state()
    rank.saver.standbys.stage(1, lambda: {"noise": torch.rand(2), "adam": get_optimizer_state_dict(model, optimizer)})
    assert (rank.kept, optimizer.state) == ([], {})
    assert torch.equal(torch.get_rng_state(), before)


def test_a_local_checkpoint_does_not_replace_it_because_a_requeue_may_get_other_nodes(make_rank):
    rank = make_rank(standby_interval=2, non_persistent_save_interval=4)
    rank.train(1, 2, 3)
    assert rank.saver.save(4, rank.state).wait(DEADLINE_S)
    rank.train(4, 5)
    assert [save.step for save in rank.shards.kept] == [2, 5]


def copies_with_a_local_tier(rank, steps, *, has_vote=True):
    """Run a loop in which each write ends before the next step. Return the written steps, and the staged ones."""
    saver = rank.saver
    written, staged = [], []
    for step in steps:
        if has_vote:
            rank.vote(step)
        if saver.is_scheduled(step):
            written.append(step)
            saving = saver.save(step, rank.state)
            assert saving is None or saving.wait(DEADLINE_S)
        saver.standbys.stage(step, lambda: rank.state)
        if saver.standbys.latest == saver.pipeline.context.save_id(step):
            staged.append(step)
    return written, staged


@pytest.fixture
def make_local_rank(make_rank, monkeypatch):
    """Make a rank whose local tier wants these intervals, whereas `standby_interval = auto` alone wants every step."""

    def make(written, staged, context=(), **settings):
        intervals = interval.LocalIntervals(written, staged)
        monkeypatch.setattr(cadence, "next_local_intervals", lambda *_: (intervals, "a test"))
        monkeypatch.setattr(measurements, "standby_steps", lambda *_: 1)
        context = {"round": 1, **dict(context)}
        return make_rank(**DEFAULT | settings, non_persistent_save_interval="auto", context=context)

    return make


MEASURED = [1, 2, 3, 4, 5, 6]


@pytest.mark.parametrize("options", [{}, GIVEN, {"rescue": "off"}], ids=str)
@pytest.mark.parametrize("has_vote", [True, False])
def test_the_local_tier_alone_chooses_the_steps_between_its_writes(make_local_rank, has_vote, options):
    rank = make_local_rank(9, 3, **options)
    assert copies_with_a_local_tier(rank, range(1, 19), has_vote=has_vote) == ([10], [*MEASURED, 9, 13, 16])
    assert rank.saver.standbys.outlook.steps == 3


def test_a_given_number_applies_beside_the_local_tier(make_local_rank):
    rank = make_local_rank(20, 20, standby_interval=4)
    assert copies_with_a_local_tier(rank, range(1, 19)) == ([2, 3, 4, 5], [6, 8, 12, 16])  # the writes measure a copy


@pytest.mark.parametrize("has_vote", [True, False])
@pytest.mark.parametrize("fault", ["unwritable", "skipped"])
def test_the_next_step_takes_the_place_of_a_lost_local_checkpoint(make_local_rank, monkeypatch, has_vote, fault):
    rank = make_local_rank(9, 9)
    assert copies_with_a_local_tier(rank, range(1, 19), has_vote=has_vote) == ([10], MEASURED)
    if fault == "skipped":
        monkeypatch.setattr(rank.saver, "_stage", Mock(side_effect=standby.Unavailable("a test")))
    else:
        rank.local.rename(rank.local.with_name("moved"))
        rank.local.touch()
    assert copies_with_a_local_tier(rank, range(19, 31), has_vote=has_vote) == ([19, 28], [20, 29])


@pytest.mark.parametrize("has_vote", [True, False])
def test_their_own_interval_applies_again_once_the_local_tier_is_turned_off(make_local_rank, has_vote):
    rank = make_local_rank(9, 9)
    copies_with_a_local_tier(rank, range(1, 13), has_vote=has_vote)
    pipeline = rank.saver.pipeline
    pipeline.configure(replace(pipeline.settings, non_persistent_save_interval=None), in_round=True)
    assert copies_with_a_local_tier(rank, range(13, 16), has_vote=has_vote) == ([], [13, 14, 15])


def test_it_does_not_make_a_durable_checkpoint_look_cheap(make_rank):
    rank = make_rank(save_interval="auto")
    rank.train(1, 2, 3, 4, 5)
    measured = rank.saver.pipeline.schedule.measurements
    assert [measured.stall_s(kind) > 0 for kind in measurements.CopyKind] == [True, True, False]
    assert rank.saver.save(6, rank.state).wait(DEADLINE_S)
    assert measured.stall_s(measurements.CopyKind.DURABLE) > 0


def test_a_rescue_can_be_staged_in_its_buffer(rank):
    rank.train(1, 2)
    assert rank.saver.rescues.with_staging(RescueOffer(0, step=3)).staging_bytes
    order = RescueOrder(0, 3, (Tier.LOCAL,), stages=True, limit_s=DEADLINE_S)
    rank.saver.rescues.write(order, [0], lambda _: {"w": torch.full((999,), 7.0)}, [])
    assert ([save.step for save in rank.shards.kept], rank.written()) == ([2], {3: 7})
