"""What counts as evidence against a checkpoint, and what a quarantine may delete."""

from functools import partial
from signal import SIGSEGV

import pytest
from msgspec.structs import replace

from perdure.controller.core.policies.placement.spares import hot_spares
from perdure.controller.core.saves import choose
from perdure.controller.core.saves.trust import quarantine
from perdure.controller.core.saves.trust.quarantine import RESTORE_ERROR
from perdure.controller.core.state.progress import Progress
from perdure.controller.core.state.saves import CheckpointKind, Suspicion, TierState
from perdure.protocol.faults import LINK_FLAP, FaultKind
from perdure.protocol.training import TrainingRecord

from ...harness_with_saves import BOTH, DURABLE, LOCAL, SavingHarness
from .. import states
from ..states import ROUND, deleted_steps, fail, fault_of, resume_from, running

RESCUE = CheckpointKind.RESCUE
checkpoint = partial(states.checkpoint, round=ROUND - 1)


def suspect(job, record, *, is_unreadable=False):
    record.durable.quarantined = True
    job.saves.suspicions.known.append(Suspicion(record.save, "NaN", record.step, is_unreadable, Progress(0, 99)))
    return record


@pytest.mark.parametrize(
    ("fault", "saved_step", "counts"),
    [
        ({}, 10, True),
        ({}, 11, False),
        ({"error": RESTORE_ERROR}, -1, True),
        ({"error": RESTORE_ERROR}, 0, False),
        ({"entered": False}, -1, False),
        ({"round": ROUND - 1}, -1, False),
        ({"kind": FaultKind.HEALTH_CHECK, "error": LINK_FLAP}, -1, False),
        ({"kind": FaultKind.OOM, "code": SIGSEGV}, -1, False),
    ],
)
def test_the_failures_that_count_against_the_resumed_checkpoint(fault, saved_step, counts):
    job = running()
    cause = fault_of(job, **fault)
    assert not quarantine.follows_restore(job.round, cause)
    resume_from(job, checkpoint(job, 10))
    job.round.checkpoints.saved_step = saved_step
    assert quarantine.is_suspect(job, cause) == counts


def test_a_restore_error_after_a_step_concerns_another_checkpoint():
    job = running()
    resume_from(job, checkpoint(job, 10))
    assert quarantine.is_unreadable(job, fault_of(job, error=RESTORE_ERROR, step=10))
    assert not quarantine.is_unreadable(job, fault_of(job, error=RESTORE_ERROR, step=11))


@pytest.mark.parametrize(
    ("fault", "is_finished", "round", "is_excused"),
    [
        ({}, True, ROUND, True),
        ({}, False, ROUND, False),
        ({}, True, ROUND - 1, False),
        ({"error": RESTORE_ERROR}, True, ROUND, False),
        ({"kind": FaultKind.SIGNAL, "code": SIGSEGV}, True, ROUND, False),
    ],
)
def test_an_exception_after_the_training_excuses_a_later_restore(fault, is_finished, round, is_excused):
    job = running()
    job.script.phase = replace(job.script.phase, round=round, step=10, has_ended=is_finished)
    cause = fault_of(job, **fault)
    quarantine.note_error(job, cause)
    resume_from(job, checkpoint(job, 10))
    assert quarantine.predates_restore(job, cause) == is_excused


@pytest.mark.parametrize(("kind", "count"), [(RESCUE, 1), (CheckpointKind.REGULAR, 0)])
def test_starting_over_is_a_fallback_only_for_a_rescue(kind, count):
    job = running()
    checkpoint(job, 5, state=TierState.WRITING)
    checkpoint(job, 6, function=1)
    resume_from(job, checkpoint(job, 10, kind=kind))
    assert quarantine.count_fallbacks(job) == count


