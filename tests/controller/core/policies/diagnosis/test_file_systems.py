"""The job waits for a file system that stalls on most nodes."""

import pytest
from msgspec.structs import replace

from perdure.controller.core.state.events import Opened, ProgressReported
from perdure.controller.core.state.phase import JobPhase
from perdure.controller.history.waits import waiting_for
from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.messages.controller_agent import RankBeat, SlotPhase
from perdure.protocol.reports.node_health import HealthFinding, Problem
from perdure.protocol.reports.observation import StallReport

from .....mentions import Mentions
from ...harness import RANK
from .probing import ProbingCore

FIXED_SIZE = replace(RANK, min_world_size=2, respawn=True, num_job_retries_on_failure=2)


def blames_no_node(core):
    slots = core.state.roster.slots()
    return not core.state.nodes_to_avoid() and not any(record.is_excluded for record in slots)


def test_a_healthy_job_and_its_restart_make_no_probes():
    core = ProbingCore((1, 1)).form()
    core.pass_time(5000)
    core.fault("n0/0")
    core.settle()
    assert (core.index, core.order("n0").probe) == (1, 0)


def test_an_inquiry_ends_once_half_of_the_nodes_have_answered():
    core = ProbingCore((1, 1, 1, 1)).form()
    core.ask()
    core.answer("n0")
    assert (core.order("n3").probe, core.order("n3").probed) == (1, 0)
    core.answer("n1")
    assert core.order("n3").probed == 1
    assert core.now < 1


def test_silent_nodes_delay_an_inquiry_by_seconds():
    core = ProbingCore((1, 1, 1)).form()
    core.ask()
    core.answer("n0")
    core.wait()
    assert (core.order("n0").probed, core.order("n0").is_stalled) == (1, False)
    assert core.now < 6


@pytest.mark.parametrize(
    ("layout", "stalled", "waits"),
    [((2,), ["n0"], True), ((1, 1, 1), ["n1", "n2"], True), ((1, 1), ["n1"], False), ((1, 1, 1), ["n1"], False)],
)
def test_the_job_waits_only_for_a_stall_of_most_nodes(layout, stalled, waits):
    core = ProbingCore(layout).form()
    core.stall(*stalled)
    assert (core.order("n0").probed, core.order("n0").is_stalled) == (1, waits)


def test_the_log_and_the_status_name_the_directory():
    core = ProbingCore((1, 1)).form()
    core.stall()
    core.pass_time(480)
    assert waiting_for(core.state, awaits_first_step=False) == Mentions("/lustre/job", "most of 2 nodes")
    core.recover()
    assert not core.order("n0").is_stalled
    assert core.logged("file_system") == [Mentions("waiting", "/lustre/job", "15 min"), Mentions("answers again")]
    assert waiting_for(core.state, awaits_first_step=False) == ""


def before_the_start(core):
    core.attach()


def before_the_entry(core):
    core.attach()
    core.reach_barrier(*core.states)


def after_the_first_return(core):
    core.form().returns("n0/0")


def after_a_fault(core):
    core.form().fault("n0/0")


def during_an_exit(core):
    core.form().fault("n0/0")
    core.report("n0/0", phase=SlotPhase.DYING)
    core.reach_barrier("n1/0")


@pytest.mark.parametrize(
    "reach", [before_the_start, before_the_entry, after_the_first_return, after_a_fault, during_an_exit]
)
def test_the_controllers_own_timeouts_wait_for_a_stall_and_leave_time_after_it(reach):
    core = ProbingCore((1, 1), FIXED_SIZE)
    reach(core)
    core.stalled = ("n0", "n1")
    core.pass_time(890)
    assert core.order("n0").is_stalled
    core.recover()
    core.pass_time(100)
    assert core.phase is not JobPhase.STOPPING
    assert len(core.state.round.faults.reports) == (reach in (after_a_fault, during_an_exit))
    assert blames_no_node(core)


def test_a_timeout_of_the_controller_counts_at_once_if_the_probes_return():
    core = ProbingCore((1, 1))
    after_the_first_return(core)
    core.pass_time(core.settings.completion_timeout + 0.1)
    assert core.order("n0").probed == 1
    assert core.state.round.faults.reports


