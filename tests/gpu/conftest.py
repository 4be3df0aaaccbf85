"""Jobs on simulated GPUs; see tests/simgpu."""

import os
import sys
import textwrap

import pytest

from ..faults.conftest import launch, pytest_runtest_makereport
from ..simgpu import Machine
from ..warm import run_warm

__all__ = ["launch", "pytest_runtest_makereport"]


@pytest.fixture
def machine(tmp_path):
    return Machine(tmp_path / "gpus", gpus=4)


SCRIPT_HEAD = """
import os, pytest, torch, torch.distributed as dist
from simgpu import Machine
machine = Machine.current()
def init_alone(**options):
    dist.init_process_group("nccl", rank=0, world_size=1, store=dist.HashStore(), **options)
"""


@pytest.fixture
def run_script(machine, tmp_path):
    """Run a script in one simulated process without perdure's agent, check its exit code, and return its stderr."""

    def run(source, *, code=0, **env):
        command = [sys.executable, "-c", SCRIPT_HEAD + textwrap.dedent(source)]
        done = run_warm(command, env={**os.environ, **machine.environment(), **env}, cwd=tmp_path)
        assert done.returncode == code, done.stderr
        return done.stderr

    return run
