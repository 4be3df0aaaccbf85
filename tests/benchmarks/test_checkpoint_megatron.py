"""The benchmark of Bridge's checkpoints measures each of its comparisons. This checks no times."""

import json
import subprocess
import sys

import pytest

from .running import BENCHMARKS


@pytest.mark.stub
@pytest.mark.release
@pytest.mark.usefixtures("gpus")  # for build/cuda
def test_one_run_measures_both_writers_beside_their_peers():
    command = [sys.executable, BENCHMARKS / "checkpoint_megatron.py", "--json", "--quick"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=900, check=False)
    assert done.returncode == 0, done.stderr
    (result,) = json.loads(done.stdout)["models"]
    assert 0 < result["large_tensors"] < result["tensors"]
    assert {row["ours"] for row in result["rows"]} == {"standby", "megatron", "extra_state", "durable", "restore"}
    assert {row["peer"] for row in result["rows"]} == {"nvrx", "copy", "async_save", "load"}
    for row in result["rows"]:
        for times in (row["cpu_s"], row["wall_s"]):
            assert times["ratio"] == pytest.approx(times["ours"] / times["peer"], rel=0.01)
