"""How a job ends: exit codes, reasons, budgets, crash loops, and errors that are not retried."""

import msgspec
import pytest

from perdure.controller.core.policies.processes.deaths import START_FAILURES_LIMIT, STARTED_AFTER_S
from perdure.controller.core.state.budget import FIRST_STEPS_S, SAME_FAILURE_LIMIT, SAME_FAILURE_LIMIT_WITHOUT_STEPS
from perdure.controller.core.state.commands import Log
from perdure.controller.core.state.events import LinkLost, Opened
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.faults import FaultKind
from perdure.protocol.host.text import counted
from perdure.protocol.messages.controller_agent import Phase, SlotPhase, SlotState
from perdure.protocol.names import AgentName, Slot
from perdure.protocol.settings import Settings

from ....mentions import Mentions
from ..harness import RANK, CoreHarness
from .completion import complete


def with_(**changes: object) -> Settings:
    return msgspec.structs.replace(RANK, **changes)


def rounds_until_the_end(core: CoreHarness, *, step: bool = True, limit: int = 20, error: str = "OSError") -> int:
    """Fail rank 0 in every round, with another error each time if there is progress. Return the number of rounds."""
    for number in range(limit):
        if step:
            core.report("n0/0", step=number * 10)
        core.fault("n0/0", error=error)
        core.settle()
        if core.phase is JobPhase.STOPPING:
            return number + 1
    raise AssertionError("it never ended")


@pytest.mark.parametrize("limit", [1, 2, 3, 7])
def test_max_iterations_is_the_exact_number_of_rounds(limit: int) -> None:
    core = CoreHarness((2,), with_(max_iterations=limit)).form()
    assert rounds_until_the_end(core) == limit
    code, reason = core.ending
    assert code == 90
    assert f"round {limit} would exceed the limit of {counted(limit, 'round')} (max_iterations)" in reason


@pytest.mark.parametrize("limit", [0, 1, 2, 5])
def test_max_rank_faults_is_the_exact_number_of_faults_survived(limit: int) -> None:
    core = CoreHarness((2,), with_(max_rank_faults=limit)).form()
    assert rounds_until_the_end(core) == limit + 1
    code, reason = core.ending
    assert code == 90
    assert f"{counted(limit + 1, 'rank fault')}, more than the limit of {limit} (max_rank_faults)" in reason
    assert "rank 0 (n0/0): exception in n0/0" in reason


def test_a_budget_survives_a_failover() -> None:
    core = CoreHarness((2,), with_(max_rank_faults=2)).form()
    for number in range(3):
        core.report("n0/0", step=number)
        core.fault("n0/0")
        core.do(Opened("job", 1, core.state.incarnation + 1, 0, core.settings))
        core.attach()
        core.settle()
    assert core.ending[0] == 90


def test_a_death_during_planning_counts_against_the_budget() -> None:
    core = CoreHarness((2, 2), with_(respawn=True, max_rank_faults=1)).form()
    core.gone("n0/0")
    core.reach_barrier("n0/1", "n1/0", "n1/1")
    core.gone("n1/1")
    core.respawn("n0/0")
    core.respawn("n1/1")
    assert core.ending[1].startswith("2 rank faults, more than the limit of 1 (max_rank_faults)")


def test_identical_failures_without_progress_end_the_job() -> None:
    core = CoreHarness((2,)).form()
    core.report("n0/0", step=5)
    assert rounds_until_the_end(core, step=False) == SAME_FAILURE_LIMIT
    code, reason = core.ending
    assert code == 93
    assert f"the same failure {SAME_FAILURE_LIMIT} times in a row without progress beyond step 5" in reason


def test_identical_failures_without_pings_mention_ping() -> None:
    core = CoreHarness((2,)).form()
    rounds_until_the_end(core, step=False)
    assert "times in a row without any reported step: rank" in core.ending[1]


def test_identical_failures_with_progress_are_retried() -> None:
    core = CoreHarness((2,)).form()
    for number in range(12):
        core.report("n0/0", step=number)
        core.fault("n0/0")
        core.settle()
    assert (core.phase, core.index) == (JobPhase.RUNNING, 12)


def test_a_function_that_never_pings_gets_more_retries() -> None:
    core = CoreHarness((2,)).form()
    assert rounds_until_the_end(core, step=False) == SAME_FAILURE_LIMIT_WITHOUT_STEPS
    assert core.ending[0] == 93


