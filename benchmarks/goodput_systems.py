"""Starts the training under each system that `goodput.py` compares, with the settings that suit the system best.

The checkpoints for recovery go to tmpfs. A system saves them at Young and Daly's interval for the fault rate.
"""

import math
import subprocess
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import NamedTuple

from goodput_columns import DDP, RANKS, Column, Workload
from harness import PEERS, PERDURE, Job, free_port
from peer_packages import LM_RESILIENCY, NVRX, TORCHFT, Package, python_path

RARE_INTERVAL = 100
"""Steps between checkpoints in a run without faults."""


class Setup(NamedTuple):
    """One run of the training.

    steps: the steps after which the trainers report their weights. The greatest is the last step.
    wait_s: the fixed wait in each forward pass.
    interval: the steps between checkpoints, or 0 to leave that to the system.
    faults: the number of faults in a run at 70 % goodput, for a system that needs a hot spare for each.
    checkpoints, durable: the directories on tmpfs and on slow storage. `goodput_run.run` sets these and `faults`.
    """

    workload: Workload
    steps: list[int]
    wait_s: float
    interval: int = 0
    faults: int = 0
    checkpoints: Path | None = None
    durable: Path | None = None

    def trainer(self, job: Job, name: str, *more: str) -> list[str]:
        """Return the trainer's script and its arguments."""
        workload = self.workload
        arguments = [f"--events={job.events_file}", f"--wait={self.wait_s * workload.waits}", *more]
        arguments += [f"--width={workload.width}", f"--layers={workload.layers}", f"--interval={self.interval}"]
        if workload.is_sharded:
            arguments += ["--sharded"]
        if self.durable is not None:
            arguments += [f"--durable={self.durable}", f"--durable-interval={workload.durable_interval}"]
        arguments += [f"--checkpoints={self.checkpoints}", "--steps", *map(str, self.steps)]
        return [str(PEERS / f"goodput_{name}.py"), *arguments]


Replace = Callable[[int], None]
"""Replaces the process of a rank that was just killed, for a system that leaves this to the scheduler."""


class System(NamedTuple):
    """A system that is compared.

    save_cost_s: the training time that a periodic checkpoint of `DDP` costs, if the system recovers from those.
    uses_up_spares: whether it never replaces a process. It then gets no more faults than it has hot spares.
    needs_replicas: whether it recovers only from a rank with the same state.
    fallback_share: the share of faults that need a periodic checkpoint although the dead rank has a replica. If this
        is below 1, the system chooses its own interval for a sharded model.
    """

    label: str
    start: Callable[[Job, Setup], Replace | None]
    save_cost_s: float | None = None
    package: Package | None = None
    uses_up_spares: bool = False
    needs_replicas: bool = False
    fallback_share: float = 1.0

    def can_run(self, workload: Workload) -> bool:
        return not (self.needs_replicas and workload.is_sharded)

    def interval(self, column: Column) -> int:
        """Return Young and Daly's checkpoint interval in steps, or 0 if the system needs none."""
        if self.save_cost_s is None or (self.fallback_share < 1 and column.workload.is_sharded):
            return 0
        if not column.mtbf_s:
            return RARE_INTERVAL
        cost_s = self.save_cost_s * column.workload.rank_bytes / DDP.rank_bytes
        return max(round(math.sqrt(2 * cost_s * column.mtbf_s / self.fallback_share) / column.workload.step_s), 1)


def start_ranks(job: Job, command: list[str], processes: int, **environment: str) -> None:
    place = {"WORLD_SIZE": str(processes), "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}
    for rank in range(processes):
        job.start([sys.executable, *command], RANK=str(rank), **place, **environment)


def plain(job: Job, setup: Setup) -> None:
    start_ranks(job, setup.trainer(job, "plain"), RANKS)
    job.essential += job.processes


def perdure(job: Job, setup: Setup, save_interval: str | None = None) -> None:
    """Start perdure with one hot spare. With `save_interval`, the trainer has a loop of its own and no rescues."""
    options = [f"--nproc={RANKS + 1}", f"--active-world-size={RANKS}", "--granularity=rank"]
    if save_interval is None:
        options += [f"--non-persistent-local-ckpt-dir={setup.checkpoints}"]
        interval = setup.interval
        if setup.durable is not None:
            options += [f"--save={setup.durable}", f"--save-interval={setup.workload.durable_interval}"]
            interval = min(interval, setup.workload.durable_interval // 2)  # local checkpoints must be more frequent
        options += [f"--non-persistent-save-interval={interval or 'auto'}"]
    else:
        directory = setup.durable or setup.checkpoints
        options += [f"--save={directory}", f"--save-interval={save_interval}", "--most-recent-k=2"]
    trainer = setup._replace(durable=None).trainer(job, "perdure", f"--rescue={int(save_interval is None)}")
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
        timeout = f"--timeout={max(2, 4 * setup.workload.step_s)}"  # the survivor waits for the new replica's model
        return job.start([sys.executable, *setup.trainer(job, "torchft", timeout)], commands=True, **environment)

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
    "perdure": System("perdure", perdure, 0.04, fallback_share=0.05),
    "torchft": System("torchft 0.2.0", torchft, package=TORCHFT, needs_replicas=True),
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