@pytest.mark.parametrize("is_damaged", [False, True])
def test_the_quarantine_of_an_unreadable_checkpoint_is_lifted_once_unless_it_is_damaged(is_damaged):
    job = running()
    record = resume_from(job, checkpoint(job, 10))
    record.durable.bad = is_damaged
    quarantine.skip_unreadable(job, fail(job, error=RESTORE_ERROR))
    assert [tier for tier in (LOCAL, DURABLE) if record.on[tier].quarantined] == [DURABLE]
    quarantine.lift(job, "the job ends")
    assert record.durable.quarantined == is_damaged
    assert not quarantine.lift(job, "the job ends")


@pytest.mark.parametrize(("tier", "state"), [(LOCAL, None), (DURABLE, TierState.COMMITTING)])
def test_an_absent_node_or_a_pending_commit_is_no_damage(tier, state):
    job = running()
    record = resume_from(job, checkpoint(job, 10, tier, state=state))
    if tier is LOCAL:
        record.local.holders, record.local.held = {0: ["absent"]}, {"absent": [0]}
    assert not quarantine.is_damaged(job)
    record.on[tier].bad_shards.add((0, "absent"))
    assert quarantine.is_damaged(job)


def test_a_quarantine_is_confirmed_two_steps_later():
    job = running()
    resume_from(job, checkpoint(job, 10))
    quarantine.fall_back(job, fail(job))
    (suspicion,) = job.saves.suspicions.known
    for step in (11, 12):
        job.budget.furthest_step = step
        assert job.has_advanced(suspicion.reached) == (step == 12)


@pytest.mark.parametrize(("earlier_readers", "exclusions"), [(set(), 1), ({"host0"}, 0)])
def test_a_node_is_excluded_only_if_no_other_node_has_failed_to_read(earlier_readers, exclusions):
    job = running(nodes=3, active_world_size=2, min_world_size=2)
    record = resume_from(job, checkpoint(job, 10))
    job.saves.suspicions.unread[record.save] = set(earlier_readers)
    fail(job, rank=0, peer_error=True)
    quarantine.skip_unreadable(job, fail(job, error=RESTORE_ERROR))
    assert job.saves.suspicions.exclusion_count == exclusions


def test_a_quarantine_deletes_only_the_oldest_quarantined_rescues():
    job = running()
    checkpoint(job, 1).durable.quarantined = True
    checkpoint(job, 2, kind=RESCUE)
    checkpoint(job, 3, kind=RESCUE).durable.quarantined = True
    checkpoint(job, 4, kind=RESCUE).durable.quarantined = True
    checkpoint(job, 5, kind=RESCUE, state=TierState.RETIRED).durable.quarantined = True
    resume_from(job, checkpoint(job, 6, kind=RESCUE))
    quarantine.fall_back(job, fail(job))
    assert deleted_steps(job) == [3]


def test_a_replaced_checkpoint_stays_if_its_replacement_is_damaged():
    job = running()
    suspect(job, checkpoint(job, 10, round=1, state=TierState.REPLACED))
    checkpoint(job, 10).durable.bad = True
    assert quarantine.lift(job, "the job ends")
    assert deleted_steps(job) == []


@pytest.mark.parametrize(
    ("is_ours", "is_liftable", "resumed_step", "is_repeating"),
    [
        (False, True, 10, True),
        (False, True, None, True),
        (False, True, 20, False),
        (False, False, 10, False),
        (True, True, 10, False),
    ],
)
def test_the_fallbacks_whose_steps_are_no_sign_of_a_rollback(is_ours, is_liftable, resumed_step, is_repeating):
    job = running()
    job.training.record = TrainingRecord(1)
    suspect(job, checkpoint(job, 20, ours=is_ours))
    if not is_liftable:
        job.saves.suspicions.known.clear()
    if resumed_step is not None:
        resume_from(job, checkpoint(job, resumed_step, round=1))
    quarantine.note_fallback(job, job.round.resumes_from)
    assert (job.attempt_id in job.training.repeating) is is_repeating


def test_an_unmodified_script_gives_no_evidence():
    job = running()
    resume_from(job, checkpoint(job, 10))
    slot = job.round.assignments[1]
    slot.state = replace(slot.state, plain=True)
    job.round._unmodified = None
    assert not quarantine.is_suspect(job, fault_of(job))


