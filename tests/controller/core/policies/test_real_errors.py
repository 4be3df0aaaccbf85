"""Runs the table in `real_errors.md`."""

import re
from pathlib import Path
from typing import NamedTuple

import pytest

from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.error_texts import without_hints
from perdure.protocol.faults import FaultKind
from perdure.worker_runtime.agent.machine.fatal_error import fatal_error_of
from perdure.worker_runtime.agent.machine.stderr_exception import exception_of
from perdure.worker_runtime.collectives.sticky_errors import DeviceAnswer
from perdure.worker_runtime.rank import failure

from .failing_nodes import excluded, in_turns, raise_in, runs_on, started

NCCL_RESULTS = {
    "ncclSystemError": "unhandled system error",
    "ncclUnhandledCudaError": "unhandled cuda error",
    "ncclRemoteError": "remote process exited or there was a network error",
    "ncclInvalidUsage": "invalid usage",
}
ANSWERS = {"works": DeviceAnswer(None), "sticky": DeviceAnswer("CUDA error: unknown error"), "no answer": None}
HINTS = """
Search for `cudaErrorUnknown' in https://docs.nvidia.com/cuda/cuda-runtime-api/group__CUDART__TYPES.html for more.
CUDA kernel errors might be asynchronously reported at some other API call, so the stacktrace below might be incorrect.
For debugging consider passing CUDA_LAUNCH_BLOCKING=1
Compile with `TORCH_USE_CUDA_DSA` to enable device-side assertions.
"""
NATIVE_STACK = """
Exception raised from checkTimeout at /pytorch/c10/cuda/CUDAException.cpp:42 (most recent call first):
frame #0: c10::cuda::c10_cuda_check_implementation(int, char const*) + 0x118 (0x7f30 in /torch/lib/libc10_cuda.so)
frame #1: at::native::to_dtype(at::Tensor const&, c10::ScalarType) + 0x80 (0x7f31 in /torch/lib/libtorch_cpu.so)
<omitting python frames>
C++ CapturedTraceback:
#4 at::_ops::to_dtype_layout::call(at::Tensor const&) from ??:0
"""


class Row(NamedTuple):
    what: str
    report: str
    error: str
    ranks: str
    gpu: str
    root_cause: str
    excluded: str
    readable: str

    @property
    def reason(self):
        return self.error.partition(": ")[2].partition("<br>")[0]

    def exception(self, *, is_verbose=False):
        name, _, text = self.error.replace("<br>", "\n").partition(": ")
        if name in NCCL_RESULTS:
            first_line = f"NCCL error in: NCCLUtils.cpp:93, {NCCL_RESULTS[name]}, NCCL version 2.29.3"
            text = f"{first_line}\n{name}: a general explanation\nLast error:\n{text}"
            name = "DistBackendError"
        if is_verbose:
            text += HINTS + NATIVE_STACK if text.startswith("CUDA error") else NATIVE_STACK
        return type(name, (RuntimeError,), {})(text)


LINES = Path(__file__).with_name("real_errors.md").read_text().splitlines()
ROWS = [Row(*(cell.strip(" `") for cell in line.strip("|").split("|"))) for line in LINES if "https://" in line]


def fail_round(core, row, is_verbose):
    ranks = in_turns(core, [int(rank) for rank in re.findall(r"\d", row.ranks.partition(";")[0])])
    for rank in ranks:
        fault = raise_in(core, rank, row.exception(is_verbose=is_verbose))
        assert row.reason in fault.message.partition("\n")[0]
        assert fault.has_failed_device is (row.readable == "no")
    if row.ranks.endswith("3 dies"):
        core.fault(core.assigned[3], FaultKind.SIGNAL, code=9, error="")
    core.locate()
    cause = core.state.round.faults.attribute().cause
    assert cause.rank in {"rank 3": [3], "n1": [2, 3], "the first": ranks[:1]}[row.root_cause]
    assert not cause.fault.of_job
    core.settle()


def test_the_table_is_complete():
    assert len({row.error for row in ROWS}) >= 25


@pytest.mark.parametrize("is_verbose", [False, True])
@pytest.mark.parametrize("row", ROWS, ids=lambda row: row.what)
def test_the_blame_for_a_real_error(row, is_verbose, monkeypatch):
    monkeypatch.setattr(failure, "ask_devices", lambda: ANSWERS[row.gpu])
    core = started()
    while runs_on(core, "n1"):
        fail_round(core, row, is_verbose)
    while "on any node" in row.ranks and core.phase is JobPhase.RUNNING:
        fail_round(core, row, is_verbose)
    assert excluded(core) == {row.excluded} - {"none"}
    assert runs_on(core, "n2") is (row.excluded == "n1")


@pytest.mark.parametrize("row", ROWS, ids=lambda row: row.what)
def test_hints_and_native_stacks_do_not_change_the_end_of_a_job_without_a_spare(row, monkeypatch):
    monkeypatch.setattr(failure, "ask_devices", lambda: ANSWERS[row.gpu])
    avoided = []
    for is_verbose in (False, True):
        core = started(spares=0)
        while core.phase is JobPhase.RUNNING:
            fail_round(core, row, is_verbose)
        avoided.append(excluded(core))
    assert avoided[0] == avoided[1]
    if row.root_cause == "n1" and "peer GPU" not in row.error:
        assert avoided[0] == {"n1"}


def test_the_lines_with_a_cause_stay():
    text = "Caught OSError in DataLoader worker process 0.\nOriginal Traceback (most recent call last):\nOSError: gone"
    assert without_hints(text + NATIVE_STACK + "Last error:\nibv_create_cq failed") == (
        f"{text}\nLast error:\nibv_create_cq failed"
    )


@pytest.mark.parametrize("row", [row for row in ROWS if row.error.startswith("nccl")], ids=lambda row: row.what)
def test_the_agent_finds_nccls_reason_in_the_output_of_a_dead_process(row):
    error = row.exception()
    printed = exception_of(f"Traceback (most recent call last):\ntorch.distributed.DistBackendError: {error}\n")
    thrown = fatal_error_of(
        -6, f"terminate called after throwing an instance of 'c10::DistBackendError'\n  what():  {error}"
    )
    for found in (printed, thrown):
        assert found.message.endswith(row.reason)
        assert found.peer_error is row.ranks.endswith("dies")
