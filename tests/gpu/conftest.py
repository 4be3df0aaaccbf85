"""Jobs on simulated GPUs; see tests/simgpu."""

import pytest

from ..faults.conftest import launch, pytest_runtest_makereport
from ..simgpu import Machine

__all__ = ["launch", "pytest_runtest_makereport"]


@pytest.fixture
def machine(tmp_path):
    return Machine(tmp_path / "gpus", gpus=4)
