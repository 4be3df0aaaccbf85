"""One job with the oldest supported torch, so that CI notices the use of a newer API."""

import os
import re
import subprocess
from pathlib import Path

import pytest

from ..tree import ROOT

HERE = Path(__file__).parent
PREFIX = ROOT / "build" / "oldest"


@pytest.fixture
def oldest_python():
    """CI installs this environment only if a selected test uses this fixture."""
    if not (PREFIX / "perdure.stamp").exists():
        pytest.skip("the oldest torch is not installed; run tests/oldest/install.sh")
    return PREFIX / "bin" / "python"


def train(directory, *launcher):
    """Return the job's output, and the final weights of both ranks."""
    command = ["timeout", "--kill-after=20", "120", *launcher, "--nproc-per-node=2", HERE / "train.py"]
    environ = os.environ | {"OMP_NUM_THREADS": "1"}
    done = subprocess.run(command, cwd=directory, env=environ, capture_output=True, text=True)
    output = done.stdout + done.stderr
    assert done.returncode == 0, output
    return output, [(directory / f"weights-{rank}").read_bytes() for rank in range(2)]


def test_the_installed_version_is_the_oldest_supported_one():
    (oldest,) = re.findall(r'"torch>=(\d+\.\d+)', (ROOT / "pyproject.toml").read_text())
    assert f"torch={oldest}" in (HERE / "install.sh").read_text().splitlines()


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_the_loop_resumes_exactly_after_a_kill(oldest_python, tmp_path):
    undisturbed = tmp_path / "undisturbed"
    undisturbed.mkdir()
    _, expected = train(undisturbed, oldest_python, "-m", "torch.distributed.run", "--standalone")
    (tmp_path / "kill").touch()
    output, weights = train(tmp_path, oldest_python.with_name("perdure"), "run", "--save=save")
    assert "killed by SIGKILL" in output
    assert re.search(r"resumes from step [1-9]", output), output
    assert weights == expected
