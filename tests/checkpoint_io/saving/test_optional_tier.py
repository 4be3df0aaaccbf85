"""A rank uses the tier that `replication` implies only if all of it fits beside both staging buffers."""

import os
import shutil
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from perdure.checkpoint_io import memory_budget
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


def give_node(monkeypatch, *, free_gb, shared_gb):
    space = SimpleNamespace(f_frsize=1, f_blocks=int(shared_gb * GB), f_bavail=int(shared_gb * GB))
    monkeypatch.setattr(memory_budget, "os", SimpleNamespace(statvfs=lambda path: space, stat=os.stat))
    monkeypatch.setattr(memory_budget, "room", lambda: AvailableMemory(free_gb * GB, "the limit", free_gb * GB))


@pytest.mark.parametrize(
    ("rank_gb", "free_gb", "shared_gb", "why"),
    [
        (10, 2000, 1000, None),
        (60, 2000, 1000, Mentions("2.9 TB", "/dev/shm")),
        (10, 2000, 0.064, Mentions("480", "/dev/shm")),
        (10, 600, 1000, Mentions("480", "staging buffers", "the limit")),
    ],
)
def test_the_tier_ranks_below_both_buffers(monkeypatch, rank_gb, free_gb, shared_gb, why):
    give_node(monkeypatch, free_gb=free_gb, shared_gb=shared_gb)
    node_bytes = 8 * rank_gb * GB
    assert memory_budget.tier_shortage(memory_budget.tier_bytes(node_bytes, 1), 0, 2 * node_bytes) == why


def test_what_a_restarted_job_has_allocated_is_not_needed_again(monkeypatch):
    give_node(monkeypatch, free_gb=200, shared_gb=200)
    assert memory_budget.tier_shortage(480 * GB, 320 * GB, 0) is None


class Control(NoControl):
    def __init__(self):
        self.shortages = []

    def note_no_room(self, why):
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
    monkeypatch.setattr(memory_budget, "TIER_COPIES", 1 << 40)
    assert train(rank, range(1, 51)) == [(50, Tier.DURABLE)]
    assert rank.control.shortages == [Mentions("node n", "/dev/shm")]
    assert not rank.directory.exists()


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
