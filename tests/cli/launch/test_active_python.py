"""A failed import names both interpreters if perdure runs with another than the active environment's."""

import os
import subprocess
import sys
import venv
from pathlib import Path

import pytest

from perdure.cli.launch.active_python import advice_for_failed_import

COMMAND = [sys.executable, "-u", "train.py"]
OURS = str(Path(sys.executable).parent)


@pytest.fixture
def other(tmp_path):
    """Another environment with the same binary."""
    venv.create(tmp_path / "venv", symlinks=True)
    return tmp_path / "venv"


@pytest.mark.parametrize("variable", ["VIRTUAL_ENV", "CONDA_PREFIX", "PATH"])
def test_another_active_environment_is_named(other, variable):
    advice = advice_for_failed_import(COMMAND, {variable: str(other / "bin" if variable == "PATH" else other)})
    assert f"perdure runs with {sys.executable}" in advice
    assert f"`{other}/bin/python -m pip install`" in advice


def test_there_is_no_advice_for_the_same_environment(other, tmp_path):
    (tmp_path / "link").symlink_to(sys.prefix)
    for environ in (
        {},
        {"PATH": OURS},
        {"PATH": OURS, "CONDA_PREFIX": str(other)},
        {"VIRTUAL_ENV": str(tmp_path / "link")},
    ):
        assert advice_for_failed_import(COMMAND, environ) == ""


def test_there_is_no_advice_if_the_command_chooses_its_python(other):
    assert advice_for_failed_import(["python", "train.py"], {"VIRTUAL_ENV": str(other)}) == ""


def test_there_is_no_advice_for_a_wrapper_that_may_start_the_same_python(tmp_path):
    (tmp_path / "python").write_text(f'#!/bin/sh\nexec {sys.executable} "$@"\n')
    (tmp_path / "python").chmod(0o755)
    assert advice_for_failed_import(COMMAND, {"PATH": str(tmp_path)}) == ""


@pytest.mark.fault
@pytest.mark.parametrize(
    ("words", "source", "is_advised"),
    [
        ("run", "import missing", True),
        ("run", "import perdure, missing\nperdure.resilient(print)()", True),
        ("run --framework=megatron", "import missing", True),
        ("run --preload=missing", "import missing", True),
        ("rehearse", "import perdure, missing\nperdure.resilient(print)()", True),
        ("rehearse --framework=megatron", "import missing", True),
        ("run --max-restarts=0", "missing", False),
    ],
    ids=["unmodified", "resilient", "framework", "preload", "rehearsal", "rehearsal_with_framework", "other_error"],
)
def test_the_last_line_has_the_advice(other, tmp_path, words, source, is_advised):
    (tmp_path / "train.py").write_text(source)
    done = subprocess.run(
        [sys.executable, "-P", "-m", "perdure", *words.split(), "train.py"],
        cwd=tmp_path,
        env=os.environ | {"VIRTUAL_ENV": str(other)},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=120,
        check=False,
    )
    last_line = done.stdout.splitlines()[-1]
    assert done.returncode != 0
    assert "'missing'" in last_line, done.stdout
    assert (f"{sys.executable}, but the active environment has {other}/bin/python" in last_line) is is_advised
