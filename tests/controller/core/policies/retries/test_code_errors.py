"""An error in the code fails fast, and a job goes back only if the state can be the cause."""

import msgspec
import pytest

from perdure.controller.core.policies.retries.code_errors import OTHER_RANKS_S
from perdure.controller.core.policies.retries.escalation import OUTAGE_S
from perdure.controller.core.state.phase import JobPhase, Timer
from perdure.controller.core.state.retries import ERRORS_KEPT, AttemptCarryover
from perdure.protocol.control.script_requests import TrainingPhase
from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.faults import ErrorOrigin, FaultKind

from ...harness import RANK, CoreHarness
from ..repeated_failures import fail, fail_to_the_end, recover, remedies, trained


def fail_everywhere(core, error, **fault):
    for slot in core.assigned:
        core.report(slot, step=95)
        core.fault(slot, error=error, **fault)
    recover(core)


def fail_alone(core, error):
    core.report("n0/1", step=95)
    core.fault("n0/1", error=error)
    if core.phase is JobPhase.RUNNING:
        assert core.state.timers[Timer.OTHER_RANKS] <= core.now + OTHER_RANKS_S
        core.wait()
    recover(core)


def test_a_code_error_gets_one_retry_in_new_processes():
    core = trained(60, 80)
    fail(core, 95, "NameError")
    assert {state.generation for state in core.states.values()} == {2}
    fail(core, 95, "NameError")
    assert (core.ending[0], core.logged("struck")) == (ExitCode.NO_PROGRESS, [])
    assert "the same command continues" in core.ending[1]


def test_a_job_without_a_checkpoint_promises_no_continuation():
    core = trained()
    assert len(fail_to_the_end(core, 95, "NameError")) == 2
    assert "continues" not in core.ending[1]


def test_a_code_error_of_reused_processes_ends_the_job_only_in_new_ones():
    core = trained(60, 80)
    for reused in (True, True, False):
        assert core.phase is JobPhase.RUNNING
        fail(core, 95, "NameError", reused=reused)
    assert (remedies(core), core.ending[0]) == (["restart_mode"], ExitCode.NO_PROGRESS)


@pytest.mark.parametrize(("step", "place"), [(96, "train.py:1"), (95, "train.py:2")])
def test_progress_or_another_place_is_no_recurrence(step, place):
    core = trained(60, 80)
    fail(core, 95, "NameError", place="train.py:1")
    fail(core, step, "NameError", place=place)
    assert core.phase is JobPhase.RUNNING


@pytest.mark.parametrize("error", ["TypeError", "AttributeError"])
def test_the_abort_waits_for_a_slower_rank_to_raise_the_same_error(error):
    core = trained(60, 80, restart_mode="process")
    fail(core, 95, error)
    core.fault("n0/1", error=error, step=95)
    assert core.phase is JobPhase.RUNNING
    core.fault("n0/0", error=error, step=95)
    recover(core)
    assert core.ending[0] == ExitCode.NO_PROGRESS


def test_a_type_error_of_one_rank_gets_a_spare():
    core = CoreHarness((3,), msgspec.structs.replace(RANK, active_world_size=2)).form()
    for _ in range(3):
        fail_alone(core, "TypeError")
    assert (core.phase, core.assigned) == (JobPhase.RUNNING, ["n0/0", "n0/2"])


@pytest.mark.parametrize(("error", "origin"), [("TypeError", ErrorOrigin.LOADER), ("OSError", None)])
def test_an_error_that_may_pass_is_retried_for_the_length_of_an_outage(error, origin):
    core = trained(60, 80)
    while core.now < OUTAGE_S:
        fail_everywhere(core, error, origin=origin)
        assert core.phase is JobPhase.RUNNING


