"""Runs the table in `real_errors.md`."""

import re
from pathlib import Path
from typing import NamedTuple

import pytest

from perdure.controller.core.state.phase import JobPhase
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
        return self.error.partition(": ")[2]

    def exception(self):
        name, _, text = self.error.partition(": ")
        if name in NCCL_RESULTS:
            first_line = f"NCCL error in: NCCLUtils.cpp:93, {NCCL_RESULTS[name]}, NCCL version 2.29.3"
            text = f"{first_line}\n{name}: a general explanation\nLast error:\n{text}"
            name = "DistBackendError"
        return type(name, (RuntimeError,), {})(text)


LINES = Path(__file__).with_name("real_errors.md").read_text().splitlines()
ROWS = [Row(*(cell.strip(" `") for cell in line.strip("|").split("|"))) for line in LINES if "https://" in line]


def fail_round(core, row):
    ranks = in_turns(core, [int(rank) for rank in re.findall(r"\d", row.ranks.partition(";")[0])])
    for rank in ranks:
        fault = raise_in(core, rank, row.exception())
        assert row.reason in fault.message.partition("\n")[0]
        assert fault.has_failed_device is (row.readable == "no")
    if row.ranks.endswith("3 dies"):
        core.fault(core.seats[3], FaultKind.SIGNAL, code=9, error="")
    core.locate()
    cause = core.state.round.faults.attribute().cause
    assert cause.rank in {"rank 3": [3], "n1": [2, 3], "the first": ranks[:1]}[row.root_cause]
    assert not cause.fault.of_job
    core.settle()


def test_the_table_is_complete():
    assert len({row.error for row in ROWS}) >= 25


@pytest.mark.parametrize("row", ROWS, ids=lambda row: row.what)
def test_the_blame_for_a_real_error(row, monkeypatch):
    monkeypatch.setattr(failure, "ask_devices", lambda: ANSWERS[row.gpu])
    core = started()
    while runs_on(core, "n1"):
        fail_round(core, row)
    while "on any node" in row.ranks and core.phase is JobPhase.RUNNING:
        fail_round(core, row)
    assert excluded(core) == {row.excluded} - {"none"}
    assert runs_on(core, "n2") is (row.excluded == "n1")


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
