"""Fixtures for jobs and scripts on the CUDA build of torch. tests/conftest.py offers them to all tests."""

import os
import textwrap

import pytest

from ..faults.harness import HEAD
from ..warm import run_warm
from .machines import KITS, NEWEST_PYTHON, CudaPopen, machine_for, torch_version, uses_newest

STUB_HEAD = "from stubcuda import machine"
"""Lets the script of a test with the marker `stub` inject faults."""
SCRIPT_HEAD = """
import os, pytest, torch, torch.distributed as dist
from gpu_kit import own_gpu
def init_alone(**options):
    dist.init_process_group("nccl", rank=0, world_size=1, store=dist.HashStore(), **options)
"""


@pytest.fixture
def gpus(request, tmp_path, monkeypatch):
    """Return the machine with GPUs: a `StubMachine`, or a `RealMachine` with `--real-gpus`."""
    if uses_newest(request.node):
        monkeypatch.setattr(CudaPopen, "python", str(NEWEST_PYTHON))
    return machine_for(request.node, tmp_path / "gpus")


@pytest.fixture
def older_torch(gpus):
    """Skip a test of what only torch 2.14 and older do, such as `ProcessGroupNCCL`."""
    if torch_version(CudaPopen.python) >= (2, 15):
        pytest.skip("examines what only torch 2.14 and older do")


@pytest.fixture(params=["default", "expandable"])
def each_allocator(request, gpus, monkeypatch):
    """Run a test twice: with torch's default allocation, and with the expandable segments of Bridge's recipes."""
    is_expandable = request.param == "expandable"
    if is_expandable:
        monkeypatch.setenv("PYTORCH_CUDA_ALLOC_CONF", "expandable_segments:True")
    yield
    if is_expandable and not gpus.is_real:
        assert gpus.calls("expand"), "the setting has not reached the test's processes"


@pytest.fixture
def launch_on_gpus(gpus, launch):
    """Return a function like `launch` whose jobs run on `gpus`."""

    def start(source, *, env=None, **options):
        options = {"nproc": 2, "torch": True, "popen": CudaPopen, "head": HEAD} | options
        if "own_gpu" in options["head"] + source:
            options["head"] = "from gpu_kit import own_gpu\n" + options["head"]
        return launch(source, env=gpus.environment(*KITS) | dict(env or {}), **options)

    return start


@pytest.fixture
def run_on_gpus(request, gpus, tmp_path):
    """Return a function that runs a script without perdure's agent, checks its exit code, and returns its stderr."""
    head = SCRIPT_HEAD
    if request.node.get_closest_marker("stub"):
        head = STUB_HEAD + SCRIPT_HEAD

    def run(source, *, code=0, **env):
        command = [CudaPopen.python, "-c", head + textwrap.dedent(source)]
        done = run_warm(command, popen=CudaPopen, env=os.environ | gpus.environment(*KITS) | env, cwd=tmp_path)
        assert done.returncode == code, done.stderr
        return done.stderr

    return run
