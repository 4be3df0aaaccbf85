"""Runs programs that need NeMo-Run or submitit: as installed, or as install.sh has put them into build/launchers."""

import os
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
APART = ROOT / "build" / "launchers"


@pytest.fixture(scope="session")
def run_with_launcher():
    """Return `_run_with`. CI installs the launchers only if a selected test uses this fixture."""
    return _run_with


def _run_with(package: str, *command: str | Path, folder: Path, home: Path | None = None) -> str:
    """Run a Python program in `folder` and return its output. Skips the test if `package` is missing."""
    if find_spec(package) is None and not (APART / package).exists():
        name = package.replace("_", "-")
        pytest.skip(f"{name} is not installed; run tests/launchers/install.sh")
    environ = {name: value for name, value in os.environ.items() if not name.startswith("PERDURE_")}
    environ |= {
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "PYTHONPATH": str(APART),
        "NEMORUN_HOME": str(home or folder / "home"),
        "OMP_NUM_THREADS": "1",
    }
    done = subprocess.run(
        [sys.executable, "-W", "ignore", *command], cwd=folder, env=environ, capture_output=True, text=True, timeout=300
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout
