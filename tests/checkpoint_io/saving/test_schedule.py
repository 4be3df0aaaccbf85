"""Which steps are due on which tier, and which of them may be lost."""

import os
import signal

import pytest
import torch

from perdure.checkpoint_io.saving.measurements import CopyKind
from perdure.checkpoint_io.saving.schedule import Schedule
from perdure.checkpoint_io.settings import CheckpointSettings
from perdure.checkpoint_io.state.round_context import RoundContext
from perdure.protocol.checkpoints import Tier
from perdure.protocol.messages.agent_rank import LocalTierCondition

from ..contexts import orders_with
from .saving_ranks import DEADLINE_S, ranks

__all__ = ["ranks"]


@pytest.mark.parametrize(
    ("local", "durable", "steps"),
    [(2, 4, [2, 6, 10]), (None, 4, []), (2, None, []), (None, "auto", [10]), ("auto", 2, [1, 3, 5, 7, 9])],
)
def test_a_step_that_the_user_wants_stored_is_not_dispensable(local, durable, steps):
    settings = CheckpointSettings("n0", save=durable and "d", save_interval=durable, non_persistent_save_interval=local)
    schedule = Schedule(settings, print)
    schedule.begin(RoundContext(0, 1, 7, 0))
    assert [step for step in range(1, 11) if schedule.reach(step) or schedule.is_dispensable(step)] == steps


def test_automatic_local_checkpoints_pause_for_a_slow_disk_and_cost_no_durable_one(ranks, tmp_path, monkeypatch):
    rank = ranks(tmp_path, local=str(tmp_path / "local"), non_persistent_save_interval="auto", save_interval=9)
    saver, state = rank.saver, {"w": torch.ones(4)}
    saver.prepare(state)
    os.kill(writer := rank.writer_pid(), signal.SIGSTOP)
    assert [step for step in range(1, 9) if saver.due(step) and [saver.save(step, state)]] == [1, 2]
    wait_free = saver.pipeline.buffers.staging.wait_free

    def resume_writer(timeout):
        if timeout:
            os.kill(writer, signal.SIGCONT)
        return wait_free(timeout)

    monkeypatch.setattr(saver.pipeline.buffers.staging, "wait_free", resume_writer)
    saving = saver.save(9, state)
    assert saving.wait(DEADLINE_S)
    assert (saving.tiers, saving.failures) == (set(Tier), {})


@pytest.mark.parametrize(
    ("has_standbys", "save_interval", "spills", "written"),
    [
        (False, 1000, (), [1, *range(10, 111, 10)]),
        (True, None, (90,), [90, 100, 110]),
        (True, 1000, (30,), [30, 100]),
        (True, 1000, (110,), [110]),
        (True, 1000, (), [100]),
    ],
)
def test_a_failing_local_tier_is_tried_at_predictable_steps_and_costs_no_standby(
    has_standbys, save_interval, spills, written
):
    settings = CheckpointSettings("n0", save="d", save_interval=save_interval, non_persistent_save_interval="auto")
    schedule = Schedule(settings, print)
    orders = orders_with(spills=lambda: LocalTierCondition(1, spills, is_local_failing=True))
    schedule.begin(RoundContext(0, 1, 7, 1, orders=orders))
    found = []
    for step in range(1, 115):
        schedule.offer_standbys(is_possible=has_standbys)
        schedule.reach(step)
        schedule.end_step(step, now=step)
        schedule.measurements.note_copy(step, CopyKind.STANDBY if has_standbys else CopyKind.LOCAL)
        assert schedule.standby_wish == 1 or not has_standbys
        if schedule.tiers(step):
            found.append(step)
    assert found == written


@pytest.mark.parametrize(("standby_interval", "steps"), [("auto", [1]), (1, [1]), (1000, [1, 2, 3])])
def test_the_local_tier_measures_a_copy_itself_beside_a_long_standby_interval(standby_interval, steps):
    settings = CheckpointSettings(
        "n0", local="l", non_persistent_save_interval="auto", standby_interval=standby_interval
    )
    schedule = Schedule(settings, print)
    schedule.begin(RoundContext(0, 1, 7, 0))
    schedule.offer_standbys(is_possible=True)
    assert [step for step in range(1, 4) if schedule.reach(step) or schedule.tiers(step)] == steps
