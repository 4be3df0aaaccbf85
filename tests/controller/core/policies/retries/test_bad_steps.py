"""A step that always ends in a deadlock or in a device-side assert is the program's."""

import pytest
from msgspec.structs import replace

from perdure.controller.core.state.commands import Log
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.faults import ExpiredTimeout, Fault, FaultKind
from perdure.protocol.names import Slot
from perdure.protocol.reports.position import Operation, Position
from perdure.protocol.reports.round_progress import FirstStepTime
from perdure.protocol.settings import Settings
from perdure.protocol.skips import SkipOptions

from .....mentions import Mentions
from ...harness import CoreHarness

BRIDGE = SkipOptions(resumed_step=0, last_step=100, own=(2,), is_bridge=True, has_tracker=False)
SETTINGS = Settings(active_world_size=2, min_world_size=2, num_job_retries_on_failure=2)
SKIP = "train.iterations_to_skip=[2,7]"


def waits_in(group):
    return Position("pretrain.py:9", begun=(Operation(group, group, "all_reduce", 1, ((0, 1, 1),)),))


DEADLOCK = (waits_in("a"), waits_in("b"))
SLOW_RANK = (waits_in("a"), Position("pretrain.py:30"))
PAUSED_RANK = (waits_in("a"), replace(waits_in("b"), is_in_background=True))
EVALUATION = tuple(replace(position, is_between_steps=True) for position in DEADLOCK)


def megatron(options=BRIDGE, past=None):
    core = CoreHarness((1, 1, 1), SETTINGS, past=past).form()
    core.do(options)
    core.do(FirstStepTime(20.0))
    core.do(FirstStepTime(5.0))
    return core


def hang(core, positions, after_step, *, reused=False, killed=None, options=BRIDGE):
    """Let the round hang, and resume Megatron from the step that a rescue has saved."""
    resumed_step = core.state.script.skip_options.resumed_step
    step = after_step if after_step > resumed_step else -1
    timeout = ExpiredTimeout("soft_timeout")
    for slot in core.assigned:
        generation = core.states[slot].generation
        fault = Fault(Slot(slot), generation, core.index, FaultKind.SOFT_HANG, "no progress", timeout=timeout)
        core.report(slot, step=step, fault=replace(fault, step=step, reused=reused))
    core.locate({rank: replace(position, step=step) for rank, position in enumerate(positions)})
    if killed is not None:
        core.gone(killed, killed_by="the abort did not finish", timeout=ExpiredTimeout("recovery_timeout"))
        core.respawn(killed)
    core.settle()
    if core.phase is JobPhase.RUNNING:
        core.do(replace(options, resumed_step=after_step))


def test_the_second_deadlock_in_a_step_ends_the_job_without_a_requeue():
    core = megatron()
    hang(core, DEADLOCK, 6)
    assert core.logged("hang") == [Mentions("the order of their collectives differs", "a deadlock in step 7")]
    assert core.state.round.index == 1
    hang(core, DEADLOCK, 6)
    assert core.ending == (ExitCode.NO_PROGRESS, Mentions("deadlock twice in step 7", SKIP))
    lines = [line for line in core.commands if isinstance(line, Log) and line.level != "debug"]
    assert [line.text for line in lines if line.timeout is not None or "raise" in (line.brief or "")] == []
    assert core.state.round.faults.attribute().cause.fault.timeout is None


def leave_out_a_collective(core):
    """Rank 1 of three has gone on to the next collective, as after `if not isfinite(loss): continue`."""
    ranks = ((0, 2, 1),)
    waits = Position("train.py:9", step=6, begun=(Operation("a", "a", "all_reduce", 1, ranks),))
    astray = Position("train.py:7", step=6, begun=(Operation("b", "b", "all_gather", 1, ranks),))
    for slot in core.assigned:
        fault = Fault(Slot(slot), core.states[slot].generation, core.index, FaultKind.SOFT_HANG, "no progress", step=6)
        core.report(slot, step=6, fault=fault)
    core.locate({0: waits, 1: astray, 2: waits})
    core.settle()


def test_another_script_tries_a_hot_spare_before_its_deadlock_ends_the_job():
    core = CoreHarness((1, 1, 1, 1), replace(SETTINGS, active_world_size=3, min_world_size=3)).form()
    for _ in range(3):
        leave_out_a_collective(core)
    assert (core.phase, core.assigned[1]) == (JobPhase.RUNNING, "n3/0")
    leave_out_a_collective(core)
    assert core.ending == (ExitCode.NO_PROGRESS, Mentions("deadlock twice in step 7"))


def test_the_step_of_a_deadlock_gets_three_times_the_longest_first_step():
    core = megatron()
    assert core.order("n0").first_step_s == 0
    hang(core, DEADLOCK, 6)
    assert core.order("n0").first_step_s == 60
    core.do(replace(BRIDGE, resumed_step=4))
    assert core.order("n0").first_step_s == 0, "the first step is another one"


