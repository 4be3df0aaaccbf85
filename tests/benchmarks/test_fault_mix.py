"""The accounting of the benchmark of faults, and one small run of it."""

import json
import runpy
import subprocess
import sys

import pytest

from ..gpu.machines import PYTHON
from .running import BENCHMARKS, harness

WEIGHTS = {0: "a", 1: "b"}


@pytest.fixture
def benchmark(monkeypatch):
    monkeypatch.setitem(sys.modules, "harness", harness())
    return runpy.run_path(str(BENCHMARKS / "fault_mix.py"))


@pytest.mark.parametrize(
    ("resumed", "stored", "rescues", "cell"),
    [
        (16, 8, {(1, 16)}, (0, "rescue")),
        (16, 8, set(), (0, "standby")),
        (13, 8, {(1, 16)}, (3, "standby")),
        (13, 13, set(), (3, "earlier checkpoint")),
        (8, 0, {(0, 8)}, (8, "earlier checkpoint")),
    ],
)
def test_only_a_step_that_was_saved_after_the_fault_counts_as_kept(benchmark, resumed, stored, rescues, cell):
    events = [
        {"kind": "step", "round": 1, "finished": 8},
        {"kind": "fault", "round": 1, "finished": 16, "fault": "ecc", "stored": stored},
        {"kind": "step", "round": 1, "finished": 17},  # a peer's host runs ahead of its GPU
        {"kind": "step", "round": 2, "finished": resumed},
        {"kind": "fault", "round": 2, "finished": 24, "fault": "node", "stored": resumed},
    ]
    assert benchmark["cells_of"](events, rescues) == {"ecc": cell}


def test_a_share_needs_the_whole_mix_and_the_right_weights(benchmark):
    cell = benchmark["Cell"]
    source = benchmark["Source"]
    cells = dict.fromkeys(benchmark["USUAL_FAULTS"], cell(1, source.STANDBY))
    cells |= {"node": cell(8, source.EARLIER), "ecc": cell(2, source.STANDBY)}

    def shares(digests):
        return benchmark["summary"](benchmark["Column"](cells, digests), WEIGHTS)["shares"]

    assert shares(WEIGHTS) == {"rescue or standby": 367 / 413, "at most one step": 276 / 413}
    assert shares({0: "a"}) == {}
    del cells["hang"]
    assert shares(WEIGHTS) == {}


@pytest.mark.release
@pytest.mark.stub
def test_a_sharded_job_resumes_from_standby_checkpoints(gpus):
    stub = BENCHMARKS.parent / "tests/stubcuda/run"
    command = [stub, PYTHON, BENCHMARKS / "fault_mix.py", "--quick", "--json"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stderr
    (column,) = json.loads(done.stdout)["columns"].values()
    assert [cell["source"] for cell in column["faults"].values()] == ["standby", "standby"]
