"""The code that reads bytecode or patches the interpreter also passes its tests with the newest Python."""

import subprocess

import pytest

from ...gpu.machines import NEWEST_PYTHON
from ...tree import ROOT

FOLDERS = ("tests/worker_runtime/cpython", "tests/worker_runtime/startup")


@pytest.mark.slow
@pytest.mark.newest
@pytest.mark.stub
def test_the_readers_of_bytecode_and_the_kept_code(gpus, tmp_path):
    command = [NEWEST_PYTHON, "-m", "pytest", "-q", "--suite=quick", f"--basetemp={tmp_path / 'inner'}", *FOLDERS]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=600, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