@pytest.mark.parametrize("origin", [ErrorOrigin.LOADER, ErrorOrigin.MEMORY, ErrorOrigin.AFTER_TRAINING])
@pytest.mark.parametrize("is_after_restore", [False, True])
def test_the_job_goes_back_only_for_an_error_that_began_with_the_restore(origin, is_after_restore):
    core = trained(60, 80)
    if is_after_restore:
        fail(core, 95, "Once")
    resumed = fail_to_the_end(core, 95, "RuntimeError", origin=origin)
    assert ((60, "durable") in resumed, core.ending[0]) == (is_after_restore, ExitCode.NO_PROGRESS)


@pytest.mark.parametrize("fault", [{}, {"kind": FaultKind.EXIT, "code": 1}])
def test_the_reported_end_of_the_training_protects_the_final_checkpoint(fault):
    core = trained(60, 80)
    core.do(TrainingPhase(0, has_ended=True, step=80))
    fail_to_the_end(core, 80, **fault)
    assert (core.logged("struck"), core.ending[0]) == ([], ExitCode.NO_PROGRESS)


def test_a_requeued_job_knows_that_the_error_predates_the_restore():
    first = trained(60, 80)
    fail(first, 80, "OutOfMemoryError", origin=ErrorOrigin.MEMORY)
    second = trained(earlier=(60, 80))
    second.state.retries.follow(msgspec.json.decode(msgspec.json.encode(first.state.past), type=AttemptCarryover))
    resumed = fail_to_the_end(second, -1, "OutOfMemoryError", origin=ErrorOrigin.MEMORY)
    assert set(resumed) == {(80, "durable")}
    assert len(resumed) < 10


def test_the_remembered_errors_are_bounded():
    core = trained()
    for step in range(2 * ERRORS_KEPT):
        fail(core, step, f"Error{step}", origin=ErrorOrigin.LOADER)
    assert len(core.state.past.first_errors) == ERRORS_KEPT


@pytest.mark.parametrize("error", ["KeyError", "ModuleNotFoundError", "FileNotFoundError"])
def test_a_misspelt_key_module_or_path_repeats_no_step(error):
    assert set(fail_to_the_end(trained(60, 80), 80, error)[1:]) == {(80, "durable")}


def test_a_checkpoint_before_the_failing_line_earns_no_further_retry():
    core = trained(60, 80, restart_mode="process")
    fail(core, 95, "AttributeError")
    core.published(94)
    core.fault("n0/1", error="AttributeError", step=95)
    assert core.phase is JobPhase.RUNNING, "the abort waits for the other rank"
    core.fault("n0/0", error="AttributeError", step=95)
    recover(core)
    assert core.ending[0] == ExitCode.NO_PROGRESS


@pytest.mark.parametrize("error", ["RuntimeError", "OSError"])
def test_a_disk_that_fills_up_after_a_restore_blames_no_checkpoint(error):
    core = trained(earlier=(60, 80))
    assert set(fail_to_the_end(core, 95, error, origin=ErrorOrigin.WRITE)) == {(80, "durable")}
    assert core.logged("struck") == []


@pytest.mark.parametrize("error", ["AssertionError", "StopIteration"])
def test_the_end_of_the_data_gets_one_retry_and_blames_no_checkpoint(error):
    core = trained(earlier=(60, 80))
    assert fail_to_the_end(core, -1, error, origin=ErrorOrigin.END_OF_DATA) == [(80, "durable")] * 2
    assert (core.ending[0], core.logged("struck")) == (ExitCode.NO_PROGRESS, [])
    assert "the data has ended" in core.state.reason


@pytest.mark.parametrize(
    ("error", "origin"), [("IndexError", ErrorOrigin.DATA_SETUP), ("StopIteration", ErrorOrigin.END_OF_STREAM)]
)
def test_data_that_cannot_be_built_or_read_is_retried_and_blames_no_checkpoint(error, origin):
    core = trained(earlier=(60, 80))
    resumes = fail_to_the_end(core, -1, error, origin=origin)
    assert len(resumes) > 2
    assert (set(resumes), core.logged("struck")) == ({(80, "durable")}, [])
    assert ("the data has ended" in core.state.reason) == (origin is ErrorOrigin.END_OF_STREAM)