def test_a_buggy_program_that_never_pings_gets_no_extra_retries() -> None:
    core = CoreHarness((2,)).form()
    assert rounds_until_the_end(core, step=False, error="RuntimeError") == SAME_FAILURE_LIMIT


def test_a_program_error_after_the_job_has_worked_gets_the_extra_retries() -> None:
    core = CoreHarness((2,)).form()
    core.now += FIRST_STEPS_S
    assert rounds_until_the_end(core, step=False, error="RuntimeError") == SAME_FAILURE_LIMIT_WITHOUT_STEPS


def test_a_suspect_slot_is_excluded_before_the_job_ends() -> None:
    core = CoreHarness((3,), with_(active_world_size=2)).form()
    core.report("n0/0", step=5)
    for _ in range(SAME_FAILURE_LIMIT):
        core.fault("n0/0")
        core.settle()
    assert core.assigned == ["n0/2", "n0/1"]
    assert "3 identical failures in n0/0 without progress: excluding n0/0" in core.logged("suspect")[0]
    assert "2 ranks, 0 hot spares;" in core.logged("recovered")[-1], "an excluded process is no spare"


@pytest.mark.parametrize("error", ["ImportError", "ModuleNotFoundError", "TypeError", "SyntaxError"])
def test_a_buggy_program_is_not_retried(error: str) -> None:
    core = CoreHarness((2,)).form()
    core.fault("n0/0", error=error, detail="Traceback: the last line")
    core.settle()
    code, reason = core.ending
    assert code == 1
    assert "not retried" in reason
    assert "Traceback: the last line" in reason


@pytest.mark.parametrize("error", ["StateMismatch", "Untrusted"])
@pytest.mark.parametrize("step", [None, 30])
def test_a_state_that_does_not_match_the_checkpoint_ends_the_job(error: str, step: int | None) -> None:
    """The job ends at once with its own exit code, whatever its progress. No other checkpoint is tried."""
    core = CoreHarness((2,)).form()
    if step is not None:
        core.report("n0/1", step=step)
    core.fault("n0/0", error=error, detail="'w' has shape [3] in the state, and [4] as it was saved")
    core.settle()
    code, reason = core.ending
    assert code == ExitCode.STATE_MISMATCH
    assert "no checkpoint was changed" in reason
    assert "'w' has shape" in reason
    assert core.logged("struck") == []


def test_the_same_error_after_progress_is_retried() -> None:
    core = CoreHarness((2,)).form()
    core.report("n0/1", step=3)
    core.fault("n0/0", error="ImportError")
    core.settle()
    assert core.index == 1


def test_the_same_error_of_a_function_that_never_pings_but_ran_for_long_is_retried() -> None:
    core = CoreHarness((2,)).form()
    core.now += FIRST_STEPS_S
    core.fault("n0/0", error="TypeError")
    core.settle()
    assert core.index == 1


def test_a_checkpoint_or_a_long_round_shows_that_a_function_works_without_pings() -> None:
    """A later round may fail at once for a reason of its own."""
    core = CoreHarness((2,)).form()
    core.now += FIRST_STEPS_S
    core.fault("n0/0", kind=FaultKind.SIGNAL)
    core.settle()
    core.fault("n0/0", error="TypeError")
    core.settle()
    assert core.index == 2


@pytest.mark.parametrize("phase", [SlotPhase.STARTING, SlotPhase.AT_BARRIER])
def test_a_spare_that_exits_does_not_affect_a_running_job(phase: SlotPhase) -> None:
    """For example, a node that joins late may be unable to import the program."""
    core = CoreHarness((1,), with_(respawn=True, active_world_size=1), expected=1).form()
    core.nodes["n1"], core.groups["n1"], core.processes["n1"] = "host1", "", 2
    core.states["n1/0"] = SlotState(Slot("n1/0"), 0, 1, SlotPhase.STARTING)
    core.attach("n1")
    if phase is SlotPhase.AT_BARRIER:
        core.reach_barrier("n1/0")
    core.gone("n1/0", 1)
    assert core.phase is JobPhase.RUNNING
    assert core.order("n1").generations == {"n1/0": 2}


def test_a_slot_whose_spares_keep_dying_at_once_stays_empty() -> None:
    core = CoreHarness((2,), with_(respawn=True, active_world_size=1)).form()
    for _ in range(START_FAILURES_LIMIT):
        core.gone("n0/1", 1)
        core.respawn("n0/1")
    core.now += STARTED_AFTER_S
    for _ in range(START_FAILURES_LIMIT + 1):
        assert core.logged("slot_empty") == []
        core.gone("n0/1", 1)
        core.respawn("n0/1")
    core.gone("n0/1", 1)
    assert core.logged("slot_empty") == [Mentions("n0/1", "3 processes", "died")]
    assert core.phase is JobPhase.RUNNING


