"""The test runner's own plugins: suites, strict skips, costs and CPU sharing."""

import os
import subprocess
import sys

import pytest

from .cpu_sharing import may_start
from .suites import SUITES, belongs_to


@pytest.mark.parametrize(
    ("markers", "suites"),
    [
        ((), SUITES),
        (("fault", "smoke"), ("smoke", "all", "release")),
        (("slow",), ("all", "release")),
        (("smoke", "release"), ("release",)),
    ],
)
def test_each_suite_includes_the_one_before_it(markers, suites):
    assert tuple(suite for suite in SUITES if belongs_to(suite, markers)) == suites


@pytest.mark.parametrize(
    ("timed", "idle", "most"), [(False, False, 2), (True, False, 2), (True, True, 3), (False, True, 9)]
)
def test_further_tests_need_an_idle_core(timed, idle, most):
    assert sum(may_start(running, 2, timed=timed, has_idle_core=lambda: idle) for running in range(9)) == most


SAMPLE = """
import pytest, subprocess, sys
def test_busy_child():
    subprocess.run([sys.executable, "-c", "import time\\nwhile time.process_time() < 0.5: pass"])
def test_missing_package():
    pytest.importorskip("no_such_package")
def test_missing_kernel_feature():
    pytest.skip("no loop device can be mounted here")
"""


@pytest.mark.slow
def test_unexpected_skips_fail_and_costs_include_children(tmp_path):
    (tmp_path / "test_sample.py").write_text(SAMPLE)
    (tmp_path / "test_module.py").write_text("import pytest\npytest.importorskip('no_such_package')")
    options = ["-p", "perdure.tests.conftest", "--strict-skips", "--costs=costs", "--continue-on-collection-errors"]
    env = {**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run(
        [sys.executable, "-m", "pytest", *options], cwd=tmp_path, env=env, capture_output=True, text=True
    )
    assert "1 failed, 1 passed, 1 skipped, 1 error" in done.stdout, done.stdout + done.stderr
    (row,) = [row for row in (tmp_path / "costs").read_text().splitlines() if row.endswith("test_busy_child")]
    assert min(map(float, row.split("\t")[:2])) > 0.4
