"""The comparison of the work that a fault has lost with the stated risk."""

import msgspec
import pytest

from perdure.controller.core.saves.risk import loss_reasons, lost_work
from perdure.controller.core.state.commands import Log
from perdure.controller.core.state.events import SetbackFound
from perdure.protocol.checkpoints import SaveEvent, ShardFailure, StagedShard, Tier
from perdure.protocol.control.script_requests import FrameworkCheckpoint
from perdure.protocol.lost_work import Setback
from perdure.protocol.reports.risk import Gap, Protection, ReplicaReach, RiskReport

from .....mentions import Mentions
from ...harness import last_line
from ...harness_with_operator import OperatedHarness
from ..after_fault.rescues import leave, offer

STANDBYS = Protection(standby_steps=3)


def training(protection=STANDBYS, *, step_s=2.0, gaps=(), **knobs):
    """Return a job that has stated its risk, and has committed the steps 100 and 200."""
    core = OperatedHarness(save_interval=100, **knobs).open()
    core.do(RiskReport(0, 0, dict(gaps), protection=protection, step_s=step_s))
    core.published(100)
    core.published(200)
    return core


def losses(core):
    lines = [line.fields for line in core.commands if isinstance(line, Log) and line.event == "lost_work"]
    return [(line["lost_steps"], line["stated_steps"], line["reason"]) for line in lines]


def failed(step, **changes):
    core = training(num_in_job_restarts=0, **changes)
    core.fault("n1/0", step=step)
    core.reach_barrier(*core.states)
    for slot in core.states:
        core.gone(slot, 0)
    return core


def following(core, step, *, found=None, **knobs):
    later = OperatedHarness(core.orders("n0").training, **knobs)
    later.inventory["n0"] = [later.found(step, core.state.attempt_id)]
    if found is not None:
        later.do(SetbackFound(found))
    return later.open()


@pytest.mark.parametrize(
    ("protection", "step", "step_s", "expected"),
    [
        (STANDBYS, 203, 2.0, []),
        (STANDBYS, 256, 0.001, [(56, 3, "unexplained")]),
        (None, 256, 2.0, []),
        (Protection(), 300, 2.0, []),
        (Protection(), 340, 2.0, [(140, 100, "late_checkpoint")]),
        (Protection(), 340, 0.01, []),
        (Protection(), 450, 0.01, [(250, 100, "unexplained")]),
        (Protection(ReplicaReach.OTHER_NODE), 201, 2.0, [(1, 0, "unexplained")]),
        (Protection(ReplicaReach.OTHER_NODE, is_hand_written=True), 201, 2.0, []),
        (Protection(ReplicaReach.OTHER_NODE, stride=4), 203, 2.0, []),
    ],
)
def test_a_loss_beyond_the_stated_risk_gets_one_warning(protection, step, step_s, expected):
    core = training(protection, step_s=step_s)
    core.again(step=step)
    core.again()
    assert losses(core) == expected


@pytest.mark.parametrize(("step_s", "expected"), [(0.01, []), (2.0, [(250, 100, "late_checkpoint")])])
def test_the_unwritten_shards_of_a_killed_rank_explain_the_loss_of_two_intervals(step_s, expected):
    core = training(Protection(), step_s=step_s)
    core.report("n1/0", step=450)
    for step in (300, 400):
        shard = core.save_report(core.save(step), SaveEvent.FAILED, Tier.DURABLE, 1, failure=ShardFailure.GIVEN_UP)
        core.report_saves("n1", shard)
    core.gone("n1/0")
    core.respawn("n1/0")
    core.settle()
    assert losses(core) == expected


def test_a_write_that_ends_soon_after_the_fault_explains_a_late_standby_checkpoint():
    core = training()
    core.fault("n1/0", step=310)
    for rank in range(core.state.round.size):
        shard = core.save_report(core.save(300), SaveEvent.PROGRESS, Tier.DURABLE, rank, staged=StagedShard("writer"))
        core.report_saves(f"n{rank}", shard)
    core.published(300)
    core.settle()
    assert losses(core) == [(10, 3, "late_checkpoint")]


def test_the_death_of_a_dead_ranks_writer_is_a_second_fault():
    core = training()
    core.fault("n1/0", step=250)
    for rank in range(core.state.round.size):
        event = SaveEvent.FAILED if rank == 1 else SaveEvent.WRITTEN
        shard = core.save_report(core.save(249), event, Tier.DURABLE, rank, is_standby=True)
        core.report_saves(f"n{rank}", msgspec.structs.replace(shard, failure=ShardFailure.GIVEN_UP))
    core.settle()
    assert losses(core) == [(50, 3, "second_fault")]


