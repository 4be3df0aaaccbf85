"""A CUDA or NCCL error is named as one, although torch ends the process with a signal."""

import subprocess

import pytest

from ..faults.harness import PERDURE, SCRIPT
from ..mentions import unwrapped
from ..suites import in_release

pytestmark = pytest.mark.fault

BACKENDS = pytest.mark.parametrize("backend", [{}, in_release({"TORCH_DIST_USE_NCCL2": "1"})], ids=["default", "nccl2"])
CUDA_ERROR = "CUDA error: device-side assert triggered"

CONNECTED = """
import contextlib, resource, torch, torch.distributed as dist
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))

def connect():
    torch.cuda.set_device(own_gpu())
    dist.init_process_group("nccl")
    values = torch.ones(4, device="cuda")
    dist.all_reduce(values)
    torch.cuda.synchronize()
    return values

def break_device(after_cycles=10**9):
    false = torch.zeros(1, device="cuda")
    torch.cuda._sleep(after_cycles)
    torch._assert_async(false)
"""

FAILING = """
def uncaught():
    break_device()
    torch.cuda.synchronize()

def cleaned_up():
    try:
        uncaught()
    finally:
        dist.destroy_process_group()

def watchdog():
    break_device(after_cycles=4 * 10**9)  # the host queues the collective meanwhile
    dist.all_reduce(values)
    wait_flag("never")

values = connect() if RESTART else None
meet()
if RANK == RESTART % 2:  # a slot that fails twice in a row would be excluded
    wait_flag("never")
(uncaught, cleaned_up, watchdog)[RESTART]()
"""


@BACKENDS
def test_a_cuda_error_of_an_unmodified_script_is_named(launch_on_gpus, backend):
    job = launch_on_gpus(CONNECTED + FAILING, head=SCRIPT, env=backend, num_in_job_restarts=2)
    assert job.wait_end() != 0
    faults = job.log("fault")
    assert [each["rank"] for each in faults] == [1, 0, 1], job.output()
    assert all(CUDA_ERROR in each["text"] for each in faults), job.output()
    assert f"AcceleratorError: {CUDA_ERROR} at {job.folder}/train.py" in faults[0]["text"]
    assert f"killed by SIGABRT: {CUDA_ERROR}" in faults[2]["text"]
    assert f"killed by SIGABRT: {CUDA_ERROR}" in job.reason()
    shown = subprocess.run([PERDURE, "inspect", job.run_dir], capture_output=True, text=True, check=True, timeout=120)
    assert unwrapped(shown.stdout).count("CUDA error") >= 3, shown.stdout


@pytest.mark.stub
@BACKENDS
def test_a_network_error_that_aborts_a_process_is_only_a_consequence(launch_on_gpus, backend):
    """Rank 0 dies first. Rank 1 has already failed by then, but has not exited yet."""
    source = """
import stubcuda
if RESTART:
    sys.exit()
values = connect()
if RANK == 0:
    wait_flag("failed")
    stubcuda.break_links()
    dist.all_reduce(values)
    wait_flag("never")
import atexit
atexit.register(lambda: (set_flag("failed"), wait_flag("never")))
raise ValueError("planned")
"""
    env = backend | {"TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC": "100"}
    job = launch_on_gpus(CONNECTED + source, head=SCRIPT, env=env)
    assert job.wait_end() == 0
    first = job.log("fault")[0]
    assert (first["rank"], first["level"]) == (0, "warning")
    assert "killed by SIGABRT: NCCL error" in first["text"]
    (recovered,) = job.log("recovered")
    assert recovered["rank"] == 1
    assert "ValueError: planned" in recovered["text"]


def test_a_resilient_function_that_dies_in_a_destructor_is_named(launch_on_gpus):
    """The allocator of pinned memory records a CUDA event when it frees a tensor that a stream has used."""
    source = """
@perdure.resilient
def train(round):
    values = connect()
    if round.index:
        return
    if round.rank == 1:
        pinned = torch.ones(4).pin_memory()
        values.copy_(pinned, non_blocking=True)
        break_device()
        with contextlib.suppress(torch.AcceleratorError):
            torch.cuda.synchronize()
        del pinned
    wait_flag("never")
train()
"""
    job = launch_on_gpus(CONNECTED + source)
    assert job.wait_end() == 0
    assert f"killed by SIGABRT: {CUDA_ERROR}" in job.wait_log("fault", "SIGABRT")["text"]
    shown = subprocess.run([PERDURE, "inspect", job.run_dir], capture_output=True, text=True, check=True, timeout=120)
    assert "killed by SIGABRT: CUDA error" in unwrapped(shown.stdout)
