"""`perdure rollback` abandons the later steps, for this attempt and for all that follow."""

import pytest

from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.checkpoints import RESUME_CANDIDATES, SaveEvent, Tier
from perdure.protocol.control.operator_request import Action
from perdure.protocol.control.script_requests import FrameworkCheckpoint

from ....mentions import Mentions
from .failing import fail
from .rollbacks import ask, come_back, next_attempt, reenter, roll_back, save_present, trained


def test_no_later_round_or_attempt_returns_to_the_abandoned_steps():
    core = trained()
    roll_back(core, 10)
    assert core.outcome() == Mentions("after 10 are abandoned", "round 1 resumes from step 10", "step 36 is saved")
    assert next_attempt(core).resumed == (10, "durable")
    core.restart()
    assert core.resumed == (10, "durable")
    core.published(15)
    core.restart()
    assert core.resumed == next_attempt(core).resumed == (15, "durable")


def test_an_abandoned_step_is_not_due_in_save():
    core = trained(non_persistent_local_ckpt_dir="/local")
    core.written(30, Tier.LOCAL)
    roll_back(core, 10)
    core.only_local(12)
    assert core.logged("catch_up") == []


def test_the_new_branch_replaces_an_abandoned_checkpoint_of_the_same_step():
    core = trained()
    abandoned = core.save(20)
    roll_back(core, 10)
    core.written(20, Tier.DURABLE)
    assert core.orders("n0").commit[0].over == abandoned


def test_a_rollback_to_an_abandoned_step_undoes_the_first():
    core = trained()
    roll_back(core, 10)
    core.published(15)
    roll_back(core, 30)
    assert core.resumed == next_attempt(core).resumed == (30, "durable")


def test_the_launchers_ckpt_step_does_not_roll_back_again():
    core = next_attempt(trained(), ckpt_step=20)
    core.published(25)
    roll_back(core, 10)
    assert core.resumed == (10, "durable")
    core.published(12)
    assert next_attempt(core, ckpt_step=20).resumed == (12, "durable")
    assert next_attempt(core, ckpt_step=20, rollback_id=1).resumed == (20, "durable")


def test_the_repeated_steps_are_progress():
    core = trained(num_in_job_restarts=1)
    roll_back(core, 10)
    for step in (12, 14, 16):
        core.report("n0/0", step=step)
        core.restart()
    assert (core.phase, core.index) == (JobPhase.RUNNING, 4)


def test_unfinished_checkpoints_of_the_abandoned_steps_are_deleted():
    core = trained()
    core.written(40, Tier.DURABLE, [0])
    late = core.save_report(core.save(50), SaveEvent.WRITTEN, Tier.DURABLE, 1)
    roll_back(core, 10)
    core.report_saves("n1", late)
    assert core.pruned("n0", Tier.DURABLE) == [40, 50]


def test_a_request_during_a_recovery_waits_for_the_next_round_to_verify_its_checkpoint():
    core = trained()
    core.fault("n1/0")
    core.ask(Action.ROLLBACK, step=10)
    core.settle()
    assert core.resumed == (30, "durable")
    core.reply(35, 35)
    save_present(core)
    come_back(core)
    assert (core.index, core.resumed) == (2, (10, "durable"))


@pytest.mark.parametrize("is_found", [True, False])
def test_a_checkpoint_that_the_ledger_has_forgotten_is_searched_while_the_ranks_train(is_found):
    core = trained(range(1, 2 * RESUME_CANDIDATES), replica_check_interval=None)
    oldest = core.found(0, save=core.save(1))
    core.ask(Action.ROLLBACK, step=1)
    assert (core.phase, core.orders("n1").search[1], core.outcome()) == (JobPhase.RUNNING, 1, None)
    core.inventory["n0"] = [oldest] * is_found
    core.report_inventory("n0", included_step=1)
    assert core.orders("n1").search is None
    if is_found:
        core.reply(35, 35)
        save_present(core)
        come_back(core)
        assert core.resumed == (1, "durable")
    else:
        assert core.outcome().startswith("ERROR no usable checkpoint of step 1; the nearest are 31, 32")
        assert core.phase is JobPhase.RUNNING


@pytest.mark.parametrize(
    ("prepare", "reason"),
    [
        (lambda core: core.do(FrameworkCheckpoint(32, 0, seconds=1.0)), "its own checkpoint of step 32, not step"),
        (lambda core: core.next_function(), "first resilient function"),
        (lambda core: core.stop(), "already ending"),
    ],
)
def test_a_rollback_that_could_be_ignored_is_refused(prepare, reason):
    core = trained()
    prepare(core)
    attempt_id = core.state.attempt_id
    core.ask(Action.ROLLBACK, step=10)
    assert reason in core.outcome()
    assert (core.phase, core.state.attempt_id) == (JobPhase.RUNNING, attempt_id)


