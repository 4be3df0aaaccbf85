"""A run with `--real-gpus` skips what the machine cannot run, and ends with a report. The stub plays the machine."""

import os
import re
import subprocess
import sys

import pytest

from .machines import KITS, PYTHON

pytestmark = pytest.mark.stub

SAMPLE = """
import pytest
from perdure.tests.gpu.machines import CudaPopen

class FrameworkPopen(CudaPopen):
    requires = ("absent_framework.models",)

def test_passes(gpus):
    assert (gpus.is_real, gpus.gpus) == (True, 2)

def test_fails(gpus):
    raise ValueError("wrong bits")

@pytest.mark.stub
def test_injects_a_fault(gpus):
    gpus.lost(0)

@pytest.mark.gpus(3)
def test_needs_more_gpus(gpus):
    assert gpus.gpus >= 3

def test_needs_a_framework(gpus):
    FrameworkPopen([CudaPopen.python, "-c", "import absent_framework"])

def test_without_gpus():
    raise ValueError("not selected")
"""
REPORT = r"""
GPUs: 2 x Stub GPU; driver \d\S+
torch 2\.\S+, CUDA \d\S+, NCCL 2\.\S+, Python 3\.\S+

area +passed +failed +skipped
sample +1 +1 +3
total +1 +1 +3

1 skipped: needs the stub drivers, for example to inject a hardware fault
1 skipped: needs 3 GPUs, but this machine has 2
1 skipped: this environment lacks absent_framework.models
FAILED test_sample.py::test_fails: ValueError: wrong bits

Time: \d+ min \d+ s
Tracebacks and durations: \S+/results.txt
\Z"""


def run_sample(gpus, directory):
    (directory / "test_sample.py").write_text(SAMPLE)
    options = [
        "-p",
        "perdure.tests.conftest",
        "--real-gpus",
        "-m",
        "cuda",
        "--gpu-results=results.txt",
        "--basetemp=jobs",
    ]
    env = os.environ | gpus.environment(*KITS)
    env |= {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "TESTS_CUDA_PYTHON": str(PYTHON)}
    command = [sys.executable, "-m", "pytest", *options]
    return subprocess.run(command, cwd=directory, env=env, capture_output=True, text=True, timeout=600)


@pytest.mark.release
def test_the_report_names_the_machine_and_each_outcome(gpus, tmp_path):
    gpus.gpus = 2
    done = run_sample(gpus, tmp_path)
    assert done.returncode == pytest.ExitCode.TESTS_FAILED
    assert re.search(REPORT, done.stdout), done.stdout + done.stderr
    results = (tmp_path / "results.txt").read_text()
    assert re.findall(r"^[A-Z]+(?= test_sample)", results, re.MULTILINE) == ["PASSED", "FAILED", *["SKIPPED"] * 3]
    assert "wrong bits" in results


@pytest.mark.release
def test_a_torch_that_sees_no_gpu_is_refused(gpus, tmp_path, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    done = run_sample(gpus, tmp_path)
    assert done.returncode == pytest.ExitCode.USAGE_ERROR
    assert "the tests need a GPU" in done.stderr
    assert "GPUs: none" in done.stderr
