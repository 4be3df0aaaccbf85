"""The demo recovers from its faults, summarizes them within 80 columns, and leaves no process behind."""

import re
import runpy
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from perdure.worker_runtime.agent.processes import tree

from ...tree import ROOT

DEMO = ROOT / "examples" / "demo.py"


@pytest.mark.parametrize(("completed", "timeout_s"), [("00:01", 3), ("02:40", 50)])
def test_a_slower_machine_gets_a_longer_timeout(completed: str, timeout_s: int) -> None:
    healthy = {"entered": "2026-01-01T00:00:00", "completed": f"2026-01-01T00:{completed}"}
    assert runpy.run_path(str(DEMO))["hang_timeout_s"](healthy) == timeout_s


@pytest.mark.fault
@pytest.mark.parametrize("awaited", ["perdure.log", pytest.param("step=20", marks=pytest.mark.release)])
def test_ctrl_c_leaves_no_process(tmp_path: Path, awaited: str) -> None:
    mark = f"DEMO_TEST={tmp_path}"
    command = ["env", mark, sys.executable, DEMO, f"--folder={tmp_path}"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as demo:
        assert any(awaited in line for line in demo.stdout)
        running = tree.marked((mark.encode(),))
        demo.send_signal(signal.SIGINT)
        assert demo.wait(60) == 128 + signal.SIGINT
    assert len(running) > 2
    assert not tree.marked((mark.encode(),))


@pytest.mark.fault
@pytest.mark.release
@pytest.mark.alone
def test_the_summary_has_a_verified_resume_for_each_fault(tmp_path: Path) -> None:
    output = subprocess.check_output([sys.executable, DEMO, f"--folder={tmp_path}"], text=True, timeout=280)
    summary = output.partition("3. Summary")[2]
    rows = re.findall(r"^(\d) +(\w+) .* s +0  verified$", summary, re.MULTILINE)
    assert rows == [("2", "exception"), ("3", "hang"), ("1", "killed"), ("0", "killed")], output
    assert max(map(len, summary.splitlines())) <= 80
    assert summary.endswith("bitwise identical.\n")
