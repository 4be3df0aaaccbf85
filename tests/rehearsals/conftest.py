"""Runs `perdure rehearse` with warm starts, and checks that it leaves nothing behind."""

import json
import os
from contextlib import contextmanager
from subprocess import PIPE

import pytest

from perdure.cli.rehearse.report import EXIT_CODES
from perdure.worker_runtime.agent.processes import tree

from ..warm import DEADLINE_S, WarmPopen


@pytest.fixture
def work(tmp_path):
    """The script's working directory."""
    (tmp_path / "work").mkdir()
    return tmp_path / "work"


@pytest.fixture
def start_rehearsal(tmp_path, work):
    @contextmanager
    def start(*program, steps=12, nproc=1, options=(), env=None, popen=WarmPopen):
        scratch = tmp_path / "scratch"
        scratch.mkdir()
        command = [popen.python, "-P", "-m", "perdure.cli.main", "rehearse", f"--steps={steps}", f"--nproc={nproc}"]
        command += ["--json", "--sweeps=1", f"--scratch={scratch}", *options, "--", popen.python, *program]
        ours = {"GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1", "TEST_OF": str(work)}
        with popen(
            command, cwd=work, env=os.environ | ours | (env or {}), stdout=PIPE, stderr=PIPE, text=True
        ) as process:
            try:
                yield process
            finally:
                process.terminate()
        assert not any(scratch.iterdir())
        assert not tree.marked((f"TEST_OF={work}".encode(),))

    return start


@pytest.fixture
def rehearse(start_rehearsal):
    """Return a function that rehearses a program, requires the given result, and returns the report."""

    def run(result, *program, **options):
        with start_rehearsal(*program, **options) as process:
            output, progress = process.communicate(timeout=DEADLINE_S)
        assert output, progress
        report = json.loads(output)
        why = "\n".join(str(report[key]) for key in ("summary", "difference", "cause", "fix", "output"))
        assert (report["result"], process.returncode) == (result, EXIT_CODES[result]), why
        assert "written as usual" in progress.splitlines()[0]
        return report

    return run
