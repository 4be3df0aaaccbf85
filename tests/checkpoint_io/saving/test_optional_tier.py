"""A rank uses the tier that `replication` implies only if two checkpoints fit beside one staging buffer."""

import os
import re
import shutil
from contextlib import ExitStack
from pathlib import Path
from time import monotonic
from types import SimpleNamespace

import pytest
import torch

from perdure.checkpoint_io import memory_budget
from perdure.checkpoint_io.memory_budget import TierNeed
from perdure.checkpoint_io.saving import optional_tier
from perdure.checkpoint_io.saving.saver import Saver
from perdure.checkpoint_io.settings import CheckpointSettings
from perdure.checkpoint_io.state.round_context import NoControl, RoundContext
from perdure.protocol.checkpoints import SaveEvent, Tier
from perdure.protocol.host.memory import AvailableMemory
from perdure.protocol.host.private_tier import host_user, private_directory
from perdure.protocol.messages.agent_rank import LocalTierCondition

from ...mentions import Mentions
from ..contexts import orders_with
from .saving_ranks import DEADLINE_S

GB = 10**9


def give_node(monkeypatch, *, free_gb, shared_gb, taken_gb=0):
    space = SimpleNamespace(f_frsize=1, f_blocks=int(shared_gb * GB), f_bavail=int((shared_gb - taken_gb) * GB))
    monkeypatch.setattr(memory_budget, "os", SimpleNamespace(statvfs=lambda path: space, stat=os.stat))
    monkeypatch.setattr(memory_budget, "room", lambda: AvailableMemory(free_gb * GB, "the limit", free_gb * GB))


@pytest.mark.parametrize(
    ("node", "why", "fixes"),
    [
        ({"free_gb": 600, "shared_gb": 0.064}, Mentions("460.0 GB", "337.2 GB", "64.0 MB"), {"remount,size=315G"}),
        (
            {"free_gb": 400, "shared_gb": 400},
            Mentions("440.0 GB", "337.2 GB", "the limit leaves 400.0 GB"),
            {"--mem=0"},
        ),
        ({"free_gb": 400, "shared_gb": 200}, Mentions("440.0 GB", "337.2 GB"), {"--mem=0", "remount,size=315G"}),
        ({"free_gb": 600, "shared_gb": 400, "taken_gb": 100}, Mentions("437.2 GB", "100.0 GB"), {"remount,size=408G"}),
    ],
)
def test_a_shortage_names_both_needs_and_only_what_helps(monkeypatch, node, why, fixes):
    give_node(monkeypatch, **node)
    shortage = TierNeed(tier=320 * GB, buffers=80 * GB).shortage()
    assert shortage.why == why
    assert set(re.findall(r"--mem=0|remount,size=\w+", shortage.fix)) == fixes


def test_what_a_restarted_job_has_allocated_is_not_needed_again(monkeypatch):
    give_node(monkeypatch, free_gb=200, shared_gb=340, taken_gb=160)
    assert TierNeed(320 * GB, 80 * GB, used=160 * GB, allocated=80 * GB).shortage() is None


class Control(NoControl):
    def __init__(self):
        self.shortages = []

    def note_no_room(self, why, fix=""):
        self.shortages.append(why)


@pytest.fixture
def rank(tmp_path):
    directory = Path(private_directory(host_user(), str(tmp_path)))
    rank = SimpleNamespace(reports=[], control=Control(), directory=directory, condition=LocalTierCondition(0, ()))
    tier = {"local": f"{directory}/n", "non_persistent_save_interval": "auto", "replication": 1}
    rank.saver = Saver(
        CheckpointSettings("n", save=str(tmp_path), save_interval=50, **tier), rank.reports.append, print
    )
    orders = orders_with(spills=lambda: rank.condition)
    with ExitStack() as stack:
        stack.callback(shutil.rmtree, directory, ignore_errors=True)
        stack.callback(rank.saver.close)
        rank.saver.begin(RoundContext(0, 1, 1, 0, control=rank.control, orders=orders))
        yield rank


def train(rank, steps):
    """Return the written shards, as (step, tier)."""
    for step in steps:
        if rank.saver.due(step):
            rank.saver.save(step, {"w": torch.zeros(99)})
    rank.saver.finish(DEADLINE_S)
    return [(report.save.step, report.tier) for report in rank.reports if report.event is SaveEvent.WRITTEN]


def test_a_rank_without_room_reports_that_once_and_writes_only_to_save(rank, monkeypatch):
    monkeypatch.setattr(optional_tier, "TIER_COPIES", 1 << 40)
    monkeypatch.setattr(optional_tier, "TIGHT_TIER_COPIES", 1 << 40)
    assert train(rank, range(1, 51)) == [(50, Tier.DURABLE)]
    assert rank.control.shortages == [Mentions("node n", "/dev/shm")]
    assert not rank.directory.exists()


STATE_BYTES = 1 << 20


def allocated_buffers(rank):
    staging = rank.saver.pipeline.buffers.staging
    assert staging.await_allocation(DEADLINE_S)
    return sum(buffer.allocated > 0 for buffer in staging.buffers)


