"""Starts the training under each system that `goodput.py` compares, with the settings that suit the system best.

All checkpoints go to tmpfs. A system with periodic checkpoints saves at Young and Daly's interval for the fault rate.
"""

import math
import subprocess
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import NamedTuple

from harness import PEERS, PERDURE, Job, free_port
from peer_packages import LM_RESILIENCY, NVRX, TORCHFT, Package, python_path

RANKS = 2
STEP_S = 0.2
LOCAL_INTERVAL = 100
"""Steps between perdure's periodic checkpoints with `round.update`, which needs them only as a fallback."""


class Setup(NamedTuple):
    """One run of the training.

    steps: the steps after which the trainers report their weights. The greatest is the last step.
    wait_s: the fixed wait in each forward pass.
    interval: the steps between checkpoints.
    faults: the number of faults in a run at 70 % goodput, for a system that needs a hot spare for each.
    """

    steps: list[int]
    wait_s: float
    interval: int
    faults: int
    checkpoints: Path

    def trainer(self, job: Job, name: str, *more: str) -> list[str]:
        """Return the trainer's script and its arguments."""
        arguments = [f"--events={job.events_file}", f"--wait={self.wait_s}", f"--interval={self.interval}", *more]
        arguments += [f"--checkpoints={self.checkpoints}", "--steps", *map(str, self.steps)]
        return [str(PEERS / f"goodput_{name}.py"), *arguments]


Replace = Callable[[int], None]
"""Replaces the process of a rank that was just killed, for a system that leaves this to the scheduler."""


class System(NamedTuple):
    """A system that is compared.

    save_cost_s: the training time that one periodic checkpoint costs, if the system recovers from those.
    uses_up_spares: whether it never replaces a process. It then gets no more faults than it has hot spares.
    """

    label: str
    start: Callable[[Job, Setup], Replace | None]
    save_cost_s: float | None = None
    package: Package | None = None
    uses_up_spares: bool = False

    def interval(self, mtbf_s: float) -> int:
        """Return Young and Daly's checkpoint interval in steps. An `mtbf_s` of 0 means no faults."""
        if self.save_cost_s is None or not mtbf_s:
            return LOCAL_INTERVAL
        return max(round(math.sqrt(2 * self.save_cost_s * mtbf_s) / STEP_S), 1)


