"""Which errors in an optional part are its own, and what each guard does with them."""

import bdb
import signal
from unittest.mock import Mock

import pytest

from perdure.protocol.errors import PerdureError, deliberate
from perdure.protocol.faults import FaultKind
from perdure.protocol.optional.switches import RESCUES, reset_switches
from perdure.worker_runtime.collectives.sticky_errors import DeviceAnswer
from perdure.worker_runtime.rank import part_failures
from perdure.worker_runtime.rank.failure import FaultFactory
from perdure.worker_runtime.rank.interrupts.interrupt import FunctionCall, NoAbort, RoundInterrupted

pytestmark = pytest.mark.switches_off


@pytest.fixture
def call():
    call = FunctionCall(0, NoAbort(), Mock())
    call.inside = True
    return call


@pytest.fixture
def sent(call):
    messages = []
    reset_switches(part_failures.RoundHandler(1, call, FaultFactory("n0/1", 1), messages.append, lambda: 7))
    return messages


def test_local_code_is_skipped_after_its_error_while_shared_code_still_runs(sent):
    broken = Mock(side_effect=KeyError("shape"))
    guarded = RESCUES.local(default=3)(broken)
    assert [guarded(), guarded()] == [3, 3]
    assert broken.call_count == 1
    assert RESCUES.shared()(lambda: "votes")() == "votes"
    [failure] = sent
    assert (failure.part, failure.where, failure.error) == ("rescues", "rank 1", "KeyError: 'shape'")
    assert "Traceback" in failure.detail


def test_an_error_in_shared_code_ends_the_round_with_a_fault_of_no_rank(sent):
    with pytest.raises(RoundInterrupted):
        RESCUES.shared()(Mock(side_effect=KeyError))()
    _, raised = sent
    assert (raised.fault.kind, raised.fault.step, raised.fault.of_job) == (FaultKind.OPTIONAL_PART, 7, True)


@pytest.mark.parametrize("guard", [RESCUES.local(), RESCUES.tolerant(), RESCUES.shared()])
@pytest.mark.parametrize(
    "error",
    [
        PerdureError("refused"),
        deliberate(TypeError("takes a dict")),
        RuntimeError("CUDA error: an illegal memory access was encountered"),
        RuntimeError("Connection closed by peer"),
        RoundInterrupted(),
        SystemExit(1),
        bdb.BdbQuit(),
    ],
)
def test_other_errors_keep_their_effect(sent, guard, error):
    with pytest.raises(type(error)):
        guard(Mock(side_effect=error))()
    assert (sent, RESCUES.has_failed) == ([], False)


def test_the_error_of_a_signal_handler_reaches_the_script(sent):
    def time_out(*_):
        raise TimeoutError

    earlier = signal.signal(signal.SIGUSR1, time_out)
    try:
        with pytest.raises(TimeoutError), RESCUES:
            signal.raise_signal(signal.SIGUSR1)
    finally:
        signal.signal(signal.SIGUSR1, earlier)
    assert sent == []


def test_a_cuda_error_is_the_parts_own_if_the_device_still_works(sent, monkeypatch):
    monkeypatch.setattr("perdure.worker_runtime.rank.failure.ask_devices", lambda: DeviceAnswer(None))
    with RESCUES:
        raise RuntimeError("CUDA error: invalid argument")
    assert len(sent) == 1


def test_an_error_during_an_abort_switches_nothing_off_for_later_rounds(sent, call):
    call.request("rank 0 has died")
    with RESCUES:
        raise ValueError("garbage from an aborted collective")
    assert sent == []
