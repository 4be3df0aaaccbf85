"""Where the GPU tests run: on the stub drivers, or on this machine's GPUs with `--real-gpus`.

On the stub, pytest stays in `.venv`. Jobs and scripts run with the Python of build/cuda, which has the CUDA build of
torch, and those of tests with the marker `newest` with that of build/cuda-newest. `bin/test --gpus` runs pytest and
the jobs with one Python, which the variable TESTS_CUDA_PYTHON names.
"""

import functools
import json
import os
import subprocess
from pathlib import Path

import pytest

from perdure.protocol.host.versions import numbers

from ..stubcuda.machine import StubMachine, unavailable_reason
from ..warm import DEADLINE_S, WITH_TORCH, PreloadingPopen
from .gpu_kit import SHARED

TESTS = Path(__file__).resolve().parents[1]
OWN_PYTHON = os.environ.get("TESTS_CUDA_PYTHON")
"""The Python of the user's own environment, which may lack frameworks."""
PYTHON = Path(OWN_PYTHON or TESTS.parent / "build" / "cuda" / "bin" / "python")
PERDURE = PYTHON.with_name("perdure")
NEWEST_PYTHON = TESTS.parent / "build" / "cuda-newest" / "bin" / "python"
NEWEST_STUB = TESTS.parent / "build" / "stubcuda-newest"
KITS = (TESTS / "gpu", TESTS / "faults")
"""The directories of the modules that the tests' trainers import."""
USUAL_GPUS = 2
"""The GPUs that a test may use without the marker `gpus`."""
NOT_INSTALLED = f"{PYTHON} does not exist; tests/gpu/install.sh installs it"
PRINT_MISSING = """
import importlib.util, sys
for name in sys.argv[1:]:
    if not (importlib.util.find_spec(name.partition(".")[0]) and importlib.util.find_spec(name)):
        print(name)
"""


class RealMachine:
    """This machine's GPUs. If it has only one, all ranks share that."""

    is_real = True
    is_simulated = "STUBCUDA_DIR" in os.environ
    """Whether the stub plays this machine, as in CI's run of `bin/test --gpus`."""

    @property
    def gpus(self):
        """The number of visible GPUs."""
        return len(describe_real_machine()["gpus"])

    @property
    def shares_gpu(self):
        return self.gpus == 1

    def environment(self, *paths):
        """Return the variables that a process needs besides those of this one. PYTHONPATH also gets `paths`."""
        inherited = filter(None, [os.environ.get("PYTHONPATH")])
        variables = {
            "PYTHONPATH": os.pathsep.join([*inherited, *map(str, paths)]),
            "CUBLAS_WORKSPACE_CONFIG": ":4096:8",  # cuBLAS then gives the same bits on every stream
        }
        if self.shares_gpu:
            variables |= {SHARED: "1", "NCCL_SOCKET_IFNAME": "lo", "NCCL_IB_DISABLE": "1"}
        return variables


class CudaPopen(PreloadingPopen):
    """Forks from a template that has imported the CUDA build of torch, but has not initialised CUDA."""

    imports = WITH_TORCH  # not inherited, because some tests replace the imports of `WarmPopen`
    python = str(PYTHON)
    requires: tuple[str, ...] = ()
    """The frameworks that the programs need besides `imports`. Only build/cuda is sure to have them."""

    def __init__(self, command, **options):
        if OWN_PYTHON or self.python == str(NEWEST_PYTHON):
            paths = (options.get("env") or os.environ).get("PYTHONPATH", "")
            packages = {name.partition(".")[0] for name in self.imports if not os.path.isabs(name)}
            skip_without(self.python, {*packages, *self.requires}, paths)
        super().__init__(command, **options)


def skip_without(python, names, paths=""):
    """Skip the running test unless `python` finds the modules `names` with `paths` as PYTHONPATH."""
    if missing := missing_modules(python, frozenset(names), paths):
        pytest.skip(f"this environment lacks {', '.join(missing)}")


@functools.cache
def missing_modules(python, names, paths):
    """Return those of the modules `names` that `python` cannot find with `paths` as PYTHONPATH."""
    command = [python, "-P", "-c", PRINT_MISSING, *sorted(names)]
    return subprocess.check_output(
        command, env=os.environ | {"PYTHONPATH": paths}, text=True, timeout=DEADLINE_S
    ).split()


@functools.cache
def torch_version(python):
    """Return the numbers of the version of torch that `python` has."""
    command = [python, "-P", "-c", "from importlib.metadata import version; print(version('torch'))"]
    return numbers(subprocess.check_output(command, text=True, timeout=DEADLINE_S))


@functools.cache
def describe_real_machine():
    """Return what describe.py finds. It runs in a process of its own, because it initialises CUDA."""
    if not PYTHON.exists():
        raise pytest.UsageError(NOT_INSTALLED)
    command = [PYTHON, "-P", TESTS / "gpu" / "describe.py"]
    return json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True, timeout=DEADLINE_S).stdout)


def last_gpus(machine, count):
    """Return the value of CUDA_VISIBLE_DEVICES that selects the last `count` of the GPUs that tests may use."""
    names = [*map(str, range(machine.gpus))]
    if machine.is_real and (visible := os.environ.get("CUDA_VISIBLE_DEVICES")):
        names = visible.split(",")
    return ",".join(names[-count:])


def uses_newest(test):
    """Return whether a test runs with the newest torch. Real GPUs and the user's own environment have only one."""
    if OWN_PYTHON or test.config.getoption("--real-gpus"):
        return False
    return test.config.getoption("--newest-torch") or any(test.iter_markers("newest"))


def machine_for(test, directory):
    """Return the machine for a test, or skip the test with the reason."""
    needed = max([USUAL_GPUS, *(marker.args[0] for marker in test.iter_markers("gpus"))])
    if test.config.getoption("--real-gpus"):
        return _real_machine(test, needed)
    if reason := unavailable_reason():
        pytest.skip(reason)
    if not PYTHON.exists():
        pytest.skip(NOT_INSTALLED)
    machine = StubMachine(directory)
    machine.gpus = max(machine.gpus, needed)
    if uses_newest(test):
        if unavailable_reason(NEWEST_STUB):
            pytest.skip("the newest torch or its stub drivers are not installed; bin/test --all installs them")
        machine.built = NEWEST_STUB
    return machine


def _may_share_gpu(test):
    """Return whether the ranks of a test choose their GPU with `gpu_kit.own_gpu`."""
    uses_kit = any(test.path.is_relative_to(TESTS / name) for name in ("gpu", "stubcuda"))
    return uses_kit and not test.get_closest_marker("distinct_gpus")


def _real_machine(test, needed):
    if test.get_closest_marker("stub"):
        pytest.skip("needs the stub drivers, for example to inject a hardware fault")
    machine = RealMachine()
    if machine.gpus < needed and not (machine.shares_gpu and _may_share_gpu(test)):
        pytest.skip(f"needs {needed} GPUs, but this machine has {machine.gpus}")
    return machine