@pytest.mark.parametrize("stalls", [True, False])
@pytest.mark.parametrize("timeout", ["output_timeout", "soft_timeout"])
def test_the_timeouts_of_an_unmodified_script_need_an_inquiry(timeout, stalls):
    core = ProbingCore((1,), replace(RANK, output_timeout=50.0))
    core.states["n0/0"] = replace(core.states["n0/0"], plain=True)
    core.form()
    core.stalled = ("n0",) if stalls else ()
    if timeout == "output_timeout":
        core.do(ProgressReported("n0", (RankBeat(0, 0, -1),), 70.0), 70.0)
    else:
        core.do(StallReport("n0", 0, level=1, idle_s=70.0, is_timed_out=True), 70.0)
    core.answer()
    core.recover()
    assert bool(core.state.round.faults.reports) is not stalls


def test_a_health_command_that_fails_during_a_stall_excludes_no_node():
    core = ProbingCore((1, 1)).form()
    core.stall()
    core.fault("n0/0")
    core.checked("n1", HealthFinding(Problem.BAD_NODE, "node_health_command exited with code 1"))
    assert blames_no_node(core)


def test_a_stall_does_not_excuse_a_failing_gpu():
    core = ProbingCore((1, 1, 1), replace(FIXED_SIZE, active_world_size=2)).form()
    core.stall()
    for _ in range(4):
        if "n1/0" not in core.assigned:
            break
        core.pass_time(30)
        core.fault("n1/0", error="RuntimeError", message="RuntimeError: CUDA error: unspecified launch failure")
        core.settle()
    assert list(core.assigned) == ["n0/0", "n2/0"]


def test_a_stop_keeps_its_deadline():
    core = ProbingCore((1, 1)).form()
    core.stall()
    core.stop()
    assert not core.order("n0").is_stalled
    core.pass_time(core.settings.preempt_time)
    assert core.phase is JobPhase.STOPPING


def test_a_new_controller_keeps_waiting_for_the_rest_of_the_time():
    core = ProbingCore((1, 1)).form()
    core.stall()
    core.pass_time(600)
    core.do(Opened("job", 2, 2, 2, core.settings, wall=600.0))
    core.attach()
    assert core.order("n0").is_stalled
    core.pass_time(310)
    assert not core.order("n0").is_stalled


def outlast_the_wait(core):
    core.pass_time(901)
    assert not core.order("n0").is_stalled
    core.hang()
    core.settle()


def test_a_longer_stall_costs_one_restart_and_no_node():
    core = ProbingCore((1, 1)).form()
    core.stall()
    outlast_the_wait(core)
    assert core.state.round.index == 1
    assert core.order("n0").is_stalled
    assert any("a stall of the file system of /lustre/job" in getattr(each, "text", "") for each in core.commands)
    core.pass_time(600)
    core.recover()
    assert core.phase is JobPhase.RUNNING
    assert blames_no_node(core)


def test_a_stall_that_outlasts_the_restart_too_leads_to_a_requeue():
    core = ProbingCore((1, 1), FIXED_SIZE).form()
    core.stall()
    outlast_the_wait(core)
    outlast_the_wait(core)
    assert core.ending == (ExitCode.REQUEUE, Mentions("a file server", "/lustre/job"))
    assert blames_no_node(core)


def test_processes_that_a_lasting_stall_keeps_from_ending_cost_no_slot():
    core = ProbingCore((1, 1), FIXED_SIZE)
    during_an_exit(core)
    core.stall()
    core.pass_time(1790)
    assert core.phase is not JobPhase.STOPPING
    core.pass_time(200)
    assert core.ending == (ExitCode.REQUEUE, Mentions("/lustre/job"))
    assert blames_no_node(core)


