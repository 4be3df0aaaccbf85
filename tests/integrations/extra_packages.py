"""Finds the sets of packages that install.sh has put into build/packages."""

import os
from pathlib import Path

import pytest

PACKAGES = Path(__file__).resolve().parents[2] / "build" / "packages"


def python_path(*names):
    """Return a PYTHONPATH with these sets of packages. Skip the test if one of them is not installed."""
    for name in names:
        if not (PACKAGES / name / "packages.stamp").exists():
            pytest.skip(f"build/packages/{name} is not installed; run tests/integrations/install.sh {name}")
    return os.pathsep.join(str(PACKAGES / name) for name in names)
