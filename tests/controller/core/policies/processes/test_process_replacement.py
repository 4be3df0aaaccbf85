"""When the controller replaces healthy processes."""

import msgspec
import pytest

from perdure.protocol.control.operator_request import Action
from perdure.protocol.faults import RECOVERY_FAILED, FaultKind

from ...harness import RANK, CoreHarness, doomed
from ...phases.planned_restarts import SAVING, ask, leave, running


def recover(core, *, blocks):
    """Rank 0 fails, and the abort of rank 1 may block. Returns the slots whose processes are replaced on purpose."""
    core.report("n0/0", step=100 * (core.index + 1))
    core.fault("n0/0")
    if blocks:
        core.fault("n0/1", FaultKind.BARRIER_LATE, error=RECOVERY_FAILED, in_collective=True)
        core.gone("n0/1", killed_by="blocked")
    core.reach_barrier("n0/0", *([] if blocks else ["n0/1"]))
    replaced = doomed(core)
    for slot in replaced:
        core.gone(slot, killed_by="replaced")
    for slot in {*replaced, *(["n0/1"] if blocks else [])}:
        core.respawn(slot)
    core.enter(*core.assigned)
    return replaced


def test_only_failures_in_a_row_lead_to_the_fallback_which_lasts():
    core = CoreHarness((2,), msgspec.structs.replace(RANK, respawn=True, num_in_job_restarts=None)).form()
    assert [recover(core, blocks=blocks) for blocks in (True, False, True)] == [[], [], []]
    assert recover(core, blocks=True) == ["n0/0"]
    assert recover(core, blocks=False) == ["n0/0", "n0/1"]
    assert len(core.logged("restart_mode")) == 1
    assert core.state.budget.rank_faults == 5


def test_process_mode_also_holds_for_a_planned_round_and_keeps_idle_spares():
    core = running(settings=msgspec.structs.replace(SAVING, restart_mode="process"))
    assert ask(core, Action.DRAIN, "host1") == ""
    leave(core, 8)
    assert doomed(core) == ["n0/0"]


def test_one_late_rank_of_many_does_not_lead_to_the_fallback():
    core = CoreHarness((8,), msgspec.structs.replace(RANK, respawn=True, num_in_job_restarts=None)).form()
    for step in (100, 200, 300):
        core.report("n0/0", step=step)
        core.fault("n0/0")
        core.fault("n0/1", FaultKind.BARRIER_LATE, error=RECOVERY_FAILED, in_collective=True)
        core.gone("n0/1", killed_by="blocked")
        core.reach_barrier(*(f"n0/{index}" for index in range(8) if index != 1))
        assert doomed(core) == []
        core.respawn("n0/1")
        core.enter(*core.assigned)
    assert core.index == 3


def test_the_abort_before_a_rescue_gets_its_full_timeout_in_process_mode():
    for can_rescue in (False, True):
        core = running(settings=msgspec.structs.replace(SAVING, restart_mode="process"))
        core.report("n0/0", can_rescue=can_rescue)
        core.fault("n0/0")
        assert core.order("n0").restarts_processes is not can_rescue


def fail(core, slot, **evidence):
    """End the round with an exception in `slot` before any step. Returns the slots whose processes are replaced."""
    core.fault(slot, **{"step": -1, "reused": True} | evidence)
    core.reach_barrier(*core.assigned)
    replaced = doomed(core)
    for each in replaced:
        core.gone(each, killed_by="replaced")
        core.respawn(each)
    core.settle()
    return replaced


def three_ranks(**settings):
    settings = {"respawn": True, "num_in_job_restarts": None} | settings
    return CoreHarness((3,), msgspec.structs.replace(RANK, **settings)).form()


@pytest.mark.parametrize("has_steps", [False, True])
def test_a_reused_process_that_keeps_failing_is_replaced_alone(has_steps):
    core = three_ranks()
    if has_steps:
        core.report("n0/0", step=100)
    assert fail(core, "n0/0", error="OSError", reused=False) == []
    assert [fail(core, "n0/1") for _ in range(2)] == [[], ["n0/1"]]
    assert len(core.logged("restart_mode")) == 1


@pytest.mark.parametrize(
    ("step", "second_error", "is_replaced"),
    [(-1, "OSError", True), (-1, "KeyError", True), (50, "OSError", True), (50, "KeyError", False)],
)
def test_the_errors_of_a_failing_process_may_differ_only_before_its_first_step(step, second_error, is_replaced):
    core = three_ranks()
    core.report("n0/0", step=100)
    fail(core, "n0/0", error="ValueError", step=100, reused=False)
    assert fail(core, "n0/1", error="OSError", step=step) == []
    assert fail(core, "n0/1", error=second_error, step=step) == (["n0/1"] if is_replaced else [])


def test_a_failure_that_a_new_process_has_had_does_not_count_against_a_reused_one():
    core = three_ranks()
    assert [fail(core, "n0/1", reused=reused) for reused in (False, True, True)] == [[], [], []]


def test_all_processes_are_replaced_if_another_reused_one_fails_too():
    core = three_ranks()
    core.report("n0/0", step=100)
    fail(core, "n0/0", error="OSError", step=100, reused=False)
    assert [fail(core, slot) for slot in ("n0/1", "n0/1", "n0/2")] == [[], ["n0/1"], ["n0/0", "n0/1", "n0/2"]]


def test_a_failing_process_is_also_replaced_without_respawn():
    core = three_ranks(respawn=False)
    fail(core, "n0/0", error="OSError", reused=False)
    assert [fail(core, "n0/1") for _ in range(2)] == [[], ["n0/1"]]
    assert len(core.assigned) == 3
