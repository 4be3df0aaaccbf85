"""Each reason to keep an old checkpoint is enough by itself."""

from unittest.mock import Mock, sentinel

import pytest

from perdure.controller.core.saves import retention
from perdure.controller.core.state.phase import JobPhase
from perdure.controller.core.state.progress import Progress
from perdure.controller.core.state.saves import CheckpointKind, Suspicion, TierState
from perdure.protocol.checkpoints import SaveEvent, SaveReport
from perdure.protocol.divergence import Divergence, LossReport, LossState
from perdure.protocol.training import Rollback

from ..harness_with_operator import OperatedHarness
from ..harness_with_saves import DURABLE, LOCAL
from .states import ROUND, checkpoint, deleted_steps, resume_from, running

RESCUE = CheckpointKind.RESCUE


def superseded(job, tier=DURABLE, *, by=()):
    """Save the steps `by`, and return the steps that retention then deletes."""
    for step in by:
        checkpoint(job, step, tier)
    retention.drop_superseded(job, tier)
    return deleted_steps(job, tier)


def test_a_checkpoint_that_is_being_committed_or_queued_stays():
    job = running(most_recent_k=1)
    replaced = checkpoint(job, 10, round=0)
    committing = checkpoint(job, 10, round=1, state=TierState.COMMITTING)
    checkpoint(job, 10, state=TierState.QUEUED)
    job.saves.commits[committing.save] = sentinel.commit
    assert superseded(job, by=[20]) == [10]
    assert replaced.durable.dropped


def test_an_abandoned_checkpoint_goes_before_an_older_usable_one():
    job = running(most_recent_k=2)
    base = checkpoint(job, 10, ours=False)
    checkpoint(job, 20, ours=False)
    job.training.rollbacks = (Rollback(10, base.save.attempt_id, job.attempt_id),)
    assert superseded(job, by=[15]) == [20]


@pytest.mark.parametrize(
    ("fields_by_step", "deleted"),
    [
        pytest.param({}, [10, 30], id="the newest one before the agreed step"),
        pytest.param({10: {"certified": True}}, [20, 30], id="a certified one first"),
        pytest.param({10: {"certified": True, "round": ROUND - 1}}, [20, 30], id="also of the previous round"),
        pytest.param({10: {"certified": True, "round": ROUND - 2}}, [10, 30], id="not of an older round"),
        pytest.param({10: {"certified": True, "ours": False}}, [10, 30], id="not of an earlier job"),
    ],
)
def test_the_fallback_for_a_replica_mismatch_stays(fields_by_step, deleted):
    job = running(most_recent_k=1)
    job.round.validation.agreed_step = 30
    for step in (10, 20, 30):
        checkpoint(job, step, **fields_by_step.get(step, {}))
    assert superseded(job, by=[40]) == deleted


def test_the_resumed_checkpoint_of_an_earlier_job_can_be_that_fallback():
    job = running(most_recent_k=1)
    resume_from(job, checkpoint(job, 10, ours=False))
    job.round.validation.agreed_step = 15
    job.round.checkpoints.saved_step = 30
    assert superseded(job, by=[20, 30]) == [20]


@pytest.mark.parametrize("tier", [DURABLE, LOCAL])
@pytest.mark.parametrize("kind", [CheckpointKind.REGULAR, RESCUE])
def test_a_checkpoint_that_ranks_may_be_reading_stays(tier, kind):
    job = running(most_recent_k=2)
    resume_from(job, checkpoint(job, 10, tier, kind=kind))
    assert superseded(job, tier, by=[20, 30]) == []
    job.round.checkpoints.saved_step = 0
    assert superseded(job, tier) == [10]


@pytest.mark.parametrize("tier", [DURABLE, LOCAL])
def test_an_unfinished_checkpoint_stays_while_it_is_written_unless_it_is_an_old_rescue(tier):
    job = running()
    checkpoint(job, 10, tier, state=TierState.WRITING, round=1)
    checkpoint(job, 11, tier, state=TierState.WRITING, round=1).on[tier].is_carried = True
    checkpoint(job, 12, tier, state=TierState.WRITING, round=1, kind=RESCUE).on[tier].is_carried = True
    checkpoint(job, 13, tier, state=TierState.WRITING)
    assert superseded(job, tier, by=[20, 30]) == [10, 12]


def test_the_shards_of_a_failed_commit_stay_until_a_newer_checkpoint_is_committed():
    job = running(most_recent_k=None)
    checkpoint(job, 20, state=TierState.COMMIT_FAILED, is_kept=True)
    assert superseded(job, by=[10]) == []
    assert superseded(job, by=[30]) == [20]


def test_a_damaged_checkpoint_stays_until_the_limit_is_reached_and_a_kept_one_always():
    job = running(most_recent_k=2)
    checkpoint(job, 5, is_kept=True)
    checkpoint(job, 10).durable.bad = True
    assert superseded(job, by=[20]) == []
    assert superseded(job, by=[30]) == [10]


def test_a_local_rescue_stays_as_the_last_checkpoint_with_a_finite_loss():
    core = OperatedHarness().open()
    checkpoint(core.state, 10, LOCAL, kind=RESCUE)
    core.do(LossReport(core.index, 0, LossState.SKIPPED, 15))
    assert superseded(core.state, LOCAL, by=[20, 30]) == [20]


