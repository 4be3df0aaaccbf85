"""A mapped file that cannot be read, and a loader's worker whose signal torch names only in an exception's cause."""

import signal
import traceback

import pytest

from perdure.controller.core.state.phase import JobPhase
from perdure.controller.core.state.script_errors import is_file_server_error, is_oom_kill
from perdure.protocol.faults import Fault, FaultKind
from perdure.protocol.names import Slot
from perdure.worker_runtime.agent.machine.stderr_exception import exception_of
from perdure.worker_runtime.rank.failure import FaultFactory

from .....mentions import Mentions
from ..failing_nodes import excluded
from .test_infrastructure import STALE, Cluster, outage


def lost_worker(reason, pid=7):
    """Return torch's exception for a rank that was waiting for a batch."""
    error = RuntimeError("DataLoader worker (pid(s) 6, 7) exited unexpectedly")
    error.__cause__ = RuntimeError(f"DataLoader worker (pid {pid}) is killed by signal: {reason}. ")
    try:
        raise error
    except RuntimeError:
        return error


def reported_by_the_rank(error):
    return FaultFactory(Slot("n0/0"), 1).exception(error, 0, 5)


def read_from_stderr(error):
    stderr = "".join(traceback.format_exception(error))
    return Fault(Slot("n0/0"), 1, 0, FaultKind.EXCEPTION, exception_of(stderr).message, detail=stderr)


@pytest.mark.parametrize("fault_of", [reported_by_the_rank, read_from_stderr])
def test_the_signal_of_a_worker_is_taken_from_the_cause(fault_of):
    assert is_oom_kill(fault_of(lost_worker("Killed")))
    assert is_file_server_error(fault_of(lost_worker("Bus error")))
    assert not is_oom_kill(fault_of(lost_worker("Killed", pid=3))), "that worker belongs to another loader"
    crash = fault_of(lost_worker("Segmentation fault"))
    assert (is_oom_kill(crash), is_file_server_error(crash)) == (False, False)


BUS_ERRORS = {
    "rank": {"kind": FaultKind.SIGNAL, "code": int(signal.SIGBUS), "error": "", "message": "killed by SIGBUS"},
    "worker": {"error": "RuntimeError", "message": reported_by_the_rank(lost_worker("Bus error")).message},
}


@pytest.mark.parametrize("fault", BUS_ERRORS.values(), ids=BUS_ERRORS)
def test_a_training_that_has_worked_waits_out_bus_errors_like_those_of_a_file_server(fault):
    core = Cluster()
    core.fail_while(outage(core, fault, 600))
    assert (core.phase, excluded(core)) == (JobPhase.RUNNING, set())
    other = Cluster()
    other.fail_while(outage(other, STALE, 600))
    assert core.logged("outage") == other.logged("outage") != []


@pytest.mark.parametrize("fault", BUS_ERRORS.values(), ids=BUS_ERRORS)
@pytest.mark.parametrize("has_worked", [True, False])
def test_the_end_after_bus_errors_names_both_causes(fault, has_worked):
    core = Cluster(step=50 if has_worked else -1)
    core.fail_while(outage(core, fault))
    assert core.ending[1] == Mentions("mapped file", "/dev/shm")
    assert bool(core.logged("outage")) is has_worked
