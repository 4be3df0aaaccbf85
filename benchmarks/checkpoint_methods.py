"""Runs each method that `checkpoint.py` compares as a job whose ranks measure one checkpoint on command.

An idle job uses no CPU, because its ranks are blocked reading standard input.
"""

import contextlib
import os
import sys
from collections.abc import Sequence
from pathlib import Path
from types import TracebackType
from typing import NamedTuple

from harness import PEERS, BenchmarkFailed, Event, Job, free_port

OURS, LIMITS = "ours", "limits"

METHODS = (
    "torch_save",
    "dcp_save",
    "dcp_async_thread",
    "dcp_async_thread_reused",
    "dcp_async_process",
    "dcp_async_process_shm",
    "nvrx_torch_temporal",
    "nvrx_fs_temporal",
    "nvrx_fs_persistent",
    "nvrx_local",
    "torch_checkpointing",
)
"""The peer methods, implemented in `peers/checkpoint_torch.py`, `checkpoint_nvrx.py` and `checkpoint_meta.py`."""

START_S = 120.0
TURN_S = 60.0
TURN_S_PER_GIB = 90.0
CLOSE_S = 15.0
SHM = "/dev/shm/"


class Case(NamedTuple):
    """One configuration to measure. `tier` selects perdure's tier; peers have only one."""

    ranks: int
    mib: int
    tier: str = "durable"

    def __str__(self) -> str:
        local = " local tier" if self.tier == "local" else ""
        return f"ranks={self.ranks} {self.mib} MiB{local}"

    @property
    def ours(self) -> str:
        return f"{OURS}_{self.tier}"

    @property
    def size(self) -> int:
        return self.mib << 20

    @property
    def timeout_s(self) -> float:
        """Timeout for measuring one checkpoint. A method that takes longer is reported as hung."""
        return TURN_S + TURN_S_PER_GIB * self.mib / 1024


class Turn(NamedTuple):
    """The measurements of one checkpoint. Times are in seconds, each the maximum over all ranks.

    lost: the stall plus the slowdown of the loop until the checkpoint was done.
    left: the part of `durable` spent syncing data that the method had left unsynced.
    base: duration of a training step without a checkpoint.
    flight: duration of the `steps` steps that ran while the checkpoint was written.
    torn: number of tensors, over all ranks, whose restored values differ from those at the save call.
    """

    stall: float
    lost: float
    durable: float
    left: float
    restore: float
    base: float
    flight: float
    steps: int
    torn: int
    tensors: int


class Limits(NamedTuple):
    """Hardware limits: seconds to copy, write and read the same number of bytes."""

    copy: float
    disk: float
    read: float


def shared_memory_of(job: Job) -> set[Path]:
    """Return the job's files in /dev/shm: multiprocessing semaphores, which remain after a process is killed."""
    found: set[Path] = set()
    for pid in job.members():
        try:
            lines = Path(f"/proc/{pid}/maps").read_text().splitlines()
        except OSError:
            continue  # the process has exited
        found |= {Path(line[line.index(SHM) :]) for line in lines if SHM in line and not line.endswith("(deleted)")}
    return found


def largest(events: Sequence[Event], name: str) -> float:
    return max(event[name] for event in events)


class MethodJob:
    """A job that checkpoints with one method. Leaving the context kills its processes, even if they hang."""

    def __init__(self, method: str, case: Case) -> None:
        self.method, self.case = method, case
        self.job = Job()
        self.prepared_s = 0.0
        self.nbytes = 0
        self.turns = 0

    def __enter__(self) -> "MethodJob":
        self.job.__enter__()
        try:
            self.start()
        except BaseException:
            self.job.__exit__(None, None, None)
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        shared: set[Path] = set()
        try:
            if error is None:
                self.end()
            shared = shared_memory_of(self.job)
        finally:
            self.job.__exit__(kind, error, trace)
            for path in shared:
                path.unlink(missing_ok=True)

    def start(self) -> None:
        worker = [sys.executable, str(PEERS / "checkpoint_worker.py"), f"--events={self.job.events_file}"]
        worker += [f"--method={self.method}", f"--size={self.case.size}", f"--folder={self.job.folder / 'saves'}"]
        place = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port()), "WORLD_SIZE": str(self.case.ranks)}
        for rank in range(self.case.ranks):
            self.job.start(worker, commands=True, RANK=str(rank), LOCAL_RANK=str(rank), **place)
        self.job.essential = self.job.processes
        ready = self.wait_for_events("ready", START_S)
        self.prepared_s = largest(ready, "prepare")
        self.nbytes = sum(event["nbytes"] for event in ready)

    def wait_for_events(self, kind: str, timeout_s: float, **wanted: int) -> list[Event]:
        """Wait until every rank has emitted a matching event, and return those events."""
        what = f"{self.method}: {kind} {wanted or ''}"
        self.job.wait_for(what, lambda: len(self.job.events(kind, **wanted)) == self.case.ranks, timeout_s)
        return self.job.events(kind, **wanted)

    def command(self, text: str) -> None:
        for process in self.job.processes:
            assert process.stdin is not None
            try:
                # Bypass the buffer, which could not be flushed if the rank has exited.
                os.write(process.stdin.fileno(), text.encode() + b"\n")
            except BrokenPipeError as error:
                raise BenchmarkFailed(f"{self.method}: a rank has exited\n{self.job.tail()}") from error

    def ask(self, save: int) -> list[Event]:
        self.command(f"turn {save}")
        return self.wait_for_events("turn", self.case.timeout_s, save=save)

    def turn(self, save: int) -> Turn:
        events = self.ask(save)
        slowest = {name: largest(events, name) for name in ("stall", "lost", "restore", "base", "flight", "left")}
        return Turn(
            **slowest,
            durable=largest(events, "durable") + slowest["left"],
            steps=max(event["steps"] for event in events),
            torn=sum(event["torn"] for event in events),
            tensors=sum(event["tensors"] for event in events),
        )

    def limits(self) -> Limits:
        self.turns += 1
        events = self.ask(self.turns)
        return Limits(largest(events, "copy"), largest(events, "disk"), largest(events, "read"))

    def end(self) -> None:
        """Let the method shut down. A timeout is not a failure, because the measurements are already complete."""
        self.job.essential = []
        with contextlib.suppress(BenchmarkFailed):
            self.command("end")
            self.job.wait_for("end", lambda: not self.job.members(), CLOSE_S)
