"""A debugger suspends the job's timeouts, and quitting it ends the job."""

import pytest

from perdure.controller.core.state.events import Opened
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.reports.debugger import DebuggerState

from .....mentions import Mentions
from ...harness import CoreHarness


def test_all_agents_follow_each_prompt_and_the_log_has_one_line():
    core = CoreHarness((1, 1)).form()
    for _ in range(2):
        core.report("n1/0", debugger=DebuggerState.AT_PROMPT)
        assert core.order("n0").is_debugged
        core.report("n1/0", debugger=DebuggerState.NONE)
        assert not core.order("n0").is_debugged
    assert core.logged("debugger") == [Mentions("rank 1")]


def test_a_new_controller_keeps_the_timeouts_suspended():
    core = CoreHarness((1, 1)).form()
    core.report("n1/0", debugger=DebuggerState.AT_PROMPT)
    core.do(Opened("job", 1, 2, 2, core.settings))
    core.attach()
    assert core.order("n0").is_debugged


def test_a_rank_that_has_finished_waits_for_the_debugger():
    core = CoreHarness((2,)).form()
    core.report("n0/0", debugger=DebuggerState.AT_PROMPT)
    core.returns("n0/1")
    while core.now < 5000:
        core.wait()
    core.report("n0/0", debugger=DebuggerState.NONE)
    assert not core.state.round.faults.reports
    core.wait()
    assert core.state.round.faults.reports


def test_the_start_waits_for_a_debugger_and_ends_when_it_is_quit():
    core = CoreHarness((2,))
    core.attach()
    core.reach_barrier("n0/1")
    core.report("n0/0", debugger=DebuggerState.AT_PROMPT)
    while core.now < 5000:
        core.wait()
    assert core.phase is JobPhase.FORMING
    core.report("n0/0", debugger=DebuggerState.QUIT)
    core.gone("n0/0", 1)
    assert core.ending == (ExitCode.FAILED, Mentions("debugger", "n0/0"))


@pytest.mark.parametrize("dead", ["n0/0", "n1/0"])
def test_a_recovery_has_its_timeouts(dead):
    core = CoreHarness((1, 1)).form()
    core.report("n0/0", debugger=DebuggerState.AT_PROMPT)
    core.gone(dead)
    assert not core.order("n0").is_debugged


@pytest.mark.parametrize(("failed_after", "phase"), [(3, JobPhase.STOPPING), (50, JobPhase.RUNNING)])
def test_quitting_ends_the_job_unless_the_script_trains_on(failed_after, phase):
    core = CoreHarness((2,)).form()
    core.report("n0/0", debugger=DebuggerState.QUIT, step=3)
    core.report("n0/0", step=failed_after)
    core.fault("n0/0", step=failed_after)
    core.reach_barrier("n0/0", "n0/1")
    assert core.phase is phase
