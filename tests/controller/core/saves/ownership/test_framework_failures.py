"""The saves of a framework that fail, or that make no progress."""

import pytest
from msgspec.structs import replace

from perdure.controller.core.saves.ownership.framework_failures import describe_stall
from perdure.protocol.checkpoints import Tier
from perdure.protocol.control.script_requests import FrameworkCheckpoint, FrameworkSave
from perdure.protocol.faults import ExpiredTimeout, FaultKind

from .....mentions import Mentions
from ...harness import RANK, CoreHarness
from ..outcomes import code_after, running

FULL = "No space left on device"


def fail(core, step):
    core.do(FrameworkSave(step, core.index, "/lustre/run"))
    core.do(FrameworkSave(step, core.index, "/lustre/run", error=FULL))


def commit(core, step):
    core.do(FrameworkCheckpoint(step, core.index, 100, 1.0))


@pytest.mark.parametrize(("recovers", "code"), [(False, 99), (True, 0)])
def test_a_failure_stands_until_the_next_commit(recovers, code):
    core = running()
    commit(core, 10)
    fail(core, 20)
    assert core.logged("save_failed") == [Mentions("step 20", "/lustre/run", FULL, "step 10")]
    if recovers:
        commit(core, 22)
    assert (Tier.DURABLE in core.state.speeds.failing) is not recovers
    assert code_after(core, 22) == code


def stopped(past, *, limit=2, commits=False, fails=True):
    core = CoreHarness((1, 1), replace(RANK, num_job_retries_on_failure=limit), past=past).form()
    if commits:
        commit(core, 10)
    if fails:
        fail(core, 20)
    core.stop_at_once(75, "the time limit is near")
    return core


def test_stops_that_store_nothing_are_requeued_only_as_often_as_failures():
    past = None
    codes = []
    for _ in range(3):
        core = stopped(past)
        codes.append(core.state.code)
        past = core.state.past
    assert codes == [75, 75, 99]
    assert core.state.reason == Mentions("not stored", FULL, "3 attempts", "num_job_retries_on_failure=2")


def test_an_attempt_that_has_stored_a_checkpoint_begins_the_count_again():
    past = stopped(stopped(None).state.past).state.past
    core = stopped(past, commits=True)
    assert (core.state.code, core.state.past.unstored_stops) == (75, 0)


@pytest.mark.parametrize("arguments", [{"limit": None}, {"limit": 0, "fails": False}])
def test_other_stops_are_requeued(arguments):
    assert stopped(None, **arguments).state.code == 75


def test_a_stalled_save_is_a_problem_until_it_ends():
    core = running(save_timeout=300.0)
    core.do(FrameworkSave(20, 0, "/lustre/run"))
    assert (describe_stall(core.state), core.logged("save_stalled")) == ("", [])
    core.do(FrameworkSave(20, 0, "/lustre/run", is_stalled=True))
    assert core.logged("save_stalled") == [Mentions("step 20", "/lustre/run", "save_timeout=300")]
    assert describe_stall(core.state)
    commit(core, 20)
    assert not describe_stall(core.state)


@pytest.mark.parametrize("section", ["checkpointing", "step"])
def test_a_hang_in_the_wait_names_the_save(section):
    core = running()
    core.do(FrameworkSave(20, 0, "/lustre/run"))
    core.fault(core.assigned[0], FaultKind.SOFT_HANG, timeout=ExpiredTimeout("rank_section_timeouts", section))
    assert ("save of step 20 to /lustre/run" in core.logged("fault")[0]) is (section == "checkpointing")
