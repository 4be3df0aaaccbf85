"""A finished training that keeps hanging in Megatron's teardown ends the job, and is not requeued."""

import msgspec
import pytest

from perdure.controller.core.state.phase import JobPhase
from perdure.controller.core.state.retries import AttemptCarryover
from perdure.protocol.control.script_requests import FrameworkCheckpoint, TeardownBegun
from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.faults import FaultKind

from .....mentions import Mentions
from ..repeated_failures import fail, trained


def fail_in_teardown(core, kind=FaultKind.HARD_HANG, step=80):
    core.do(TeardownBegun(core.index))
    fail(core, step, "", kind=kind)


@pytest.mark.parametrize("kind", [FaultKind.SOFT_HANG, FaultKind.HARD_HANG, FaultKind.BARRIER_LATE])
def test_the_second_hang_ends_the_job(kind):
    core = trained(60, 80)
    fail_in_teardown(core, kind)
    assert (core.phase, core.resumed) == (JobPhase.RUNNING, (80, "durable"))
    fail_in_teardown(core, kind)
    assert core.ending == (ExitCode.NO_PROGRESS, Mentions("step 80", "committed", "teardown", "twice", "not requeued"))
    assert core.logged("struck") == []


def test_a_checkpoint_of_megatrons_writer_counts():
    core = trained()
    core.do(FrameworkCheckpoint(80, core.index, seconds=1.0))
    fail_in_teardown(core)
    fail_in_teardown(core)
    assert core.ending == (ExitCode.NO_PROGRESS, Mentions("step 80", "teardown"))


@pytest.mark.parametrize("committed", [(), (60,)])
def test_a_training_without_its_last_checkpoint_gets_the_usual_restarts(committed):
    core = trained(*committed)
    fail_in_teardown(core)
    fail_in_teardown(core)
    assert core.phase is JobPhase.RUNNING


def test_only_hangs_in_the_teardown_count():
    core = trained(60, 80, num_in_job_restarts=10)
    fail_in_teardown(core)
    fail(core, 80, "", kind=FaultKind.HARD_HANG)
    fail_in_teardown(core, FaultKind.EXCEPTION)
    assert core.phase is JobPhase.RUNNING
    fail_in_teardown(core)
    assert core.ending == (ExitCode.NO_PROGRESS, Mentions("teardown"))


def test_a_job_without_restarts_is_requeued_only_once():
    first = trained(60, 80, num_in_job_restarts=0)
    fail_in_teardown(first)
    assert first.ending[0] == ExitCode.REQUEUE
    second = trained(earlier=(60, 80), num_in_job_restarts=0)
    second.state.retries.follow(msgspec.json.decode(msgspec.json.encode(first.state.past), type=AttemptCarryover))
    fail_in_teardown(second)
    assert second.ending == (ExitCode.NO_PROGRESS, Mentions("teardown"))