def test_a_rank_replaced_before_its_exit_is_reported_is_not_a_failed_start() -> None:
    core = CoreHarness((2,), with_(respawn=True, active_world_size=1)).form()
    for step in range(2 * (START_FAILURES_LIMIT + 1)):
        [slot] = core.assigned
        core.report(slot, step=step, phase=SlotPhase.DYING)
        core.fault(slot, FaultKind.SIGNAL, error="")
        core.settle()
        assert core.assigned != [slot]
        core.gone(slot)
        assert core.logged("slot_empty") == []
        core.respawn(slot)


@pytest.mark.parametrize("respawn", [True, False])
def test_a_dead_spare_does_not_exclude_its_node(respawn: bool) -> None:
    """A dead rank does, with `granularity=node`."""
    core = CoreHarness((3,), with_(respawn=respawn, active_world_size=2, granularity="node")).form()
    for _ in range(START_FAILURES_LIMIT + 1 if respawn else 1):
        core.gone("n0/2", 1)
        if respawn and not core.logged("slot_empty"):
            core.respawn("n0/2")
    core.fault("n0/1")
    core.settle()
    assert (core.phase, core.assigned) == (JobPhase.RUNNING, ["n0/0", "n0/1"])


def test_an_exit_before_check_in_is_logged_with_its_code_and_stderr() -> None:
    core = CoreHarness((2, 2))
    core.attach()
    core.reach_barrier("n0/0", "n0/1", "n1/0")
    core.gone("n1/1", 3, stderr="Traceback (most recent call last):\n  ...\nKeyError: 'lr'\n")
    code, reason = core.ending
    first, *rest = reason.splitlines()
    assert code == 3
    assert "n1/1: exited with code 3 before it reached the training code: KeyError: 'lr'; not retried" in first
    assert rest == ["Traceback (most recent call last):", "  ...", "KeyError: 'lr'"]


def test_a_single_line_of_stderr_is_logged_once() -> None:
    core = CoreHarness((1,))
    core.attach()
    core.gone("n0/0", 2, stderr="python: can't open file 'trian.py'\n")
    assert core.ending[1].count("can't open file") == 1


@pytest.mark.parametrize("code", [16, 17, 75])
def test_policy_exit_codes_are_passed_through(code: int) -> None:
    core = CoreHarness((2, 2), with_(active_world_size=2)).form()
    core.gone("n0/1", code)
    assert core.ending[0] == code
    assert f"rank 1 (n0/1): exited with code {code}" in core.ending[1]
    assert core.order("n1").code == code


def test_an_early_exit_with_code_0_is_a_fault() -> None:
    core = CoreHarness((2, 2), with_(active_world_size=3)).form()
    core.gone("n0/1", 0)
    core.settle()
    assert core.assigned == ["n0/0", "n1/1", "n1/0"]
    assert "exited with code 0 inside the training code" in core.logged("fault")[0]


def test_a_completed_job_and_its_spares_exit_with_0() -> None:
    core = CoreHarness((2, 2), with_(active_world_size=3)).form()
    complete(core)
    for slot in core.states:
        core.gone(slot, 0)
    assert core.finished is not None
    assert (core.finished.code, core.finished.reason) == (0, "completed")


@pytest.mark.parametrize(("after", "code"), [(True, ExitCode.WORLD_TOO_SMALL), (False, ExitCode.COMPLETED)])
def test_losing_a_node_after_the_function_fails_the_job(after: bool, code: int) -> None:
    """Its scripts may have been about to write the result. A node that was lost earlier does not matter."""
    core = CoreHarness((1, 1)).form()
    if after:
        complete(core)
    core.do(LinkLost(AgentName("n1"), dead=True))
    if not after:
        core.settle()
        del core.states["n1/0"]
        complete(core)
    core.gone("n0/0", 0)
    assert core.ending[0] == code
    assert ("n1/0" in core.ending[1]) == after


@pytest.mark.parametrize(("codes", "expected"), [((0, 5), 5), ((0, -11), 139), ((3, 4), 3)])
def test_an_exit_code_after_completion_becomes_the_jobs(codes: tuple[int, int], expected: int) -> None:
    core = CoreHarness((2,)).form()
    complete(core)
    for slot, code in zip(core.states, codes, strict=True):
        core.report(slot, phase=SlotPhase.DYING)
        core.gone(slot, code)
    assert core.finished is not None
    assert core.finished.code == expected
    assert f"a process exited with code {expected} afterwards" in core.finished.reason


