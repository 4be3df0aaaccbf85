"""Measures the time that a whole training loses on one GPU, under perdure and under its peers.

    bin/test --gpus --parts bridge,experts,loop

One rank trains a GPT with about 10 GB of state: in Megatron Bridge, dense or with experts, and in a plain loop. That
needs 80 GB on the GPU and 100 GB of host memory. `gpu_jobs.py` lists the jobs, and `gpu_costs.py` compares them.

- A healthy step is the median of the steps before a job's first checkpoint.
- A checkpoint costs the time of the steps until the next one, less that of as many healthy steps of the same job.
- A fault costs the time until the failed step begins again, and at least until one step has ended.
- Memory is the peak before the first fault. Host memory includes the training's own, but not the files in `save`.

The jobs start together, wait after their imports, and then train one after another.
"""

import argparse
import contextlib
import json
import os
import shutil
import sys
import tempfile
import time
from pathlib import Path

import psutil
import pynvml
from gpu_costs import Figures, figures_of, table
from gpu_jobs import FULL, PARTS, SAVE, SCRIPTS, SMALLEST, Plan
from harness import BenchmarkFailed, Job, isolate_network, machine, print_table

DEADLINE_S = 300
SAMPLE_S = 0.2


def first_gpu() -> object:
    """Return NVML's handle of the GPU that the jobs use."""
    pynvml.nvmlInit()
    name = os.environ.get("CUDA_VISIBLE_DEVICES", "0").split(",")[0]
    if name.isdecimal():
        return pynvml.nvmlDeviceGetHandleByIndex(int(name))
    return pynvml.nvmlDeviceGetHandleByUUID(name)


class MemoryPeaks:
    """The growth of the memory in use, on the host and on the GPU, since this object's creation."""

    def __init__(self, save: Path) -> None:
        self._save = save
        self._gpu = first_gpu()
        self._first_host, self._first_gpu = self._used()
        self._sampled_at = 0.0
        self.host = self.gpu = 0

    def _used(self) -> tuple[int, int]:
        host = psutil.virtual_memory()
        on_gpu = 0
        with contextlib.suppress(pynvml.NVMLError_NotSupported):  # an integrated GPU, or the stub
            on_gpu = pynvml.nvmlDeviceGetMemoryInfo(self._gpu).used
        return host.total - host.available, on_gpu

    def _saved_bytes(self) -> int:
        if not self._save.is_relative_to("/dev/shm"):
            return 0
        return sum(512 * path.stat().st_blocks for path in self._save.rglob("*"))

    def sample(self) -> None:
        if time.monotonic() < self._sampled_at + SAMPLE_S:
            return
        self._sampled_at = time.monotonic()
        with contextlib.suppress(FileNotFoundError):  # a checkpoint was renamed or deleted meanwhile
            host, gpu = self._used()
            self.host = max(self.host, host - self._first_host - self._saved_bytes())
            self.gpu = max(self.gpu, gpu - self._first_gpu)


def launch(job: Job, plan: Plan, caches: Path) -> None:
    paths = [SCRIPTS, SCRIPTS.parent, SCRIPTS / "site-packages", *filter(None, [os.environ.get("PYTHONPATH")])]
    process = job.start(
        ["env", f"--chdir={job.folder}", *plan.launcher, str(plan.script), json.dumps(plan.script_options())],
        CUDA_VISIBLE_DEVICES=os.environ.get("CUDA_VISIBLE_DEVICES", "0").split(",")[0],
        GROUP_RANK="0",  # ft_launcher orders the nodes by it
        JOB_HOME=str(job.folder),
        NCCL_SOCKET_IFNAME="lo",
        PYTHONPATH=os.pathsep.join(map(str, paths)),
        TMPDIR=str(caches),  # /dev/shm may not allow compiled code to run
        TORCHINDUCTOR_CACHE_DIR=str(caches / "inductor"),
        TRITON_CACHE_DIR=str(caches / "triton"),
    )
    job.essential = [process]


