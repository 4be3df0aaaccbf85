"""bin/test --gpus: runs the GPU tests and the GPU benchmark on this machine. One GPU is enough.

The parts run in the order of their importance, and each is sized for eight minutes on 16 cores. Each appends its
results to PART.txt in the directory of results as it goes. Other arguments go to pytest, and leave out the benchmark
unless --parts names it.

The Python and torch are those of the environment PERDURE_VENV, or else those of `python3` if that has a CUDA build of
torch. Otherwise the command installs build/cuda.
"""

import argparse
import contextlib
import ctypes
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple

import environment
from environment import CHECKOUT, PYTHON

BYTES_PER_WORKER = 10 << 30
"""The host memory for a test with two jobs of Bridge."""
CLEAN_UP_S = 60
NO_TESTS = 5
"""pytest's exit code if further arguments select no test of a part."""
LOGS = ("*.output", "perdure.log", "perdure.jsonl", "events.jsonl", "*.log", "perdure-selftest.json")


class Tests(NamedTuple):
    """A part that pytest runs. `smallest` selects the few tests that CI runs with the stub as the machine."""

    paths: str
    smallest: str
    options: tuple[str, ...] = ()


BRIDGE_MEMORY = "tests/integrations/megatron/test_bridge_gpu_memory.py"
SELFTEST = "tests/gpu/test_rehearse_and_selftest.py"
TESTS = {
    "jobs": Tests(
        "tests/gpu/whole_jobs", "test_model_parallelism and tp or test_a_compiled_model", ("--suite=release",)
    ),
    "rules": Tests("tests/stubcuda", "test_two_ranks_can_share_a_gpu"),
    "tests": Tests(f"tests/gpu {BRIDGE_MEMORY}", "test_errors_of_cuda_and_nccl", (f"--ignore={SELFTEST}",)),
    "selftest": Tests(SELFTEST, "test_two_ranks_of_the_selftest"),
}
BENCHMARKS = ("bridge", "experts", "loop")
"""The parts of benchmarks/gpu.py."""
PARTS = (*TESTS, *BENCHMARKS)


def part_names(text):
    names = text.split(",")
    for name in names:
        if name not in PARTS:
            raise argparse.ArgumentTypeError(f"there is no part {name!r}: choose from {', '.join(PARTS)}")
    return names


def parse_arguments():
    formatter = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser("bin/test --gpus", None, __doc__, formatter_class=formatter, allow_abbrev=False)
    add = parser.add_argument
    add("--parts", type=part_names, metavar="LIST", help=f"run only these parts (default: {','.join(PARTS)})")
    add(
        "--results", type=Path, default=CHECKOUT / "build" / "gpu-results", metavar="DIR", help="(default: %(default)s)"
    )
    add("--wheels", type=Path, metavar="DIR", help="install from this directory, and use no network")
    add("--download-wheels", type=Path, metavar="DIR", help="only fill a directory for --wheels; needs no GPU")
    add("--smallest", action="store_true", help="run each part at its smallest size, which checks only the command")
    return parser.parse_known_args()


def require_gpu():
    """Exit unless CUDA's driver shows a GPU. This comes before the installation, which can take minutes."""
    count = ctypes.c_int()
    try:
        driver = ctypes.CDLL("libcuda.so.1")
        detail = f"the driver reports the CUDA error {driver.cuInit(0) or driver.cuDeviceGetCount(ctypes.byref(count))}"
    except OSError:
        detail = "NVIDIA's driver (libcuda.so.1) is not installed"
    if "CUDA_VISIBLE_DEVICES" in os.environ:
        detail += f", and CUDA_VISIBLE_DEVICES is {os.environ['CUDA_VISIBLE_DEVICES']!r}"
    if not count.value:
        sys.exit(f"test: ERROR: --gpus found no GPU: {detail}. bin/test --all runs the same tests on stub drivers")


