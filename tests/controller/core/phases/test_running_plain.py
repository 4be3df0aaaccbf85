"""Jobs of unmodified scripts: the agents stand in for the restart barrier, and every round has new processes."""

import signal

import msgspec
import pytest

from perdure.controller.core.state.events import Tick
from perdure.controller.core.state.phase import JobPhase, Timer
from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.faults import FaultKind

from ..harness import CoreHarness
from ..harness_with_saves import BOTH, SavingHarness
from .unmodified_job import REPLACED, plain, renew


def test_a_death_restarts_all_ranks_and_only_the_dead_one_is_logged() -> None:
    core = plain()
    core.gone("n0/1", -signal.SIGKILL)
    assert core.phase is JobPhase.ABORTING
    assert core.order("n0").generations == {"n0/1": 2}
    renew(core, "n0/0", "n1/0", "n1/1")
    assert core.phase is JobPhase.PLANNING
    renew(core, "n0/1")
    assert (core.phase, core.index, core.assigned) == (JobPhase.RUNNING, 1, ["n0/0", "n0/1", "n1/0", "n1/1"])
    core.enter(*core.assigned)
    (said,) = core.logged("recovered")
    assert "takes rank" not in said
    assert "after rank 1 (n0/1): killed by SIGKILL" in said


def test_there_is_no_completion_timeout() -> None:
    core = plain()
    core.returns("n0/0")
    assert core.phase is JobPhase.COMPLETING
    assert Timer.COMPLETION not in core.state.timers


def test_the_agents_get_their_group_rank() -> None:
    core = plain(1, 1, 1)
    orders = [core.order(agent) for agent in core.nodes]
    assert [(order.group_rank, order.group_world_size) for order in orders] == [(0, 3), (1, 3), (2, 3)]


def test_ranks_that_were_stopped_are_not_logged_as_complete() -> None:
    core = plain(2)
    core.enter(*core.assigned)
    core.stop()
    core.returns("n0/0", "n0/1")
    assert core.logged("complete") == ["round 0 is over: ranks 0-1 stopped on request"]


@pytest.mark.parametrize("code", [2, 126, 127])
def test_a_command_that_cannot_run_is_not_retried_and_its_code_is_the_jobs(code: int) -> None:
    core = plain(2)
    core.gone("n0/0", code, stderr="usage: train.py [--lr LR]\ntrain.py: error: no such option\n")
    renew(core, "n0/1")
    assert core.ending[0] == code
    first, *rest = core.ending[1].splitlines()
    assert f"exited with code {code}: train.py: error: no such option; not retried" in first
    assert rest == ["usage: train.py [--lr LR]", "train.py: error: no such option"]


def test_the_exception_in_stderr_is_the_fault_and_a_victim_is_not_the_cause() -> None:
    core = plain(2)
    core.fault("n0/0", error="RuntimeError", peer_error=True)
    core.gone("n0/0", 1)
    core.gone("n0/1", -signal.SIGKILL)
    renew(core, "n0/0", "n0/1")
    core.enter(*core.assigned)
    (said,) = core.logged("recovered")
    assert "after rank 1 (n0/1): killed by SIGKILL; victims: rank 0" in said


def test_an_oom_kill_outranks_an_earlier_hang() -> None:
    core = plain(2)
    core.fault("n0/0", FaultKind.SOFT_HANG)
    core.gone("n0/0", -signal.SIGKILL, oom=True)
    renew(core, "n0/0", "n0/1")
    core.enter(*core.assigned)
    assert "out of memory (OOM)" in core.logged("recovered")[0]


def test_an_import_error_ends_the_job_with_code_1() -> None:
    core = plain(2)
    core.fault("n0/0", FaultKind.EXCEPTION, error="ImportError")
    core.gone("n0/0", 1)
    renew(core, "n0/1")
    assert core.ending[0] == ExitCode.FAILED


@pytest.mark.parametrize("arrived", [1, 2])
def test_an_elastic_job_does_not_wait_long_for_the_rest(arrived: int) -> None:
    core = CoreHarness((1, 1, 1), msgspec.structs.replace(REPLACED, min_world_size=2, elastic_wait=30.0))
    for agent in list(core.nodes)[:arrived]:
        core.attach(agent)
        core.reach_barrier(f"{agent}/0")
    core.wait()
    if arrived == 2:
        assert (core.phase, core.assigned, core.now) == (JobPhase.RUNNING, ["n0/0", "n1/0"], pytest.approx(30, abs=1))
    else:
        assert core.ending[0] in (ExitCode.NOT_FORMED, ExitCode.REQUEUE)
        assert core.now > REPLACED.forming_timeout - 1


def test_an_elastic_job_waits_for_the_checkpoint_inventory() -> None:
    """`elastic_wait` passes first while a rank is missing, and then while only an inventory is missing."""
    core = SavingHarness((1, 1, 1), msgspec.structs.replace(BOTH, save=None, min_world_size=2, elastic_wait=10.0))
    core.attach("n0", "n1")
    core.reach_barrier("n0/0", "n1/0")
    assert Timer.ENOUGH not in core.state.timers, "no inventory has arrived"
    core.report_inventory("n0")
    core.report_inventory("n1")
    core.do(Tick(), 9.0)
    core.attach("n2")
    core.reach_barrier("n2/0")
    core.do(Tick(), 9.0)
    assert core.phase is JobPhase.FORMING
    core.report_inventory("n2")
    assert (core.phase, core.state.round.size) == (JobPhase.RUNNING, 3)
