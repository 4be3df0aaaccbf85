"""A failure in the pass of `warm_up_stages` switches that pass off, and counts against nothing else."""

import pytest

from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.control.script_requests import WarmUpDeclined, WarmUpProgress
from perdure.protocol.faults import DEVICE_FAULT, DeviceError, FaultKind
from perdure.protocol.optional.parts import OptionalPart, PartFailure
from perdure.protocol.settings import Settings

from .....mentions import Mentions
from ...harness import CoreHarness

WARM_UP = OptionalPart.WARM_UP


def warming_up(*, finished=(), **settings):
    core = CoreHarness((1, 1), Settings(**settings)).form()
    for rank in range(2):
        core.do(WarmUpProgress(core.index, rank, is_running=True))
    for rank in finished:
        core.do(WarmUpProgress(core.index, rank, is_running=False))
    return core


def leave_trace(core):
    core.do(PartFailure(WARM_UP, "rank 1", "LeftTrace: the pass has changed the buffer scale"))
    core.fault("n1/0", FaultKind.OPTIONAL_PART, error=WARM_UP.value, of_job=True)


def crash(core):
    core.gone("n1/0", code=-11)
    core.respawn("n1/0")


def fail_device(core):
    core.fault("n1/0", error="AcceleratorError", device_error=DeviceError.FAILED)


def hang(core):
    core.fault("n1/0", FaultKind.SOFT_HANG)


def wait_for_hung_stage(core):
    core.fault("n0/0", FaultKind.SOFT_HANG, in_collective=True)


@pytest.mark.parametrize("limits", [{}, {"num_in_job_restarts": 0}, {"max_iterations": 1}, {"max_rank_faults": 0}])
@pytest.mark.parametrize("fail", [leave_trace, crash, fail_device, hang, wait_for_hung_stage])
def test_a_failure_in_the_pass_gets_a_free_restart_without_it(fail, limits):
    core = warming_up(finished=[0], **limits)
    failed = core.state.round
    fail(core)
    core.settle()
    assert (core.phase, core.index) == (JobPhase.RUNNING, 1)
    assert core.order("n0").parts_off == (WARM_UP,)
    assert core.logged("switched_off") == [Mentions("warm-up", "its pass has failed", "--warm-up-stages")]
    assert core.state.budget.restarts == core.state.budget.rank_faults == 0
    assert failed.faults.attribute().cause.fault.of_job
    assert core.assigned == ["n0/0", "n1/0"]


@pytest.mark.parametrize(
    ("finished", "kind", "error"),
    [
        pytest.param([1], FaultKind.EXCEPTION, "ValueError", id="the rank has left the pass"),
        pytest.param([0, 1], FaultKind.SOFT_HANG, "", id="all ranks have left the pass"),
    ],
)
def test_another_fault_keeps_its_effect(finished, kind, error):
    core = warming_up(finished=finished)
    core.fault("n1/0", kind, error=error)
    core.settle()
    assert core.state.budget.rank_faults == 1
    assert not core.logged("switched_off")


def test_a_broken_device_keeps_its_effect():
    core = warming_up()
    core.fault("n1/0", FaultKind.HEALTH_CHECK, error=DEVICE_FAULT)
    core.gone("n1/0")
    core.checked("n1")
    core.reach_barrier("n0/0")
    assert core.state.budget.rank_faults == 1
    assert not core.logged("switched_off")


def test_a_pass_of_an_earlier_round_excuses_nothing():
    core = warming_up(finished=[1])
    for _ in range(2):
        core.fault("n1/0")
        core.settle()
    core.do(WarmUpProgress(0, 0, is_running=True))
    core.fault("n0/0")
    core.settle()
    assert not core.logged("switched_off")


def test_one_line_follows_the_last_rank():
    assert not warming_up(finished=[0]).logged("stage_warm_up")
    assert warming_up(finished=[0, 1]).logged("stage_warm_up") == [Mentions("have warmed up")]


def test_a_job_without_bridge_is_declined_once():
    core = CoreHarness((2,), Settings(warm_up_stages=True)).form()
    core.do(WarmUpDeclined("of another reason"))
    assert core.logged("stage_warm_up") == [Mentions("no effect", "Megatron Bridge")]