def measure(job: Job, plan: Plan, caches: Path) -> Figures:
    """Let a launched job train, and return its figures."""
    peaks = MemoryPeaks(job.folder / SAVE)

    def has_ended() -> bool:
        if not job.events("fault"):
            peaks.sample()
        return bool(job.events("step", step=plan.last_step))

    (job.folder / "start").touch()
    job.wait_for(f"step {plan.last_step}", has_ended, DEADLINE_S)
    job.kill_all()
    if plan.is_relaunched:
        relaunched_at = time.monotonic()
        with job.events_file.open("a") as file:
            print(json.dumps({"kind": "relaunch", "t": relaunched_at}), file=file)
        launch(job, plan, caches)
        job.wait_for("resume", lambda: bool(job.events("begins", after=relaunched_at)), DEADLINE_S)
    if len(job.events("begins", step=1)) > 1:
        raise BenchmarkFailed(f"a restart has found no checkpoint, and has started over\n{job.tail()}")
    figures = figures_of(plan, job.events())
    return figures | {"host_per_byte": peaks.host / figures["state_bytes"], "gpu_bytes": peaks.gpu}


def keep_logs(job: Job, target: Path) -> None:
    target.mkdir(parents=True, exist_ok=True)
    for path in (job.events_file, *job.folder.glob("*.log"), *job.folder.glob("run/perdure.log")):
        shutil.copy(path, target)


def run_part(args: argparse.Namespace, caches: Path) -> bool:
    """Run a part's jobs, and print each one's figures and then the table. Return whether all jobs have worked."""
    sizes = SMALLEST if args.smallest else FULL
    if args.interval:
        sizes = sizes._replace(interval=args.interval)
    plans = [plan for plan in PARTS[args.part](sizes) if not args.jobs or plan.name in args.jobs]
    found: dict[str, Figures] = {}
    with contextlib.ExitStack() as stack:
        jobs = [stack.enter_context(Job()) for _ in plans]
        for job, plan in zip(jobs, plans, strict=True):
            launch(job, plan, caches)
        for job in jobs:
            with contextlib.suppress(BenchmarkFailed):  # `measure` reports that
                job.wait_for("imports", lambda job=job: bool(job.events("imported")), DEADLINE_S)
        for job, plan in zip(jobs, plans, strict=True):
            try:
                found[plan.name] = figures = measure(job, plan, caches)
                if "torchrun" in found and figures["gpu_bytes"]:
                    extra_bytes = figures["gpu_bytes"] - found["torchrun"]["gpu_bytes"]
                    figures["extra_gpu_per_byte"] = extra_bytes / figures["state_bytes"]
                print(f"{plan.name}: {', '.join(f'{name} {value:.5g}' for name, value in figures.items())}")
            except BenchmarkFailed as error:
                print(f"{plan.name} has FAILED: {error}")
            finally:
                job.kill_all()
                keep_logs(job, args.results / args.part / plan.name)
                shutil.rmtree(job.folder)
    print_table(list(table(args.part, found)))
    return len(found) == len(plans)


class Tee:
    """Writes to stdout and appends to a file at once, so that a run that is cut off keeps its figures."""

    def __init__(self, path: Path) -> None:
        self._path = path
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("")

    def write(self, text: str) -> None:
        print(text, end="", file=sys.__stdout__, flush=True)
        with self._path.open("a") as file:
            file.write(text)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("part", choices=PARTS)
    parser.add_argument("--results", type=Path, default=Path("build/gpu-results"), help="for the figures and the logs")
    parser.add_argument("--storage", type=Path, default=Path("/dev/shm"), help="for the checkpoints")
    parser.add_argument("--jobs", nargs="+", metavar="NAME", help="run only these jobs")
    parser.add_argument(
        "--interval", type=int, metavar="STEPS", help="between written checkpoints; raise it for a slow disk"
    )
    parser.add_argument("--smallest", action="store_true", help="use tiny models, which checks only the benchmark")
    args = parser.parse_args()
    isolate_network()
    with (
        tempfile.TemporaryDirectory(prefix="bench-") as caches,
        contextlib.redirect_stdout(Tee(args.results / f"{args.part}.txt")),
    ):
        print(f"GPU: {pynvml.nvmlDeviceGetName(first_gpu())}; {machine()}")
        tempfile.tempdir = str(args.storage.resolve())  # for the jobs' directories
        has_worked = run_part(args, Path(caches))
    sys.exit(not has_worked)


if __name__ == "__main__":
    main()