def find_python(*, may_download):
    """Return the Python whose torch the tests use."""
    if given := os.environ.get("PERDURE_VENV"):
        python = os.path.abspath(f"{given}/bin/python")
        if not os.path.exists(python):
            sys.exit(f"test: ERROR: PERDURE_VENV={given} is no Python environment, because {python} does not exist")
        if not environment.has_cuda_torch(python):
            sys.exit(f"test: ERROR: PERDURE_VENV={given} needs Python 3.12 or newer and a CUDA build of torch")
        return python
    if environment.has_cuda_torch(sys.executable):
        return sys.executable
    if not may_download:
        sys.exit("test: ERROR: python3 has no CUDA build of torch. Set PERDURE_VENV to an environment that has one")
    subprocess.run([CHECKOUT / "tests/gpu/install.sh"], check=True)
    subprocess.run([CHECKOUT / "tests/integrations/install.sh", "cuda"], check=True)
    return str(CHECKOUT / "build/cuda/bin/python")


def variables():
    """Return the environment of the parts.

    The commands under test would reject PERDURE_VENV as an unknown setting, and would take an allocation's nodes for
    their own. pytest loads no plugin of the user's environment, because their warnings would fail the tests.
    """
    left_out = ("PERDURE_VENV", "PYTHONDONTWRITEBYTECODE", "SLURM")
    kept = {name: value for name, value in os.environ.items() if not name.startswith(left_out)}
    return kept | {"TESTS_CUDA_PYTHON": str(PYTHON), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTHONUNBUFFERED": "1"}


def count_workers():
    memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    return max(min(len(os.sched_getaffinity(0)) * 3 // 4, memory // BYTES_PER_WORKER), 1)


def run(command):
    """Return the command's exit code. It gets a Ctrl-C too, and then has some time to end its jobs."""
    process = subprocess.Popen(command, cwd=CHECKOUT, env=variables())
    try:
        return process.wait()
    except KeyboardInterrupt:
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(CLEAN_UP_S)
        process.kill()
        raise


def run_tests(name, args, further):
    part = TESTS[name]
    command = [PYTHON, "-m", "pytest", "-p", "xdist.plugin", "-p", "pytest_timeout", "-q", "-rN", "--tb=short"]
    command += ["--real-gpus", "-m", "cuda and not stub", "-o", f"testpaths={part.paths}", *part.options]
    command += [f"--gpu-results={args.results / name}.txt", f"--numprocesses={count_workers()}"]
    if args.smallest:
        command += ["-k", part.smallest, "--strict-skips"]
    with tempfile.TemporaryDirectory(prefix="gpus-") as scratch:
        try:
            return run([*command, f"--basetemp={scratch}", *further])
        finally:
            keep_logs(Path(scratch), args.results / name)


def keep_logs(scratch, target):
    """Copy the logs of the tests' jobs, but not their checkpoints and caches."""
    for path in {path for pattern in LOGS for path in scratch.rglob(pattern) if path.is_file()}:
        copy = target / path.relative_to(scratch)
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(path, copy)


def run_benchmark(name, args):
    command = [PYTHON, CHECKOUT / "benchmarks" / "gpu.py", name, f"--results={args.results}"]
    if args.smallest:
        command.append("--smallest")
    return run(command)


def run_part(name, args, further):
    print(f"test: part {name}", flush=True)
    results = args.results / f"{name}.txt"
    results.unlink(missing_ok=True)
    shutil.rmtree(args.results / name, ignore_errors=True)
    code = run_tests(name, args, further) if name in TESTS else run_benchmark(name, args)
    with results.open("a") as file:
        print(f"The part has ended with code {code}.", file=file)
    return code


def main():
    args, further = parse_arguments()
    if args.download_wheels:
        environment.download_wheels(sys.executable, args.download_wheels, environment.pins())
        return
    if args.wheels and not any(args.wheels.glob("*.whl")):
        sys.exit(f"test: ERROR: --wheels {args.wheels} is no directory with wheels. Fill one with --download-wheels")
    require_gpu()
    environment.create(find_python(may_download=args.wheels is None), args.wheels and args.wheels.resolve())
    args.results = args.results.resolve()
    args.results.mkdir(parents=True, exist_ok=True)
    codes = {name: run_part(name, args, further) for name in args.parts or (TESTS if further else PARTS)}
    print(f"test: the results and the jobs' logs are in {args.results}")
    if failed := [name for name, code in codes.items() if code not in (0, NO_TESTS)]:
        sys.exit(f"test: ERROR: these parts have failed: {', '.join(failed)}")
    if 0 not in codes.values():
        sys.exit(f"test: ERROR: {shlex.join(further)} selects no test")


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        print("test: interrupted", file=sys.stderr)
        sys.exit(130)