def test_a_rollback_that_the_home_has_not_stored_is_no_success():
    core = trained()
    roll_back(core, 10, is_recorded=False)
    core.wait()
    assert core.outcome().startswith("ERROR the steps after 10 are abandoned")
    assert "/old has not stored the rollback" in core.outcome()


@pytest.mark.parametrize("respawn", [True, False])
def test_the_next_round_waits_for_all_ranks_and_a_stuck_one_is_killed(respawn):
    core = trained(respawn=respawn, min_world_size=1, granularity="rank")
    ask(core, 10)
    core.reach_barrier("n0/0")
    core.fail_over()
    assert (core.phase, core.order("n1").kill) == (JobPhase.PLANNING, ())
    core.wait()
    assert "barrier_timeout" in core.order("n1").kill[0].why
    core.gone("n1/0")
    assert core.phase is JobPhase.PLANNING
    core.respawn("n1/0")
    assert (core.index, len(core.assigned), core.resumed) == (1, 2, (10, "durable"))


def test_a_stop_before_the_next_round_misses_no_checkpoint():
    core = trained()
    ask(core, 10)
    core.stop(code=0)
    assert core.ending[0] == 0


def test_an_earlier_request_for_a_checkpoint_finishes_first():
    core = trained()
    core.ask(Action.CHECKPOINT, keeps=True)
    core.ask(Action.ROLLBACK, step=10)
    core.reply(35, 35)
    assert core.phase is JobPhase.RUNNING
    core.published(36)
    core.reply(36, 36)
    save_present(core)
    assert (core.outcome(0), core.phase) == (
        "step 36 is committed in /old, and is exempt from most_recent_k",
        JobPhase.PLANNING,
    )


def test_an_earlier_reload_finishes_first():
    core = trained()
    core.ask(Action.RELOAD)
    core.ask(Action.ROLLBACK, step=10)
    assert (core.phase, core.state.training.rollbacks) == (JobPhase.RUNNING, ())


def test_a_kept_checkpoint_outlasts_the_same_step_of_the_new_branch():
    core = trained(most_recent_k=3)
    core.ask(Action.CHECKPOINT, keeps=True)
    core.reply(35, 35)
    kept = core.save(36)
    core.published(36)
    roll_back(core, 10)
    for step in (36, 40, 50, 60, 70):
        core.published(step)
    assert core.state.saves.records[kept].durable_is_good
    assert kept not in core.state.saves.durable_prunes


def test_a_rollback_to_a_former_directory_takes_effect_with_a_checkpoint_in_the_new_one():
    core = trained()
    core.move("/new", 40)
    core.published(40)
    ask(core, 10)
    come_back(core)
    core.reply(-1, -1)
    assert (core.resumed, core.outcome(), core.orders("n0").training.rollbacks) == ((10, "durable"), None, ())
    assert core.order("n0").orders.order.saves
    core.published(11)
    assert core.outcome() == Mentions("from step 10", "step 11 is committed in /new")
    assert [each.step for each in core.orders("n0").training.rollbacks] == [10]


def test_a_directory_without_a_checkpoint_cannot_record_a_rollback():
    core = trained()
    core.move("/new", 40)
    fail(core, 40)
    core.ask(Action.ROLLBACK, step=10)
    assert core.outcome().startswith("ERROR /new has no checkpoint yet")


def test_a_rollback_to_the_local_tier_takes_effect_with_a_durable_checkpoint():
    core = trained(non_persistent_local_ckpt_dir="/local")
    core.written(25, Tier.LOCAL)
    ask(core, 25)
    come_back(core)
    core.reply(-1, -1)
    core.written(26, Tier.LOCAL)
    assert (core.resumed, core.outcome(), core.orders("n0").training.rollbacks) == ((25, "local"), None, ())
    core.published(26)
    assert core.outcome().endswith("step 26 is committed in /old")
    assert next_attempt(core).resumed == (26, "durable")


def test_a_commit_of_the_requested_step_finishes_first():
    core = trained()
    roll_back(core, 10)
    save = core.written(30, Tier.DURABLE)
    core.ask(Action.ROLLBACK, step=30)
    assert core.phase is JobPhase.RUNNING
    core.report_saves("n0", core.save_report(save, SaveEvent.COMMITTED, Tier.DURABLE))
    core.reply(35, 35)
    save_present(core)
    come_back(core)
    assert core.resume().save == save