def test_a_lost_node_explains_a_restore_error():
    job = running()
    resume_from(job, checkpoint(job, 10))
    job.round.faults.lost_agents = [job.round.assignments[0].agent]
    assert not quarantine.is_suspect(job, fault_of(job, error=RESTORE_ERROR))


@pytest.mark.parametrize(("left", "has_older", "is_skipped"), [(1, True, True), (2, True, False), (1, False, False)])
def test_the_last_restart_goes_to_an_older_checkpoint_instead_of_the_other_tier(left, has_older, is_skipped):
    job = running(num_in_job_restarts=left)
    job.budget.restarts = 1
    if has_older:
        checkpoint(job, 5)
    record = checkpoint(job, 10, LOCAL)
    record.durable.move_to(TierState.COMMITTED)
    job.round.resumes_from = choose.choose(job, job.round.assignments, first=False)
    quarantine.fall_back(job, fail(job))
    assert (record.local.quarantined, record.durable.quarantined) == (True, is_skipped)


def test_a_durable_copy_that_was_committed_after_the_resume_is_no_evidence():
    job = running(nodes=3, active_world_size=2)
    record = checkpoint(job, 10, LOCAL)
    job.round.resumes_from = choose.choose(job, job.round.assignments, first=False)
    assert quarantine.count_fallbacks(job) == 0
    record.durable.move_to(TierState.COMMITTED)
    quarantine.skip_unreadable(job, fail(job, error=RESTORE_ERROR))
    assert (record.local.quarantined, record.durable.quarantined) == (True, False)


@pytest.mark.parametrize("tier", [DURABLE, LOCAL])
def test_a_forgotten_checkpoint_counts_as_damaged(tier):
    job = running()
    job.saves.forget(resume_from(job, checkpoint(job, 10, tier)))
    quarantine.skip_unreadable(job, fail(job, error=RESTORE_ERROR))
    assert job.saves.suspicions.known == []


@pytest.mark.parametrize(("has_progressed", "saved_step", "count"), [(False, -1, 1), (True, -1, 0), (False, 0, 0)])
def test_a_new_step_or_a_checkpoint_resets_the_count_of_exclusions(has_progressed, saved_step, count):
    core = SavingHarness().open()
    if has_progressed:
        core.report("n0/0", step=5)
    job = core.state
    job.saves.suspicions.exclusion_count = 1
    job.round.checkpoints.saved_step = saved_step
    quarantine.note_progress(job)
    assert job.saves.suspicions.exclusion_count == count


def test_a_hot_spare_on_the_node_that_cannot_read_is_no_reason_to_exclude_it():
    job = SavingHarness((1, 2), replace(BOTH, active_world_size=2, granularity="rank")).open().state
    assert [spare.node for spare in hot_spares(job)] == [job.round.assignments[1].node]
    resume_from(job, checkpoint(job, 10))
    quarantine.skip_unreadable(job, fail(job, error=RESTORE_ERROR))
    assert job.saves.suspicions.exclusion_count == 0


def test_a_failure_without_a_rank_names_no_node():
    job = running(nodes=3, active_world_size=2, min_world_size=2)
    resume_from(job, checkpoint(job, 10))
    job.round.faults.add(fault_of(job, rank=0, error=RESTORE_ERROR), -1, job.now)
    quarantine.skip_unreadable(job, fail(job, error=RESTORE_ERROR))
    assert job.saves.suspicions.exclusion_count == 1


@pytest.mark.parametrize("is_durable", [False, True])
def test_a_carried_write_is_quarantined_on_the_durable_tier_only_if_it_has_gone_there(is_durable):
    job = running()
    record = resume_from(job, checkpoint(job, 10, LOCAL))
    if is_durable:
        record.durable.move_to(TierState.COMMITTED)
    plan = job.round.resumes_from
    plan.resume = replace(plan.resume, local=True, carried=(record.save,))
    quarantine.skip_unreadable(job, fail(job, error=RESTORE_ERROR))
    assert record.durable.quarantined == is_durable