def test_the_job_waits_for_the_exit_status_of_a_dying_process_after_completion() -> None:
    core = CoreHarness((1,)).form()
    complete(core)
    core.report("n0/0", phase=SlotPhase.DYING)
    assert core.phase is JobPhase.RELEASED


def test_a_spare_on_the_suspects_node_cannot_replace_it() -> None:
    core = CoreHarness((3,), with_(granularity="node", active_world_size=2)).form()
    core.report("n0/0", step=5)
    for _ in range(SAME_FAILURE_LIMIT):
        core.fault("n0/0")
        core.settle()
    code, reason = core.ending
    assert code == ExitCode.NO_PROGRESS
    assert "the same failure" in reason


def test_a_starting_process_is_waited_for_if_too_few_are_ready() -> None:
    """`barrier_timeout` applies to existing ranks, and `startup_timeout` to new processes."""
    core = CoreHarness((2,), with_(respawn=True, min_world_size=2)).form()
    core.gone("n0/1")
    core.reach_barrier("n0/0")
    core.states["n0/1"] = SlotState(Slot("n0/1"), 1, 2, SlotPhase.STARTING)
    core.report("n0/1")
    for _ in range(3):
        core.wait()
    assert core.phase is JobPhase.PLANNING
    core.report("n0/1", phase=SlotPhase.AT_BARRIER, port=9000)
    assert core.phase is JobPhase.RUNNING


@pytest.mark.parametrize("when", ["before", "after"])
def test_a_late_exit_status_from_an_earlier_round_does_not_fail_the_job(when: str) -> None:
    """The kernel reports the exit status after freeing the memory, which may take longer than the next round."""
    core = CoreHarness((2, 2)).form()
    core.report("n0/1", phase=SlotPhase.DYING)
    core.fault("n0/1", FaultKind.SIGNAL, error="")
    core.settle()
    assert core.assigned == ["n0/0", "n1/1", "n1/0"]
    if when == "before":
        core.gone("n0/1", -9)
    core.returns(*core.assigned)
    if when == "after":
        core.gone("n0/1", -9)
    assert core.phase is JobPhase.RELEASED
    for slot in core.assigned:
        core.report(slot, phase=SlotPhase.OUTSIDE, functions=1)
    for slot in core.assigned:
        core.gone(slot, 0)
    assert core.finished is not None
    assert core.finished.code == 0


def test_a_second_resilient_function_is_the_next_round() -> None:
    core = CoreHarness((2, 2), with_(active_world_size=3)).form()
    complete(core)
    core.reach_barrier("n0/0", "n0/1", "n1/0")
    assert core.phase is JobPhase.RELEASED
    core.reach_barrier("n1/1")
    assert (core.phase, core.index) == (JobPhase.RUNNING, 1)
    core.enter(*core.assigned)
    complete(core)
    for slot in core.states:
        core.gone(slot, 0)
    assert core.finished is not None
    assert core.finished.code == 0


def test_a_process_that_starts_late_skips_the_completed_functions() -> None:
    core = CoreHarness((2, 2), with_(respawn=True)).form()
    complete(core)
    core.reach_barrier(*core.states)
    core.enter(*core.assigned)
    core.gone("n0/0")
    core.settle()
    assert core.phase is JobPhase.PLANNING
    state = core.states["n0/0"]
    core.states["n0/0"] = msgspec.structs.replace(
        state, generation=2, phase=SlotPhase.STARTING, round=-1, exit=None, functions=0
    )
    core.report("n0/0")
    core.report("n0/0", phase=SlotPhase.AT_BARRIER)
    assert core.phase is JobPhase.PLANNING, "it waits for the first function, the others for the second"
    assert core.order("n0").completed == 1
    core.report("n0/0", phase=SlotPhase.OUTSIDE, functions=1)
    core.report("n0/0", phase=SlotPhase.AT_BARRIER)
    assert (core.phase, core.assigned) == (JobPhase.RUNNING, ["n0/0", "n0/1", "n1/0", "n1/1"])


def test_a_rank_that_does_not_call_the_second_function_is_named() -> None:
    core = CoreHarness((2,), with_(forming_timeout=30.0)).form()
    complete(core)
    core.reach_barrier("n0/0")
    core.wait()
    code, reason = core.ending
    assert code == 92
    assert "some ranks called another resilient function, but these did not: n0/1 (outside)" in reason