def test_a_kept_checkpoint_outlasts_its_quarantine():
    core = trained(most_recent_k=2, num_in_job_restarts=10)
    core.ask(Action.CHECKPOINT, keeps=True)
    core.reply(35, 35)
    kept = core.published(36)
    core.restart()
    while core.resumed[0] == 36:
        core.again(error="ValueError")
    for step in (36, 40, 50, 60):
        core.report("n0/0", step=step)
        core.published(step)
    assert core.pruned("n0", Tier.DURABLE)
    assert kept not in core.state.saves.durable_prunes


def test_a_quarantine_can_still_be_lifted_after_a_rollback_is_undone():
    core = trained(num_in_job_restarts=20)
    core.restart()
    while core.resumed[0] == 30:
        core.again(error="ValueError")
    ask(core, 10)
    reenter(core)
    while core.phase is JobPhase.RUNNING:
        core.again(error="ValueError")
    assert Mentions("step 30") in core.logged("quarantine_lifted")


def test_an_abandoned_checkpoint_is_not_missing_in_the_summary():
    core = trained()
    core.written(40, Tier.DURABLE, [0])
    roll_back(core, 10)
    core.published(15)
    tally = core.state.saves.tallies[Tier.DURABLE]
    assert (tally.missing_last_step, tally.saved_count, tally.tried_count) == (None, 5, 5)


def test_a_later_attempt_does_not_recommend_the_abandoned_step():
    core = trained()
    roll_back(core, 10)
    core.published(15)
    lines = next_attempt(core).logged("older_branch")
    assert lines == ["resuming from step 15, not step 36, which a rollback has abandoned"]


def test_the_command_returns_without_a_scan():
    core = trained()
    roll_back(core, 10)
    assert (core.orders("n0").search, core.outcome()) == (None, Mentions("after 10 are abandoned"))


def test_a_rollback_whose_first_step_never_ends_abandons_nothing():
    core = trained()
    ask(core, 10)
    reenter(core)
    while core.outcome() is None:
        core.wait()
    assert core.outcome() == Mentions("ERROR", "no step", "undone")
    reenter(core)
    assert core.resumed == next_attempt(core).resumed == (36, "durable")


def test_a_scan_that_never_ends_fails_the_command_but_not_the_job():
    core = trained()
    core.ask(Action.ROLLBACK, step=5)
    assert core.outcome() is None
    core.wait()
    assert core.outcome().startswith("ERROR")
    assert "save_timeout" in core.outcome()
    assert core.phase is JobPhase.RUNNING


def test_retention_takes_neither_the_present_step_nor_the_target():
    core = trained(steps=(10,), most_recent_k=1)
    core.ask(Action.ROLLBACK, step=10)
    core.reply(35, 35)
    core.reply(35, 35)
    present = core.written(36, Tier.DURABLE)
    assert (core.phase, core.orders("n0").commit[0].keeps) == (JobPhase.RUNNING, True)
    core.report_saves("n0", core.save_report(present, SaveEvent.COMMITTED, Tier.DURABLE))
    come_back(core)
    assert (core.resumed, core.pruned("n0", Tier.DURABLE)) == ((10, "durable"), [])
    for step in (20, 30, 36, 40, 50):
        core.published(step)
    assert core.state.saves.records[present].durable_is_good


def test_a_failed_save_of_the_present_step_calls_the_rollback_off():
    core = trained()
    core.ask(Action.ROLLBACK, step=10)
    core.reply(35, 35)
    core.reply(35, 35)
    fail(core, 36)
    assert core.outcome() == Mentions("ERROR", "ENOSPC", "--ckpt-step 10")
    assert (core.phase, core.state.training.rollbacks) == (JobPhase.RUNNING, ())


def test_a_job_that_keeps_failing_before_its_next_step_still_goes_back():
    core = trained()
    core.ask(Action.ROLLBACK, step=10)
    core.reply(35, 35)
    core.reply(35, 35)
    core.restart()
    core.reply(30, 30)
    core.fault("n1/0")
    core.reach_barrier(*core.assigned)
    core.enter(*core.assigned)
    come_back(core)
    assert core.resumed == (10, "durable")


def test_the_checkpoint_of_a_reload_does_not_displace_the_target():
    core = trained(steps=(10, 20), most_recent_k=2, save_interval=10)
    core.ask(Action.RELOAD)
    for slot in core.assigned:
        core.passed(slot, 25)
    core.published(core.state.stop.step)
    assert core.pruned("n0", Tier.DURABLE) == []
