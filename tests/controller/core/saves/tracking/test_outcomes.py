"""Exit code 0 means that the work is stored, and `last=True` writes a step again if it is not."""

import pytest

from perdure.protocol.checkpoints import SaveEvent, ShardFailure
from perdure.protocol.messages.controller_agent import SlotPhase

from ...harness_with_saves import DURABLE, LOCAL
from ..outcomes import code_after, running

BUSY = ShardFailure.BUSY


def fail(core, step, failure=ShardFailure.ERROR, tier=DURABLE, why="ENOSPC"):
    core.written(step, tier, [1])
    core.report_saves("n0", core.save_report(core.save(step), SaveEvent.FAILED, tier, 0, failure=failure, why=why))


@pytest.mark.parametrize(("failure", "code"), [(ShardFailure.ERROR, 99), (ShardFailure.NOT_STAGED, 99), (BUSY, 0)])
def test_busy_buffers_are_no_failure_and_hide_none(failure, code):
    core = running()
    core.published(10)
    fail(core, 20, failure)
    fail(core, 30, BUSY)
    assert code_after(core, 30) == code
    assert "step 30; last=True" in core.finished.saves


def test_the_wording_of_an_error_does_not_excuse_it():
    core = running()
    fail(core, 20, why="skipped: both buffers are in use")
    assert code_after(core, 25) == 99


@pytest.mark.parametrize(("saved", "code"), [(10, 99), (20, 0)])
def test_exit_interval_requires_its_step(saved, code):
    core = running(exit_interval=20)
    core.published(saved)
    assert code_after(core, 20) == code


@pytest.mark.parametrize(("saves_again", "code"), [(False, 99), (True, 0)])
def test_a_failure_outlives_its_round_until_a_checkpoint_is_stored(saves_again, code):
    core = running()
    fail(core, 20)
    core.restart()
    if saves_again:
        core.published(15)
    assert code_after(core, 25) == code
    assert ("ENOSPC" in core.finished.reason) == bool(code)


@pytest.mark.parametrize(("last", "code"), [(False, 0), (True, 99)])
def test_a_checkpoint_that_a_fault_interrupted_counts_only_if_it_was_the_last(last, code):
    core = running()
    save = core.written(20, LOCAL)
    core.report_saves("n0", core.save_report(save, SaveEvent.WRITTEN, DURABLE, 0, last=last))
    core.restart()
    assert code_after(core, -1) == code


@pytest.mark.parametrize(("settings", "code"), [({}, 0), ({"save": None}, 99)])
def test_the_local_tier_counts_only_if_it_is_the_only_one(settings, code):
    core = running(**settings)
    fail(core, 20, tier=LOCAL)
    assert code_after(core, 25) == code


def test_a_replica_or_a_writer_that_ends_with_its_rank_is_no_failure():
    core = running(save=None)
    core.fault("n0/0")
    fail(core, 10, ShardFailure.WRITER_GONE, tier=LOCAL)
    core.settle()
    save = core.written(20, LOCAL)
    core.report_saves("n1", core.save_report(save, SaveEvent.WRITTEN, LOCAL, 0, "host1"))
    assert code_after(core, 20) == 0


@pytest.mark.parametrize(("stored", "is_declined", "code"), [(25, False, 0), (20, False, 99), (25, True, 99)])
def test_a_last_step_that_an_earlier_round_has_stored_needs_no_second_checkpoint(stored, is_declined, code):
    core = running()
    core.published(stored)
    core.restart()
    if is_declined:
        core.report_saves("n0", core.save_report(core.save(0), SaveEvent.STARTED, DURABLE))
    fail(core, 25)
    assert code_after(core, 25) == code


def test_a_stop_does_not_require_a_step_that_no_rank_has_finished():
    core = running()
    core.published(30)
    core.stop(0)
    for slot in core.assigned:
        core.report(slot, step=30, passed=30)
    core.fault("n0/0")
    assert core.ending[0] == 0


def test_the_setting_gives_0_back():
    core = running(require_stored=False)
    fail(core, 20)
    assert code_after(core, 20) == 0


def test_a_later_function_does_not_hide_a_missing_last_checkpoint():
    core = running()
    fail(core, 20)
    core.next_function()
    core.published(5)
    assert code_after(core, 5) == 99


@pytest.mark.parametrize(("asked", "saves", "code"), [(0, True, 0), (0, False, 99), (75, False, 75), (143, False, 143)])
def test_a_stop_without_its_checkpoint_replaces_only_code_0(asked, saves, code):
    core = running()
    core.published(10)
    core.stop(asked)
    for slot in core.assigned:
        core.passed(slot, 14)
    if saves:
        core.published(15)
    assert code_after(core, 15, left=True) == code


@pytest.mark.parametrize(("reached", "code"), [(10, 0), (15, 99)])
def test_a_stop_between_rounds_requires_the_step_that_was_reached(reached, code):
    core = running()
    core.published(10)
    core.fault("n1/0", step=reached)
    core.report("n1/0", step=-1)  # as for a new process
    core.stop(0)
    assert core.ending[0] == code


@pytest.mark.parametrize(("is_written", "code"), [(True, 0), (False, 99)])
def test_a_stop_that_cuts_off_a_last_save_before_its_first_shard_is_no_success(is_written, code):
    core = running()
    core.published(10)
    for slot in core.assigned:
        core.report(slot, step=15)
    core.returns(*core.assigned)
    core.stop(0)
    if is_written:
        core.published(15)
    else:
        core.wait()
    assert core.ending[0] == code


def test_a_step_is_written_again_when_all_ranks_wait_and_its_files_are_deleted():
    core = running()
    core.written(20, LOCAL)
    fail(core, 20)
    for slot in core.assigned:
        core.report(slot, awaits_repeat=20)
    assert core.order("n1").save_reply is None
    core.report_saves("n0", core.save_report(core.save(20), SaveEvent.PRUNED, DURABLE))
    assert core.order("n1").save_reply == (20, True)
    assert core.pruned("n0", LOCAL) == []
    core.published(20)
    assert core.pruned("n0", LOCAL) == [20]
    assert code_after(core, 20) == 0


def test_a_step_that_is_being_committed_is_not_written_again():
    core = running()
    save = core.written(20, DURABLE)
    for slot in core.assigned:
        core.report(slot, awaits_repeat=20)
    core.report_saves("n0", core.save_report(save, SaveEvent.COMMITTED, DURABLE))
    assert core.order("n1").save_reply == (20, False)


@pytest.mark.parametrize(("saved", "code"), [(20, 99), (25, 0)])
def test_a_stop_requires_the_last_step_of_a_rank_that_is_killed_after_the_function(saved, code):
    core = running()
    core.published(saved)
    for slot in core.assigned:
        core.report(slot, step=25)
    core.returns(*core.assigned)
    for slot, state in core.states.items():
        core.report(slot, phase=SlotPhase.OUTSIDE, functions=state.functions + 1)
    core.stop(0)
    for slot in core.states:
        core.gone(slot, -9)
    assert core.finished.code == code