@pytest.mark.parametrize("makes_steps", [True, False])
@pytest.mark.parametrize(("timeout_s", "stalls"), [(60, 20), (600, 3)])
def test_a_slow_file_system_cannot_hide_a_hang_forever(makes_steps, timeout_s, stalls):
    core = ProbingCore((1, 1)).form()
    for _ in range(stalls):
        core.step += makes_steps
        core.stall()
        is_waiting = core.order("n0").is_stalled
        core.recover()
        core.pass_time(timeout_s)
    assert is_waiting is makes_steps


# ---- slow lookups -------------------------------------------------------------------------------------------------


def after_a_brief_stall():
    core = ProbingCore((1, 1, 1), FIXED_SIZE).form()
    core.stall()
    assert core.order("n0").is_stalled, "it may be the end of a long stall"
    core.pass_time(1)
    core.recover()
    core.pass_time(60)
    return core


def test_a_brief_stall_explains_one_timeout_and_the_hang_blames_neither_it_nor_the_slowest_node():
    core = after_a_brief_stall()
    core.stall()
    assert (core.order("n0").probed, core.order("n0").is_stalled) == (2, False)
    core.stalled = ("n2",)
    core.answer()
    core.hang()
    core.settle()
    assert core.index == 1
    about_files = [each.text for each in core.commands if "file system" in getattr(each, "text", "")]
    assert about_files == [Mentions("waiting for"), Mentions("answers again")]


def test_a_long_stall_after_a_brief_one_is_waited_for():
    core = after_a_brief_stall()
    core.stall()
    core.pass_time(11)
    assert core.order("n0").is_stalled


@pytest.mark.parametrize("reach", [after_the_first_return, during_an_exit])
def test_slow_lookups_put_off_a_timeout_of_the_controller_only_once(reach):
    core = ProbingCore((1, 1), FIXED_SIZE)
    reach(core)
    for _ in range(2):
        while not core.state.file_systems.awaited:
            core.wait()
        due = dict(core.state.file_systems.held_timers)
        core.stalled = ("n0", "n1")
        core.answer()
        core.pass_time(1)
        core.recover()
    assert due
    assert all(core.state.timers.get(timer, 0.0) <= core.now for timer in due)


# ---- blocked reads ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("nodes", "spares", "reading", "waits"),
    [(8, 0, ["n0", "n1"], True), (1, 1, ["n0"], True), (8, 0, ["n0"], False), (2, 0, ["n1"], False)],
)
def test_the_job_waits_for_reads_that_are_blocked_on_two_nodes_or_on_the_only_one(nodes, spares, reading, waits):
    core = ProbingCore((1,) * (nodes + spares), replace(RANK, active_world_size=nodes)).form()
    core.block_reads(*reading)
    core.pass_time(480)
    assert (core.order("n0").probed, core.order("n0").is_stalled) == (1, waits)
    assert ("/lustre/corpus.bin" in waiting_for(core.state, awaits_first_step=False)) is waits
    core.recover()
    assert (core.index, core.order("n0").is_stalled) == (0, False)


def test_blocked_reads_matter_only_once_a_timeout_expires():
    core = ProbingCore((1, 1)).form()
    core.reading = ("n0", "n1")
    core.answer()
    assert (core.order("n0").is_stalled, core.logged("file_system")) == (False, [])


def test_a_blocked_read_of_one_node_changes_nothing_about_its_hangs():
    logs = []
    for reading in ((), ("n1",)):
        core = ProbingCore((1, 1, 1), replace(FIXED_SIZE, active_world_size=2)).form()
        for _ in range(2):
            core.block_reads(*reading)
            core.hang()
            core.settle()
        logs.append(core.logged("file_system") + core.logged("suspect") + core.logged("node_health"))
        assert blames_no_node(core)
    assert logs == [[], []]


def test_reads_that_stay_blocked_in_new_processes_lead_to_a_requeue():
    core = ProbingCore((1, 1), FIXED_SIZE).form()
    for _ in range(2):
        core.block_reads("n0", "n1")
        core.pass_time(901)
        core.hang()
        core.recover()  # the reads end with their processes
        core.settle()
    assert core.ending == (ExitCode.REQUEUE, Mentions("a file server", "/lustre/corpus.bin"))
    assert blames_no_node(core)