def test_forming_without_enough_ranks_names_the_missing() -> None:
    core = CoreHarness((2, 2), with_(forming_timeout=30.0, min_world_size=3), expected=3)
    core.attach()
    core.reach_barrier("n0/0", "n1/0")
    core.wait()
    code, reason = core.ending
    assert code == 92
    assert "missing after 30 s (forming_timeout): 1 of 3 agents and ranks n0/1 (starting), n1/1 (starting)" in reason
    assert "ready: 2 ranks, needed: at least 3" in reason


def test_forming_with_enough_ranks_starts_without_the_missing() -> None:
    core = CoreHarness((2, 2), with_(forming_timeout=30.0))
    core.attach()
    core.reach_barrier("n0/0", "n0/1", "n1/0")
    core.wait()
    assert core.assigned == ["n0/0", "n0/1", "n1/0"]
    [said] = core.logged("forming_late")
    assert "starting with 3 ranks; missing after 30 s (forming_timeout): ranks n1/1 (starting)" in said


def test_no_agent_joins() -> None:
    core = CoreHarness((1,), with_(forming_timeout=30.0), expected=0)
    core.wait()
    assert core.ending[0] == 92
    assert "every agent" in core.ending[1]


@pytest.mark.parametrize(("codes", "expected"), [((0, 0), 0), ((0, 7), 7), ((0, -9), 137)])
def test_scripts_without_a_resilient_function(codes: tuple[int, int], expected: int) -> None:
    core = CoreHarness((2,))
    core.attach()
    for slot, code in zip(core.states, codes, strict=True):
        core.gone(slot, code)
    assert core.ending[0] == expected


def test_some_ranks_that_leave_without_calling_the_function_end_the_job() -> None:
    core = CoreHarness((2,))
    core.attach()
    core.reach_barrier("n0/0")
    core.gone("n0/1", 0)
    assert core.ending[0] == 1
    assert "exited with code 0 without reaching it: n0/1 (gone)" in core.ending[1]


def test_a_stop_ends_all_processes_with_its_code() -> None:
    core = CoreHarness((1, 1)).form()
    core.stop_at_once(143, "SIGTERM")
    core.stop(130, "SIGINT")
    assert core.ending == (143, "SIGTERM")
    assert {core.order(agent).phase for agent in ("n0", "n1")} == {Phase.END}
    core.gone("n0/0", 143)
    assert core.finished is None
    core.gone("n1/0", 143)
    assert core.finished is not None
    assert core.finished.code == 143


def test_agents_that_do_not_end_are_named() -> None:
    core = CoreHarness((1, 1)).form()
    core.stop_at_once(143, "SIGTERM")
    core.gone("n0/0", 143)
    core.wait()
    assert core.logged("stop_late") == ["agents did not stop their ranks in time: n1"]
    assert core.finished is not None


def test_a_failed_agent_is_not_waited_for_while_stopping() -> None:
    core = CoreHarness((1, 1)).form()
    core.stop_at_once(143, "SIGTERM")
    core.gone("n0/0", 143)
    core.link_lost("n1")
    core.wait()
    assert core.finished is not None


def test_fault_signatures_ignore_rank_and_time() -> None:
    core = CoreHarness((2,)).form()
    one = core.fault("n0/0", FaultKind.EXCEPTION, place="a.py:1", step=3)
    two = msgspec.structs.replace(one, slot="n9/9", step=8, message="other", generation=4, round=7)
    assert one.signature == two.signature


def test_scripts_without_a_resilient_function_get_a_warning_with_the_fix() -> None:
    core = CoreHarness((2,))
    core.attach()
    core.gone("n0/0", 0)
    core.gone("n0/1", 0)
    code, reason = core.ending
    assert code == 0
    assert "train with perdure.steps" in reason
    assert [said.level for said in core.commands if isinstance(said, Log) and said.event == "ending"] == ["warning"]


def test_a_completed_job_names_the_spares_that_it_waits_for() -> None:
    core = CoreHarness((2,), Settings(granularity="rank", active_world_size=1)).form()
    core.gone("n0/1")
    core.report("n0/1", generation=2, phase=SlotPhase.STARTING, exit=None)
    core.returns("n0/0")
    assert core.logged("waiting") == ["waiting for hot spares that are still starting (startup_timeout): n0/1"]