def test_a_rescue_displaces_no_local_checkpoint():
    job = running()
    checkpoint(job, 25, LOCAL, kind=RESCUE)
    assert superseded(job, LOCAL, by=[10, 20]) == []


@pytest.mark.parametrize(("stop", "deleted"), [(None, [10]), (sentinel.stop, [])])
def test_a_stop_confirms_no_quarantine(stop, deleted):
    job = running(most_recent_k=1)
    suspect = checkpoint(job, 10)
    job.saves.suspicions.known = [Suspicion(suspect.save, "NaN", 11, is_unreadable=False, reached=Progress(0, 12))]
    job.completed = 1
    job.stop.request = stop
    assert superseded(job, by=[20]) == deleted


@pytest.mark.parametrize(
    ("phase", "has_failed", "deleted"),
    [(JobPhase.STOPPING, True, []), (JobPhase.STOPPING, False, [10]), (JobPhase.PLANNING, True, [10])],
)
def test_a_job_that_ends_with_a_failed_round_deletes_nothing(phase, has_failed, deleted):
    job = running(most_recent_k=1)
    job.phase = phase
    if has_failed:
        job.closed = job.round
    assert superseded(job, by=[10, 20]) == deleted


def test_only_this_jobs_unfinished_checkpoints_of_earlier_rounds_are_deleted():
    job = running()
    checkpoint(job, 10, state=TierState.WRITING, round=1, ours=False)
    checkpoint(job, 20, state=TierState.WRITING, round=1)
    checkpoint(job, 30, state=TierState.WRITING)
    retention.drop_unfinished(job)
    assert (deleted_steps(job), deleted_steps(job, LOCAL)) == ([20], [])


@pytest.mark.parametrize(("fields", "is_remembered"), [({}, True), ({"round": 1}, False), ({"ours": False}, False)])
def test_a_deleted_checkpoint_is_remembered_while_ranks_may_report_on_it(fields, is_remembered):
    job = running()
    record = checkpoint(job, 10, **fields)
    retention.drop(job, record, DURABLE)
    retention.pruned(job, SaveReport(record.save, SaveEvent.PRUNED, DURABLE))
    assert (record.save in job.saves.records) == is_remembered


def test_a_deleted_checkpoint_is_remembered_until_the_last_node_has_deleted_its_shards():
    job = running()
    record = checkpoint(job, 10, LOCAL, round=1)
    retention.drop(job, record, LOCAL)
    for node, is_remembered in (("host1", True), ("host0", False)):
        retention.pruned(job, SaveReport(record.save, SaveEvent.PRUNED, LOCAL, node=node))
        assert (record.save in job.saves.records) == is_remembered


def test_a_checkpoint_is_deleted_only_from_the_tier_that_has_it():
    job = running(most_recent_k=2)
    checkpoint(job, 10, LOCAL, round=1)
    checkpoint(job, 11, DURABLE, round=1)
    assert superseded(job, LOCAL, by=[20, 30]) == [10]
    assert superseded(job, DURABLE, by=[21, 31]) == [11]


def test_the_checkpoints_of_the_round_after_a_rollback_may_still_complete():
    job = running()
    job.training.first_attempt_id = 1
    job.attempt_id = 2
    checkpoint(job, 10, state=TierState.WRITING, ours=False)
    checkpoint(job, 20, state=TierState.WRITING)
    retention.drop_unfinished(job)
    assert deleted_steps(job) == [10]


def test_a_rescue_of_step_0_displaces_nothing_until_the_health_checks_have_passed():
    job = running(most_recent_k=1)
    resume_from(job, checkpoint(job, 10))
    job.round.rescue = Mock(step=0, is_checked=False)
    assert superseded(job, by=[20, 30]) == []
    job.round.rescue.is_checked = True
    assert superseded(job) == [10, 20]


@pytest.mark.parametrize("tier", [DURABLE, LOCAL])
def test_a_rescue_supersedes_another_without_any_periodic_checkpoint(tier):
    job = running()
    checkpoint(job, 10, tier, kind=RESCUE)
    checkpoint(job, 20, tier, kind=RESCUE)
    assert superseded(job, tier) == [10]


@pytest.mark.parametrize(("is_applied", "deleted"), [(False, []), (True, [10])])
def test_the_target_of_a_rollback_stays_until_the_request_is_applied(is_applied, deleted):
    job = running(most_recent_k=1)
    job.operator = Mock(tentative_rollback=None, moves=[])
    job.operator.former_directory.return_value = None
    job.operator.pending = [Mock(request=Mock(step=10), is_applied=is_applied)]
    assert superseded(job, by=[10, 20]) == deleted


def test_three_needed_local_checkpoints_of_the_latest_function_displace_all_others(monkeypatch):
    job = running()
    checkpoint(job, 5, LOCAL, round=1)
    records = {step: checkpoint(job, step, LOCAL, function=1) for step in (10, 20, 30, 40, 50)}
    job.training.losses.by_function[1] = Divergence(1, 15, LossState.SKIPPED)
    monkeypatch.setattr(retention.shard_replication, "kept_for_node_loss", lambda job, good: [records[20]])
    assert superseded(job, LOCAL) == [5, 30, 40]