def test_a_hang_without_a_proof_ends_the_shorter_timeout():
    core = megatron()
    hang(core, DEADLOCK, 6)
    hang(core, SLOW_RANK, 6)
    assert (core.phase, core.order("n0").first_step_s) == (JobPhase.RUNNING, 0)


@pytest.mark.parametrize(("positions", "killed"), [(SLOW_RANK, None), (PAUSED_RANK, None), (DEADLOCK, "n1/0")])
def test_a_slow_rank_or_a_gpu_that_hangs_is_no_deadlock(positions, killed):
    core = megatron()
    for _ in range(2):
        hang(core, positions, 6, killed=killed)
        assert (core.phase, core.order("n0").first_step_s) == (JobPhase.RUNNING, 0)


def test_deadlocks_in_different_steps_only_restart_the_job():
    core = megatron()
    for step in (6, 9, 12):
        hang(core, DEADLOCK, step)
    assert core.phase is JobPhase.RUNNING


def test_a_deadlock_in_reused_processes_is_retried_in_new_ones():
    core = megatron()
    hang(core, DEADLOCK, 6, reused=True)
    assert [core.states[slot].generation for slot in core.assigned] == [2, 2]
    hang(core, DEADLOCK, 6)
    assert core.ending[0] == ExitCode.NO_PROGRESS


def test_a_deadlock_of_the_previous_attempt_counts():
    first = megatron()
    hang(first, DEADLOCK, 6)
    core = megatron(replace(BRIDGE, resumed_step=6), first.state.past)
    hang(core, DEADLOCK, 6)
    assert core.ending == (ExitCode.NO_PROGRESS, Mentions(SKIP))


@pytest.mark.parametrize(
    ("positions", "options", "when"),
    [
        (DEADLOCK, replace(BRIDGE, works_alone=False), "in step 7"),
        (DEADLOCK, replace(BRIDGE, last_step=7), "in step 7"),
        (EVALUATION, BRIDGE, "after step 6"),
    ],
)
def test_a_skip_is_not_advised_where_it_does_not_work(positions, options, when):
    core = megatron(options)
    for _ in range(2):
        hang(core, positions, 6, options=options)
    assert core.ending == (ExitCode.NO_PROGRESS, Mentions(when))
    assert "skip" not in core.ending[1]


def assert_until_the_end(core, detail=""):
    """Let rank 1 have a device-side assert in step 7 of every round. Return the slots that it has had."""
    message = "AcceleratorError: CUDA error: device-side assert triggered"
    slots = set()
    while core.phase is JobPhase.RUNNING:
        slots.add(core.assigned[1])
        core.report(core.assigned[1], step=6)
        core.fault(core.assigned[1], error="AcceleratorError", message=message, detail=detail)
        core.settle()
    return slots


@pytest.mark.parametrize(
    ("options", "detail", "when", "is_skip_advised"),
    [
        (BRIDGE, "", "in step 7", True),
        (replace(BRIDGE, works_alone=False), "", "in step 7", False),
        (BRIDGE, '  File "eval.py", line 9, in evaluate\n', "in the evaluation after step 6", False),
    ],
)
def test_an_assert_that_follows_its_step_to_a_spare_is_not_requeued(options, detail, when, is_skip_advised):
    core = megatron(options)
    assert assert_until_the_end(core, detail) == {"n1/0", "n2/0"}
    assert core.ending == (ExitCode.NO_PROGRESS, Mentions(f"on another GPU {when}"))
    assert (SKIP in core.ending[1]) == is_skip_advised


def test_an_assert_on_one_gpu_is_requeued():
    core = CoreHarness((1, 1), SETTINGS).form()
    core.do(BRIDGE)
    assert assert_until_the_end(core) == {"n1/0"}
    assert core.ending == (ExitCode.REQUEUE, Mentions("in step 7", "not ruled out", SKIP))


@pytest.mark.parametrize(("granularity", "slots"), [("node", {"n0/1"}), ("rank", {"n0/1", "n0/2"})])
def test_a_spare_on_the_same_node_gets_an_assert_only_if_ranks_leave_alone(granularity, slots):
    core = CoreHarness((3,), replace(SETTINGS, granularity=granularity, num_in_job_restarts=4)).form()
    core.do(BRIDGE)
    assert assert_until_the_end(core) == slots
    assert core.ending[1] == Mentions("in step 7", SKIP)
    assert ("another GPU" in core.ending[1]) == (len(slots) > 1)


def test_the_first_nan_that_megatron_raises_names_the_option_that_finds_a_faulty_gpu():
    core = megatron()
    nan = "RuntimeError: Rank 1, node n1, device 0, iteration 7: Unexpected result nan (message='found NaN')"
    advice = Mentions("rank 1", "any stage", "rerun_mode=validate_results", "--rerun-mode validate_results")
    for message, times in (("RuntimeError: on purpose", 0), (nan, 1), (nan, 1)):
        core.fault(core.assigned[1], error="RuntimeError", message=message)
        core.settle()
        assert core.logged("settings").count(advice) == times
