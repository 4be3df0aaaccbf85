"""Selects the packages of each release in `tested_versions.py`."""

import pytest

from perdure.integrations.megatron.tested_versions import NEWEST

from .conftest import HERE


def old_of(release):
    """Return the argument `old` of the fixtures for a release. Fail if no list of packages pins it."""
    if release == NEWEST:
        return False
    pins = {f"megatron-bridge=={release.bridge}", f"megatron-core=={release.core}"}
    if pins <= set((HERE / "requirements.txt").read_text().split()):
        return True
    for path in (HERE.parent / "packages/cuda").rglob("bridge-*.txt"):
        if pins <= set(path.read_text().split()):
            return path.stem.removeprefix("bridge-")
    pytest.fail(f"no file in tests/integrations/packages/cuda has {sorted(pins)}")
