"""The nodes of `bridge_faults.py`. Each has a stub GPU, a port, and its own /dev/shm and boot ID (mount namespace)."""

import contextlib
import os
import shutil
import signal
import subprocess
import sys
import time
import uuid
from collections.abc import Sequence
from pathlib import Path

from harness import Job
from peer_packages import NVRX, python_path

from perdure.tests.integrations.megatron.installed_bridge import installed_environment
from perdure.tests.stubcuda import machine

ROOT = Path(__file__).resolve().parents[1]
PYTHON = ROOT / "build/cuda/bin/python"
STUB = ROOT / "build/stubcuda"
PACKAGES = ("cuda/megatron", "cuda/bridge-requirements")
SAMPLE_S = 0.3
BUSY_SHARE = 0.3
"""A thread is busy while it runs, or waits for a core, for more than this share of a sample."""

BOOT = """
set -e
mount --bind "$1/gpus" gpus
mount --bind "$1/$STUBCUDA_NODE.boot_id" /proc/sys/kernel/random/boot_id
mount --bind "$1/$STUBCUDA_NODE" /dev/shm
shift
exec "$@"
"""
"""Mounts a node's memory from the directory that is its first argument, and then becomes the other arguments."""


def check_requirements() -> None:
    if os.geteuid():
        sys.exit("the nodes need mount namespaces: run this benchmark as root")
    if not (PYTHON.exists() and STUB.exists()):
        sys.exit("Bridge needs build/cuda and the stub GPUs: see tests/stubcuda/README.md")
    for name in PACKAGES:
        if not (ROOT / "build/packages" / name).exists():
            sys.exit(f"Bridge needs its dependencies: run tests/integrations/install.sh {name}")


def link_old_nvrx(folder: Path) -> None:
    """Link NVRx 0.7.0 into `folder` without its dependencies, which are for another Python."""
    for path in NVRX.directory.glob("nvidia_resiliency_ext*"):
        (folder / path.name).symlink_to(path)


class StubMachine:
    """The machine for which `installed_environment` builds a job's variables."""

    def environment(self, *paths: Path) -> dict[str, str]:
        return {"PYTHONPATH": python_path(ROOT / "tests/stubcuda/site", *paths)}


class Cluster:
    """The nodes of one job. `memory` is an empty directory on tmpfs, and the job's folder is the working directory."""

    def __init__(self, job: Job, memory: Path, *, needs_old_nvrx: bool) -> None:
        self.nodes: list[str] = []
        self._job = job
        self._memory = memory
        self._booted = 0
        self._launchers: list[subprocess.Popen[bytes]] = []
        libraries = job.folder / "site-packages"
        libraries.mkdir()
        if needs_old_nvrx:
            link_old_nvrx(libraries)
        (job.folder / "gpus").mkdir()
        (memory / "gpus/nodes").mkdir(parents=True)
        # These repeat tests/stubcuda/run, whose shell would get a preemption's SIGTERM in place of the launcher.
        self._environment = installed_environment(StubMachine(), job.folder / "cache", libraries) | {
            "LD_PRELOAD": str(STUB / "libstubcuda.so"),
            "LD_LIBRARY_PATH": str(STUB),
            "TORCH_DISABLE_NATIVE_JIT": "1",
            "USE_PYTORCH_KERNEL_CACHE": "0",
            "STUBCUDA_DIR": str(job.folder / "gpus"),
            "STUBCUDA_GPUS": "1",
            # As on an H100. On a small GPU, Transformer Engine's workspace would look like a leak of the failed round.
            "STUBCUDA_MEMORY_MB": "81920",
            "STUBCUDA_NETWORK": "1",
            "CUDA_VISIBLE_DEVICES": "0",
            "PYTHONUNBUFFERED": "1",
            # The stub's kernels allocate their results, and would spend a quarter of their time on page faults.
            "MALLOC_MMAP_THRESHOLD_": str(32 << 20),
            "MALLOC_TOP_PAD_": str(64 << 20),
        }

    def add_node(self) -> None:
        node = f"n{self._booted}"
        self._booted += 1
        (self._memory / node).mkdir()
        (self._memory / node).chmod(0o1777)
        (self._memory / f"{node}.boot_id").write_text(f"{uuid.uuid4()}\n")
        self._connect(node, address=f"127.0.0.{self._booted}")
        self.nodes.append(node)

    def _connect(self, node: str, address: str) -> None:
        """Give `node` a port. Its files have absolute links, so they are made at the path where the node sees them."""
        mount_point = self._job.folder / "gpus"
        machine.StubMachine(mount_point, gpus=1).connect(node, address)
        shutil.move(mount_point / "nodes" / node, self._memory / "gpus/nodes")

    def start(self, node: str, arguments: Sequence[str], environment: dict[str, str]) -> None:
        """Start a launcher on `node`: `arguments` are those of Python."""
        variables = [f"{name}={value}" for name, value in (self._environment | environment).items()]
        boot = ["unshare", "--mount", "sh", "-c", BOOT, "boot", str(self._memory)]
        command = [*boot, "env", *variables, str(PYTHON), "-P", *arguments]
        self._launchers.append(self._job.start(command, STUBCUDA_NODE=node, PERDURE_NODE=node))

    def is_running(self) -> bool:
        return any(launcher.poll() is None for launcher in self._launchers)

    def preempt(self, notice_s: float) -> None:
        """Send SIGTERM to the launchers, like Slurm's `--signal`, and wait for their exit until the notice ends."""
        deadline = time.monotonic() + notice_s
        for launcher in self._launchers:
            launcher.terminate()
        while self.is_running() and time.monotonic() < deadline:
            time.sleep(0.02)

    def lose(self, node: str) -> None:
        """Kill the processes of `node`, so that none sees another one die, and discard its memory."""
        for number in (signal.SIGSTOP, signal.SIGKILL):
            for pid in self._job.members():
                with contextlib.suppress(OSError):  # the process has exited
                    if f"STUBCUDA_NODE={node}".encode() in Path(f"/proc/{pid}/environ").read_bytes().split(b"\0"):
                        os.kill(pid, number)
        self.nodes.remove(node)
        shutil.rmtree(self._memory / node, ignore_errors=True)

    def wait_until_idle(self, limit_s: float) -> None:
        """Wait until two samples in a row show no busy thread, but at most `limit_s`."""
        deadline = time.monotonic() + limit_s
        idle_samples = 0
        while idle_samples < 2 and time.monotonic() < deadline:
            before = self._runnable_seconds()
            time.sleep(SAMPLE_S)
            after = self._runnable_seconds()
            is_busy = any(after[thread] - before.get(thread, 0) > BUSY_SHARE * SAMPLE_S for thread in after)
            idle_samples = 0 if is_busy else idle_samples + 1

    def _runnable_seconds(self) -> dict[str, float]:
        seconds = {}
        for pid in self._job.members():
            with contextlib.suppress(OSError):  # the process or one of its threads has exited
                for thread in Path(f"/proc/{pid}/task").iterdir():
                    running_ns, waiting_ns, _ = map(int, (thread / "schedstat").read_text().split())
                    seconds[thread.name] = (running_ns + waiting_ns) / 1e9
        return seconds
