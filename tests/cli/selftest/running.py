"""Starts `perdure selftest` and waits for its end."""

import json
import os
import subprocess
from pathlib import Path

import pytest

from perdure.worker_runtime.agent.processes import tree

from ...warm import WarmPopen

DEADLINE_S = 600


@pytest.fixture
def work(tmp_path):
    (tmp_path / "work").mkdir()
    return tmp_path / "work"


@pytest.fixture
def start(work):
    """Starts the command in `work`. No process of it may be left when the test ends."""
    started, marks = [], (f"SELFTEST_OF={work}".encode(),)

    def start(*words, env=(), popen=WarmPopen):
        environment = {**os.environ, "CUDA_VISIBLE_DEVICES": "", "SELFTEST_OF": str(work), **dict(env)}
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True, "start_new_session": True}
        perdure = Path(popen.python).with_name("perdure")
        started.append(popen([perdure, "selftest", *words], cwd=work, env=environment, **pipes))
        return started[-1]

    yield start
    left = tree.kill_all(lambda: tree.marked(marks))
    for process in started:
        with process:
            pass
    assert left == []


def finish(process, work):
    """Return the exit code, the output, and the report with its cases by name."""
    output = "".join(process.communicate(timeout=DEADLINE_S))
    report = json.loads((work / "perdure-selftest.json").read_text())
    return process.returncode, output, report | {"cases": {each["name"]: each for each in report["cases"]}}