@pytest.mark.parametrize(("refused_step", "reason"), [(150, "second_fault"), (249, "failing_storage")])
def test_a_failing_tier_explains_a_deleted_standby_only_if_it_has_refused_a_lost_step(refused_step, reason):
    core = training()
    core.state.speeds.failing[Tier.DURABLE] = core.save(refused_step)
    core.fault("n1/0", step=250)
    for rank in range(core.state.round.size):
        shard = core.save_report(core.save(249), SaveEvent.FAILED, Tier.DURABLE, rank, is_standby=True)
        core.report_saves(f"n{rank}", msgspec.structs.replace(shard, failure=ShardFailure.GIVEN_UP))
    core.report_saves("n0", core.save_report(core.save(249), SaveEvent.PRUNED, Tier.DURABLE))
    core.settle()
    assert losses(core) == [(50, 3, reason)]


def test_a_failing_tier_does_not_explain_the_loss_of_all_replicas():
    core = training(Protection(ReplicaReach.OTHER_NODE), respawn=True)
    core.state.speeds.failing[Tier.LOCAL] = core.save(150)
    core.fault("n0/0", step=210)
    core.fault("n1/0", step=210)
    core.settle()
    assert losses(core) == [(10, 0, "second_fault")]


def test_a_failed_check_makes_the_state_suspect():
    core = training()
    core.again(error="ValuesDiffer", step=250)
    assert losses(core) == [(50, 3, "suspect_state")]


@pytest.mark.parametrize(
    ("refusal", "has_nan", "reason"),
    [("holds no numbers", True, "suspect_state"), ("has NaN in its training state", False, "no_rescue")],
)
def test_nan_makes_the_state_suspect_in_any_words(refusal, has_nan, reason):
    core = training(Protection(ReplicaReach.OTHER_NODE))
    core.fault("n0/0", step=250)
    offer(core, step=250, refusal=refusal, has_nan=has_nan)
    leave(core)
    assert losses(core) == [(50, 0, reason)]


def test_damage_that_a_later_round_finds_counts_for_the_first_fault():
    core = training()
    core.again(step=202)
    core.bad(core.save(200, round=0), Tier.DURABLE)
    core.again(error="RestoreError")
    assert losses(core) == [(102, 3, "damaged_checkpoint")]


def test_a_lost_node_is_compared_with_the_figure_for_a_node():
    core = training()
    core.fault("n0/0", step=280, peer_error=True)
    core.silent("n1")
    core.reach_barrier("n0/0")
    assert (core.index, core.state.risk.setback.stated_steps, losses(core)) == (1, 100, [])


def test_a_failed_job_states_its_loss_and_the_next_job_compares_it():
    core = failed(256)
    assert last_line(core) == Mentions("56 finished steps lost", "256")
    assert losses(following(core, 200)) == [(56, 3, "unexplained")]
    assert losses(following(core, 100)) == [(156, 3, "missing_checkpoint")]
    assert losses(following(core, 100, ckpt_step=100)) == []
    assert "lost" not in last_line(failed(200))


@pytest.mark.parametrize(("step", "expected"), [(500, []), (400, [(130, 100, "late_checkpoint")])])
def test_the_next_job_waits_for_the_checkpoint_of_a_framework(step, expected):
    core = failed(530, protection=Protection(), gaps={Gap.OWN_CHECKPOINTS: "Bridge writes them"})
    later = following(core, 200)
    later.do(FrameworkCheckpoint(step, 0))
    assert losses(later) == expected


def test_only_the_attempt_after_a_killed_one_uses_its_live_status():
    core = training(Protection(ReplicaReach.OTHER_NODE))
    setback = lost_work.if_killed(core.state, 270)
    second = following(core, 200, found=setback)
    assert losses(second) == [(70, 0, "abrupt_end")]
    assert losses(following(second, 200, found=setback)) == []


def test_a_stored_setback_may_have_the_reason_of_a_later_release():
    stored = b'{"attempt_id":7,"round":1,"function":0,"finished_step":9,"kept_step":5,"reason":"new","more":1}'
    assert msgspec.json.decode(stored, type=Setback) == Setback(7, 1, 0, 9, 5, reason="new")


@pytest.mark.switches_off
def test_an_error_in_the_comparison_does_not_end_the_job(monkeypatch):
    monkeypatch.setattr(loss_reasons, "of_round", None)
    core = training()
    core.again(step=256)
    assert (core.index, core.logged("switched_off")) == (1, [Mentions("the risk report")])
