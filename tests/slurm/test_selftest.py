"""`perdure selftest` under srun."""

import json
import subprocess
import sys
from pathlib import Path


def test_the_selftest_runs_on_all_nodes_and_prints_one_table(tmp_path):
    selftest = [Path(sys.executable).with_name("perdure"), "selftest", "--nproc=1", "--cases=node-loss"]
    command = ["srun", "--nodes=2", "--ntasks-per-node=1", *selftest]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.count("1 passed, 0 failed, 0 skipped") == 1
    (report,) = tmp_path.iterdir()
    assert [node["name"] for node in json.loads(report.read_text())["nodes"]] == ["n0", "n1"]
