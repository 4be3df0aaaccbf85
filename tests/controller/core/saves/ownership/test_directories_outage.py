"""An error of the storage that may pass delays the start, or requeues the job."""

from perdure.controller.core.state.events import DirectoriesUnwritable
from perdure.controller.core.state.phase import JobPhase, Timer
from perdure.protocol.checkpoints import UnusableDirectory
from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.names import AgentName

from ...harness_with_saves import DURABLE, LOCAL, SavingHarness


def started_with(problem, agents=("n1",)):
    core = SavingHarness()
    core.attach()
    for agent in agents:
        core.do(DirectoriesUnwritable(AgentName(agent), (problem,)))
    core.report_inventory("n0")
    core.reach_barrier(*core.states)
    return core


def test_the_job_starts_once_the_outage_has_passed():
    core = started_with(UnusableDirectory(DURABLE, "503", is_outage=True))
    assert core.phase is JobPhase.FORMING
    assert core.logged("unwritable") == ["save on node host1: 503; waiting for the storage"]
    core.report_inventory("n1")
    assert core.state.round.assignments


def test_a_lasting_outage_on_one_node_requeues_the_job():
    core = started_with(UnusableDirectory(DURABLE, "Stale file handle", is_outage=True))
    for _ in range(100):
        if core.phase is JobPhase.FORMING:
            core.wait()
    assert core.now >= core.state.settings.forming_timeout
    assert (core.state.code, bool(core.state.round.assignments)) == (ExitCode.NOT_FORMED, False)
    assert "host1: Stale file handle" in core.state.reason


def test_an_outage_of_all_local_disks_does_not_end_a_job_with_a_durable_tier():
    core = started_with(UnusableDirectory(LOCAL, "Input/output error", is_outage=True), ("n0", "n1"))
    core.report_inventory("n1")
    assert core.state.round.assignments


def test_an_archived_newest_checkpoint_is_refused_at_once():
    assert started_with(UnusableDirectory(DURABLE, "archived", is_unreadable=True)).ending[0] == ExitCode.USAGE


def test_the_start_outlasts_the_wait_for_an_unreadable_checkpoint():
    core = SavingHarness()
    core.attach()
    problem = UnusableDirectory(DURABLE, "step 3 cannot be read", is_unreadable=True, has_older=True)
    core.do(DirectoriesUnwritable(AgentName("n0"), (problem,)))
    core.reach_barrier(*core.states)
    assert core.state.timers[Timer.FORMING] > core.now + core.state.settings.forming_timeout
    core.report_inventory("n0")
    core.report_inventory("n1")
    assert core.state.round.assignments
