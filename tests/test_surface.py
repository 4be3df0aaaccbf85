"""Nothing that a release offered has been removed: imports, parameters, flags, settings, exit codes and JSON keys."""

import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

import perdure

HERE = Path(__file__).parent
PINNED = HERE / "stored" / "surface"

WITHDRAWN = {"exit 2 USAGE", "event begins_anew", "event too_wide"}
"""What the second release changed in the first, and the event of a limit that is gone. CHANGELOG.md lists these."""


@pytest.mark.slow
def test_every_released_interface_still_exists():
    printed = subprocess.run([sys.executable, "-P", HERE / "surface.py"], stdout=subprocess.PIPE, text=True, check=True)
    today = set(printed.stdout.splitlines())
    releases = {path.stem: set(path.read_text().splitlines()) for path in PINNED.glob("*.txt")}
    assert {"dce0f70", "782fc1d", perdure.__version__} <= releases.keys()
    missing = set().union(*releases.values()) - today - WITHDRAWN
    if find_spec("nvidia_resiliency_ext") is None:  # it has no wheel for Python 3.13
        missing = {each for each in missing if ".nvrx_local." not in each}
    assert sorted(missing) == []
