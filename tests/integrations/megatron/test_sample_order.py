"""Runs `sample_order_cases.py` in its own process, because an import of Megatron changes torch for all later tests."""

import subprocess
import sys
from importlib.metadata import distributions
from pathlib import Path

import pytest

from ...tree import ROOT


@pytest.mark.slow
@pytest.mark.skipif(not any(distributions(name="megatron-core")), reason="needs megatron-core")
def test_the_warning_with_megatrons_datasets(tmp_path):
    cases = Path(__file__).with_name("sample_order_cases.py")
    options = ["--noconftest", "-p", "no:cacheprovider", f"--basetemp={tmp_path}"]
    command = [sys.executable, "-m", "pytest", *options, str(cases)]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=600, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
