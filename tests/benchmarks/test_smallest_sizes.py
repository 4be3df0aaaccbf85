"""Each benchmark runs once, at its smallest size. Speed is not tested.

A script has either a row in `RUNS`, or a file `test_SCRIPT.py` that runs it. Most jobs start warm (`tests/warm.py`),
which spares them most of their CPU time.
"""

import json
import os
import subprocess
import sys
from enum import Enum, auto
from pathlib import Path
from typing import NamedTuple

import pytest

from ..gpu.machines import PYTHON
from ..warm import run_warm
from .running import BENCHMARKS

DEADLINE_S = 900


class Start(Enum):
    WARM = auto()
    COLD = auto()
    WITH_NVRX = auto()
    """With the Python of build/cuda, which has a recent release of that peer."""


class Run(NamedTuple):
    script: str
    arguments: str
    start: Start = Start.WARM
    marks: tuple[pytest.MarkDecorator, ...] = ()


ISOLATED = pytest.mark.netns
"""The script has a network namespace of its own, which a warm process can enter only as root."""
RELEASE = pytest.mark.release

RUNS = [
    Run("compilation.py", "--runs=1 --cases warm", marks=(RELEASE,)),
    Run("detection.py", "--quick --seconds=0.1", marks=(pytest.mark.alone,)),
    Run("kept_code.py", "--runs=1 --modules=2", Start.COLD),
    Run("mechanisms.py", "--cases staged-rescue --faults=1", Start.COLD),
    Run("mistakes.py", "--mistakes typo-in-step", marks=(ISOLATED,)),
    Run("overhead.py", "--blocks=1 --calls=10"),
    Run("recovery_size.py", "--kinds ddp --layers 1", marks=(ISOLATED,)),
    Run("report_bursts.py", "--ranks=256"),
    Run("restart.py", "--peer=torchrun --ranks 2 --jobs=1", marks=(ISOLATED,)),
    Run("scale.py", "--ranks=16 --rounds=1 --steady=0.1", Start.COLD),
    Run("standby.py", "--shapes toy --runs=1 --samples=1 --step-s=0.01", marks=(ISOLATED,)),
    Run("step_cost.py", "--cases toy:steps --runs=1", marks=(ISOLATED,)),
    Run("step_path.py", "", marks=(ISOLATED,)),
    Run("stragglers.py", "--quick --ranks 2 --runs=1", Start.WITH_NVRX),
    Run("tolerance.py", "--runs=1 --steps=1 --experts=2"),
    Run("trainers.py", "lightning --steps=1 --kills=1", Start.COLD),
    Run("transfer.py", "--ranks=2 --chunks=1 --runs=1", Start.COLD),
    Run("validation.py", "--quick --blocks=1 --calls=5"),
]
WITH_BRIDGE = {"first_step.py", "megatron_recipes.py"}
"""The second one is run by tests/integrations/megatron/test_checkpoint_features.py."""
INSTALLER = "peer_packages.py"
"""It measures nothing, and would download packages."""


def run_cold(*command: str | Path, **options) -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S, check=False, **options)


def rows_with(*starts: Start) -> list:
    return [pytest.param(run, id=run.script, marks=run.marks) for run in RUNS if run.start in starts]


def test_every_script_is_run_by_a_test() -> None:
    scripts = {path.name for path in BENCHMARKS.glob("*.py") if '__name__ == "__main__"' in path.read_text()}
    here = {*(run.script for run in RUNS), *WITH_BRIDGE, INSTALLER}
    assert here <= scripts
    for script in sorted(scripts - here):
        own_tests = Path(__file__).with_name(f"test_{script}")
        assert own_tests.exists(), f"give {script} a row in RUNS"
        assert f'"{script}"' in own_tests.read_text(), f"{own_tests.name} does not run {script}"


@pytest.mark.slow
@pytest.mark.timeout(DEADLINE_S)
@pytest.mark.parametrize("run", rows_with(Start.WARM, Start.COLD))
def test_a_benchmark_runs(run: Run) -> None:
    check(run, sys.executable)


@pytest.mark.stub
@pytest.mark.usefixtures("gpus")  # for build/cuda
@pytest.mark.timeout(DEADLINE_S)
@pytest.mark.parametrize("run", rows_with(Start.WITH_NVRX))
def test_a_comparison_with_nvrx_runs(run: Run) -> None:
    check(run, PYTHON)


def check(run: Run, python: str | Path) -> None:
    command = [python, BENCHMARKS / run.script, "--json", *run.arguments.split()]
    environment = {**os.environ, "BENCHMARK_PEERS": "installed"}
    done = run_warm(command, env=environment) if run.start is Start.WARM else run_cold(*command, env=environment)
    assert done.returncode == 0, done.stderr
    result = json.loads(done.stdout)
    assert result["benchmark"] == run.script.removesuffix(".py")
    assert result["rows"] or result["cases"]


@pytest.mark.release
@pytest.mark.timeout(DEADLINE_S)
@pytest.mark.stub
@pytest.mark.usefixtures("gpus")
def test_the_first_step_is_timed_with_and_without_a_warm_up() -> None:
    done = run_cold(sys.executable, BENCHMARKS / "first_step.py", "--json", "--runs=1", "--cases", "dynamo")
    assert done.returncode == 0, done.stderr
    (row,) = json.loads(done.stdout)["rows"]
    assert row["ratio"] > 0
