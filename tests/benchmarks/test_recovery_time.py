"""The accounting of the benchmark of recovery times, and small runs of it."""

import importlib
import json
import shutil
import sys

import pytest

from .running import BENCHMARKS, run

KILL = {"t": 10.0, "rank": 1, "node": "n1", "finished": 8}


@pytest.fixture
def benchmark(monkeypatch):
    monkeypatch.syspath_prepend(BENCHMARKS)
    yield importlib.import_module("recovery_time")
    for script in BENCHMARKS.glob("*.py"):
        if getattr(sys.modules.get(script.stem), "__file__", None) == str(script):
            del sys.modules[script.stem]


def test_a_recovery_ends_when_all_new_processes_have_finished_a_step(benchmark):
    steps = [
        {"t": 1.0, "rank": 0, "node": "n0", "step": 1, "count": 1},
        {"t": 10.5, "rank": 0, "node": "n0", "step": 9, "count": 9},
        {"t": 13.0, "rank": 1, "node": "n2", "step": 7, "count": 1},
        {"t": 14.0, "rank": 0, "node": "n0", "step": 7, "count": 1},
    ]
    assert benchmark.recovery_of(KILL, steps[:-1]) is None
    assert benchmark.recovery_of(KILL, steps) == benchmark.Recovery(4.0, killed_after=8, resumed_from=6, has_moved=True)


@pytest.mark.parametrize(("resumed_from", "reason"), [(0, "from the beginning"), (6, "has not taken over")])
def test_a_recovery_that_moves_no_state_is_rejected(benchmark, resumed_from, reason):
    recovery = benchmark.Recovery(4.0, killed_after=8, resumed_from=resumed_from, has_moved=False)
    with pytest.raises(benchmark.BenchmarkFailed, match=reason):
        benchmark.check("spare", recovery)


def test_the_project_has_the_stated_lines_in_distinct_modules(benchmark, tmp_path):
    benchmark.write_package(tmp_path / "models", 45_000)
    sources = {path.read_text() for path in tmp_path.glob("models/model*.py")}
    assert sum(source.count("\n") for source in sources) == 45_000


@pytest.mark.release
@pytest.mark.skipif(shutil.which("bindfs") is None, reason="slow storage needs bindfs")
def test_a_project_and_a_job_with_a_spare_node_recover_twice():
    done = run("recovery_time.py", "--quick", "--json")
    assert done.returncode == 0, done.stderr
    project, spare = json.loads(done.stdout)["cases"].values()
    assert [each["killed_after"] - each["resumed_from"] for each in project] == [0, 0]
    assert [each["has_moved"] for each in spare] == [True, True]
