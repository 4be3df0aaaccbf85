"""`non_persistent_save_interval = "auto"` is never worse than the best fixed interval."""

import math
from itertools import product

import pytest

from perdure.checkpoint_io.saving.interval import Cost, best_local_intervals, next_local_intervals
from perdure.checkpoint_io.saving.measurements import CopyKind
from perdure.checkpoint_io.saving.schedule import Schedule
from perdure.checkpoint_io.settings import CheckpointSettings
from perdure.checkpoint_io.state.round_context import RoundContext
from perdure.protocol.messages.agent_rank import LocalTierCondition
from perdure.protocol.reports.standby import FaultRate, StandbyHistory

from ..contexts import orders_with

ALLOWED = 0.001
"""What keeping every step may cost, as a share of the time."""


def lost_share(written, staged, cost, copy_s, cycle_s, memory_loss_share):
    """Count the copies of one period between two writes, and the steps that a fault in each of its steps repeats."""
    standbys = len(range(staged, written, staged))
    from_memory = sum(step % staged for step in range(written)) / written
    from_files = (written - 1) / 2
    repeated = (1 - memory_loss_share) * from_memory + memory_loss_share * from_files
    return (cost.held_s + standbys * copy_s) / (written * cost.step_s) + repeated * cost.step_s / cycle_s


def best_fixed_share(cost, cycle_s):
    """Try every interval that the disk allows, until the repeated steps alone lose more than the best one."""
    best = math.inf
    steps = math.ceil(cost.durable_s / cost.step_s)
    while (repeated := (steps - 1) / 2 * cost.step_s / cycle_s) < best:
        best = min(best, repeated + cost.held_s / (steps * cost.step_s))
        steps += 1
    return best


@pytest.mark.parametrize("step_s", [0.05, 0.25, 2.0, 30.0])
def test_no_fixed_interval_is_better(step_s):
    grid = product((0.002, 0.02, 0.1, 1.0), (0, 1, 4, 20), (0.3, 2.5, 10), (5, 40, 1000, 30_000))
    for copy_steps, write_copies, durable_steps, cycle_steps in grid:
        copy_s = copy_steps * step_s
        cycle_s = cycle_steps * step_s
        cost = Cost(step_s, copy_s * (1 + write_copies), durable_steps * step_s)
        fixed = best_fixed_share(cost, cycle_s)
        for share, has_standbys in product((0.02, 0.25, 0.9), (True, False)):
            found = best_local_intervals(cost, copy_s if has_standbys else None, cycle_s, share)
            allowed = ALLOWED if found.staged == 1 else 0.0
            case = (cost, copy_s, cycle_s, share, found)
            assert lost_share(*found, cost, copy_s, cycle_s, share) <= fixed + allowed + 1e-12, case
            assert found.written >= durable_steps, case
            assert has_standbys or found.staged == found.written, case


@pytest.mark.parametrize(
    ("cost", "copy_s", "rate", "intervals"),
    [
        (Cost(0.25, 0.035, 0.06), 0.007, FaultRate(1, 10.3, 1), (7, 1)),
        (Cost(0.25, 0.035, 0.06), 0.007, FaultRate(12, 123.6, 12), (12, 1)),
        (Cost(0.25, 0.035, 0.06), 0.007, FaultRate(12, 123.6, memory_losses=12), (3, 3)),
        (Cost(30.0, 0.6, 120.0), 0.05, FaultRate(4, 4 * 8 * 3600.0, 4), (17, 1)),
        (Cost(30.0, 4.0, 120.0), 3.0, FaultRate(4, 4 * 8 * 3600.0, 4), (30, 15)),
    ],
    ids=["small", "only processes die", "only nodes die", "60 GB overlapped", "60 GB blocking"],
)
def test_every_step_is_staged_where_that_pays_and_writes_follow_the_faults_that_need_them(
    cost, copy_s, rate, intervals
):
    assert next_local_intervals(100, cost, copy_s, rate, 2)[0] == intervals


@pytest.mark.parametrize("copy_s", [None, 0.06])
def test_each_checkpoint_is_replicated_before_the_next_begins(copy_s):
    for steps, step_s, replication_s in product((1, 15, 1000), (0.5, 10.0, 30.0), (5.0, 150.0, 600.0)):
        cost = Cost(step_s, 0.16, 20.0, replication_s)
        intervals, why = next_local_intervals(steps, cost, copy_s, FaultRate(8, 86_400.0, 8), 1024)
        assert intervals.written * step_s >= 20.0 + replication_s
        assert why is None or "replicated within" in why


@pytest.mark.parametrize(("replication_s", "expected"), [(0.0, [109, 117, 125, 133]), (4.0, [118, 135])])
def test_a_new_process_keeps_every_step_after_a_fault_and_writes_few(replication_s, expected):
    schedule = Schedule(CheckpointSettings("n0", local="l", non_persistent_save_interval="auto"), print)
    orders = orders_with(spills=lambda: LocalTierCondition(3, (), replication_s=replication_s))
    schedule.begin(RoundContext(0, 1, 7, 3, standby_history=StandbyHistory(1, FaultRate(3, 30.0, 3)), orders=orders))
    written = []
    for step in range(101, 141):
        schedule.offer_standbys(is_possible=True)
        schedule.reach(step)
        assert schedule.standby_wish == 1
        schedule.end_step(step, now=0.257 * step)
        schedule.measurements.note_copy(step, CopyKind.STANDBY)
        schedule.measurements.note_wait(0.007)
        if schedule.tiers(step):
            written.append(step)
    assert written == expected