def save_with_memory(rank, monkeypatch, step, states):
    """Save on a node that has memory for this many states beside its reserve, as far as the tier's rule can tell."""

    def room():
        buffers = sum(buffer.allocated for buffer in rank.saver.pipeline.buffers.staging.buffers)
        files = sum(file.stat().st_size for file in rank.directory.glob("n/*/*"))
        return AvailableMemory(int(states * STATE_BYTES) + memory_budget.LEAST_FREE - buffers - files, "the limit")

    monkeypatch.setattr(memory_budget, "room", room)
    rank.saver.save(step, {"w": torch.zeros(STATE_BYTES // 4)})
    rank.saver.finish(DEADLINE_S)


@pytest.mark.parametrize(
    ("states", "shortages", "buffers"),
    [(8.2, [], 2), (7.9, [None], 2), (6.2, [None], 2), (5.9, [None], 1), (5.2, [None], 1), (4.9, [Mentions("n")], 2)],
)
def test_the_third_checkpoint_yields_first_and_then_the_second_buffer(rank, monkeypatch, states, shortages, buffers):
    save_with_memory(rank, monkeypatch, 50, states)
    assert rank.control.shortages == shortages
    assert allocated_buffers(rank) == buffers
    assert rank.directory.exists() == (states > 5)


@pytest.mark.parametrize(
    ("states", "shortages", "buffers"),
    [(9.2, [], 2), (8.9, [None], 2), (6.9, [None], 1), (6.2, [None], 1), (5.9, [Mentions("n")], 2)],
)
def test_the_tier_leaves_room_for_the_copy_of_a_frameworks_writer(rank, monkeypatch, states, shortages, buffers):
    rank.saver.pipeline.optional_tier.awaits_framework_copy = True
    save_with_memory(rank, monkeypatch, 50, states)
    assert rank.control.shortages == shortages
    assert allocated_buffers(rank) == buffers
    assert rank.directory.exists() == (states > 6)


def test_the_second_buffer_yields_when_the_training_has_grown_and_returns_without_the_tier(rank, monkeypatch):
    save_with_memory(rank, monkeypatch, 50, states=9)
    rank.condition = LocalTierCondition(0, (), room_after=50)
    save_with_memory(rank, monkeypatch, 100, states=5.2)
    assert allocated_buffers(rank) == 1
    rank.condition = LocalTierCondition(0, (), is_local_off=True)
    save_with_memory(rank, monkeypatch, 150, states=5.2)
    assert allocated_buffers(rank) == 2


def due_steps(rank, steps):
    return [step for step in steps if rank.saver.due(step)]


def test_a_write_to_a_tight_tier_waits_until_the_previous_one_has_left_room(rank):
    rank.condition = LocalTierCondition(0, (), room_after=0)
    assert train(rank, range(1, 15)) == [(1, Tier.LOCAL)], "the controller has not heard of step 1"
    rank.condition = LocalTierCondition(0, (), room_after=-1)
    assert due_steps(rank, range(15, 20)) == []
    rank.condition = LocalTierCondition(0, (), room_after=1)
    assert due_steps(rank, [20, 21]) == [21]


def test_the_stated_interval_of_a_tight_tier_includes_the_wait_for_room(rank):
    rank.condition = LocalTierCondition(0, (), room_after=0)
    assert due_steps(rank, [1]) == [1]
    assert rank.saver.pipeline.schedule.automatic_intervals == {Tier.LOCAL: 3}


def test_the_write_after_a_successful_retry_waits_for_room(rank):
    rank.condition = LocalTierCondition(0, (), is_local_failing=True, room_after=0)
    assert due_steps(rank, range(1, 10)) == [1]
    assert train(rank, [10]) == [(10, Tier.LOCAL)]
    rank.condition = LocalTierCondition(0, (), room_after=-1)
    assert due_steps(rank, range(11, 30)) == []


def test_the_wait_for_room_ends_after_save_timeout(rank, monkeypatch):
    rank.condition = LocalTierCondition(0, (), room_after=-1)
    assert train(rank, range(1, 20)) == [(1, Tier.LOCAL)]
    later = monotonic() + rank.saver.pipeline.settings.save_timeout
    monkeypatch.setattr("perdure.checkpoint_io.saving.due_steps.monotonic", lambda: later)
    assert due_steps(rank, [20, 21]) == [21]


def test_no_write_to_a_tight_tier_takes_the_room_of_a_periodic_checkpoint(rank):
    rank.condition = LocalTierCondition(0, (), room_after=-1)
    assert train(rank, range(1, 48)) == [(1, Tier.LOCAL)]
    rank.condition = LocalTierCondition(0, (), room_after=1)
    assert due_steps(rank, range(48, 52)) == [50]


def test_the_steps_in_which_standby_checkpoints_are_measured_count_as_the_local_interval(rank):
    schedule = rank.saver.pipeline.schedule
    schedule.offer_standbys(is_possible=True)
    assert [step for step in range(1, 5) if rank.saver.due(step)] == [1]
    assert schedule.automatic_intervals == {Tier.LOCAL: 4}


def test_the_controllers_order_ends_the_local_schedule(rank):
    schedule = rank.saver.pipeline.schedule
    assert schedule.automatic_intervals == {}, "a loop that never asks gets no local checkpoint"
    assert train(rank, [1]) == [(1, Tier.LOCAL)]
    assert Tier.LOCAL in schedule.automatic_intervals
    rank.condition = LocalTierCondition(0, (), is_local_off=True)
    assert train(rank, range(2, 51)) == [(1, Tier.LOCAL), (50, Tier.DURABLE)]
    assert (schedule.standby_wish, schedule.automatic_intervals) == (0, {})