def start_ranks(job: Job, command: list[str], processes: int, **environment: str) -> None:
    place = {"WORLD_SIZE": str(processes), "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}
    for rank in range(processes):
        job.start([sys.executable, *command], RANK=str(rank), **place, **environment)


def plain(job: Job, setup: Setup) -> None:
    start_ranks(job, setup.trainer(job, "plain"), RANKS)
    job.essential += job.processes


def perdure(job: Job, setup: Setup, save_interval: str | None = None) -> None:
    """Start perdure with one hot spare. With `save_interval`, the trainer does not call `round.update`."""
    options = [f"--nproc={RANKS + 1}", f"--active-world-size={RANKS}", "--granularity=rank"]
    if save_interval is None:
        options += [f"--non-persistent-local-ckpt-dir={setup.checkpoints}"]
        options += [f"--non-persistent-save-interval={setup.interval}"]
    else:
        options += [f"--save={setup.checkpoints}", f"--save-interval={save_interval}", "--most-recent-k=2"]
    trainer = setup.trainer(job, "perdure", f"--update={int(save_interval is None)}")
    run = [*PERDURE, "run", f"--run-dir={job.folder / 'run'}", *options, "--", sys.executable, *trainer]
    job.essential.append(job.start(run))


def elastic(job: Job, launcher: list[str], trainer: list[str], *packages: Package) -> None:
    options = ["--rdzv-backend=c10d", f"--rdzv-endpoint=127.0.0.1:{free_port()}", "--local-addr=127.0.0.1"]
    options += ["--nnodes=1", f"--nproc-per-node={RANKS}", "--max-restarts=1000", "--monitor-interval=0.02"]
    # With the default of sharing the store between restarts, every second recovery hangs.
    environment = {"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1", "GROUP_RANK": "0"}
    path = python_path(PEERS, *(package.directory for package in packages))
    command = [sys.executable, "-m", *launcher, *options, *trainer]
    job.essential.append(job.start(command, PYTHONPATH=path, **environment))


TORCHRUN = ["torch.distributed.run", "--run-path", "--start-method=fork"]
"""Forked trainers have torch imported. ft_launcher cannot fork, because it then signals its own process group."""


def torchrun(job: Job, setup: Setup) -> None:
    elastic(job, TORCHRUN, setup.trainer(job, "dcp"))


def lm_resiliency(job: Job, setup: Setup) -> None:
    elastic(job, TORCHRUN, setup.trainer(job, "lm"), LM_RESILIENCY)


def ft_launcher(job: Job, setup: Setup) -> None:
    launcher = ["nvidia_resiliency_ext.fault_tolerance.launcher", "--ft-ignore-missing-cfg", "--workers-stop-timeout=1"]
    launcher += ["--ft-enable-nic-healthcheck=false", "--ft-gpu-memory-reclaim-timeout=0"]
    launcher += ["--ft-max-no-progress-cycles=0"]
    elastic(job, launcher, setup.trainer(job, "nvrx", "--store-port=0"), NVRX)


def nvrx_in_process(job: Job, setup: Setup) -> None:
    """Start a hot spare for each fault, because the library never replaces a process. The store outlives all ranks."""
    port = free_port()
    serve = f"torch.distributed.TCPStore('127.0.0.1', {port}, None, True, wait_for_workers=False)"
    job.start([sys.executable, "-c", f"import signal, torch.distributed; store = {serve}; signal.pause()"])
    trainer = setup.trainer(job, "nvrx", f"--store-port={port}")
    start_ranks(job, trainer, RANKS + setup.faults, PYTHONPATH=python_path(NVRX.directory))


def torchft(job: Job, setup: Setup) -> Replace:
    address = f"127.0.0.1:{free_port()}"
    environment = {"PYTHONPATH": python_path(TORCHFT.directory), "TORCHFT_LIGHTHOUSE": f"http://{address}"}
    environment |= {"TORCHFT_USE_OTEL": "false"}
    lighthouse = [sys.executable, str(TORCHFT.directory / "bin" / "torchft_lighthouse"), f"--bind={address}"]
    lighthouse += [f"--min_replicas={RANKS}", "--join_timeout_ms=10", "--quorum_tick_ms=10"]
    job.essential.append(job.start([*lighthouse, "--heartbeat_timeout_ms=500"], **environment))

    def start_spare() -> subprocess.Popen[bytes]:
        return job.start([sys.executable, *setup.trainer(job, "torchft")], commands=True, **environment)

    def assign(rank: int) -> None:
        commands = spares.pop(0).stdin
        assert commands is not None
        commands.write(f"{rank}\n".encode())
        commands.flush()

    def replace(rank: int) -> None:
        assign(rank)
        spares.append(start_spare())

    spares = [start_spare() for _ in range(RANKS + 1)]
    job.wait_for("torchft's processes", lambda: len(job.events("imported")) == len(spares), 120.0)
    for rank in range(RANKS):
        assign(rank)
    return replace


PLAIN = System("no fault tolerance", plain)
SYSTEMS = {
    "perdure": System("perdure", perdure),
    "torchft": System("torchft 0.2.0", torchft, package=TORCHFT),
    "nvrx": System("NVRx 0.7.0, in process", nvrx_in_process, 0.06, NVRX, uses_up_spares=True),
    "ft_launcher": System("NVRx 0.7.0, ft_launcher", ft_launcher, 0.06, NVRX),
    "lm-resiliency": System("lm-resiliency 0.2.0", lm_resiliency, 0.02, LM_RESILIENCY),
    "torchrun": System("torchrun + DCP", torchrun, 0.04),
}


def system_named(name: str) -> System:
    """Return one of `SYSTEMS`, or for `perdure:N` and `perdure:auto` perdure with only that `save_interval`."""
    if name in SYSTEMS:
        return SYSTEMS[name]
    family, _, interval = name.partition(":")
    if family != "perdure" or not (interval.isdecimal() or interval in ("auto", "continuous")):
        raise ValueError(f"unknown system {name!r}: choose from {', '.join(SYSTEMS)}, perdure:N and perdure:auto")
    return System(f"perdure, save_interval {interval}", partial(perdure, save_interval=interval))
