"""Runs one job of `goodput.py`, injects its faults, and records what happened.

A job starts, settles, and trains its quiet steps. Then come the stretches of its seeds, which have a fixed length in
seconds, so a slow system takes no longer than a fast one. Last, the ranks report their weights, and the job is killed.
"""

import os
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path

from goodput_accounting import Injected, Observed, finish_times, latest_weights
from goodput_plan import Case, Injection, schedule
from goodput_systems import PLAIN, Aftermath, Setup
from goodput_workloads import DURABLE_BYTES_PER_S, RANKS, Fault, Workload
from harness import BenchmarkFailed, Event, Job

START_S, SETTLING_S, END_S = 75.0, 25.0, 20.0
"""The limits for the first step, for the imports after it, and for the last step."""
BUSY_SHARE = 0.3
"""A process is still starting while it uses more than this share of a core."""
POLL_S = 0.01


@contextmanager
def slow_storage() -> Iterator[Path]:
    """Yield a directory whose readers, and whose writers, share `DURABLE_BYTES_PER_S`."""
    with Job() as server:
        source, mount = server.folder / "source", server.folder / "slow"
        source.mkdir()
        mount.mkdir()
        options = [f"--read-rate={DURABLE_BYTES_PER_S}", f"--write-rate={DURABLE_BYTES_PER_S}", "--multithreaded"]
        version = subprocess.run(["bindfs", "--fuse-version"], capture_output=True, text=True, check=False).stdout
        if "version 2." in version:
            options += ["-o", "big_writes"]  # or each 4 KiB is a request, and bindfs takes the ranks' CPU time
        server.essential.append(server.start(["bindfs", "-f", "--no-allow-other", *options, str(source), str(mount)]))
        try:
            server.wait_for("mount of bindfs", mount.is_mount, START_S)
            yield mount
        finally:
            subprocess.run(["fusermount", "-uz", mount], capture_output=True, check=False, timeout=START_S)


def cpu_seconds(pids: Sequence[int]) -> dict[int, float]:
    found: dict[int, float] = {}
    for pid in pids:
        with suppress(OSError):  # the process has exited
            fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
            found[pid] = (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
    return found


def processes_of(job: Job, node: str) -> list[int]:
    """Return the job's processes on a node, the oldest first."""
    found: list[int] = []
    for pid in sorted(job.members()):
        with suppress(OSError):  # the process has exited
            if f"PERDURE_NODE={node}".encode() in Path(f"/proc/{pid}/environ").read_bytes().split(b"\0"):
                found.append(pid)
    return found


def kill(pids: Sequence[int]) -> None:
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


class Driver:
    """Takes a started job through its stages. `patience` multiplies the limits, for a slow or busy machine."""

    def __init__(self, job: Job, case: Case, aftermath: Aftermath | None, patience: float) -> None:
        self.job, self.case, self.aftermath, self.patience = job, case, aftermath, patience
        self.injected: list[Injected] = []
        self.step_s = case.workload.step_s

    def run(self) -> Observed:
        """Raise BenchmarkFailed if the job fails before its first stretch. A later failure is part of the result."""
        self.wait_for_step(1, START_S)
        self.settle()
        settled = self.wait_for_step(self.newest_step() + 1, END_S)
        last_quiet = self.newest_step() + self.case.quiet_steps
        began = self.wait_for_step(last_quiet, END_S + self.case.quiet_steps * self.step_s)
        if self.case.quiet_steps:
            self.step_s = (began - settled) / self.case.quiet_steps
        end = began + len(self.case.seeds) * self.case.stretch_s
        failure = None
        try:
            for injection in schedule(self.case):
                self.sleep_until(began + injection.at_s)
                self.inject(injection, end)
            self.sleep_until(end)
            self.order_weights()
        except BenchmarkFailed as error:
            failure = str(error)
        return Observed(self.job.events(), self.injected, settled, began, time.monotonic(), failure)

    def limit(self, seconds: float) -> float:
        return seconds * self.patience

    def newest_step(self) -> int:
        return max(finish_times(self.job.events("step")))

    def wait_for_step(self, step: int, limit_s: float) -> float:
        """Return the time at which all ranks have finished `step`."""
        self.job.wait_for(f"step {step}", lambda: step in finish_times(self.job.events("step")), self.limit(limit_s))
        return finish_times(self.job.events("step"))[step]

    def sleep_until(self, moment: float) -> None:
        while (left_s := moment - time.monotonic()) > 0:
            if any(process.poll() is not None for process in self.job.essential):
                raise BenchmarkFailed(f"the job has ended\n{self.job.tail()}")
            time.sleep(min(left_s, 0.5))

    def settle(self) -> None:
        """Wait until only the ranks are busy, because the imports of spares and fork servers take one of two cores."""
        ranks = {event["pid"] for event in self.job.events("step")}
        deadline = time.monotonic() + self.limit(SETTLING_S)
        while time.monotonic() < deadline:
            before = cpu_seconds(self.job.members())
            time.sleep(1.0)
            after = cpu_seconds([pid for pid in self.job.members() if pid not in ranks])
            if all(used_s - before.get(pid, 0.0) < BUSY_SHARE / self.patience for pid, used_s in after.items()):
                return

    def inject(self, injection: Injection, end: float) -> None:
        """Inject a fault at its phase. It is left out if the job does not reach that phase before `end`.

        For a system that returns to a periodic checkpoint, the phase is that within the interval, and otherwise within
        the step. An exception always comes in the middle of the forward pass's wait.
        """
        cycle = self.case.interval if self.case.system.fallback_share == 1 else 1
        cycle = max(cycle, 1)
        whole_steps, fraction = divmod(injection.phase * cycle, 1)
        since = time.monotonic()
        while (step := self.step_after(since, injection.rank, cycle, int(whole_steps))) is None:
            if time.monotonic() > end:
                return
            self.sleep_until(time.monotonic() + POLL_S)
        if self.case.fault is Fault.EXCEPTION:
            self.order_exception(injection)
            return
        victims = processes_of(self.job, step["node"]) if self.case.fault is Fault.NODE else []
        self.sleep_until(step["t"] + fraction * self.step_s)
        self.injected.append(Injected(injection.seed, time.monotonic()))
        kill([*victims, step["pid"]])
        if self.aftermath is not None:
            self.aftermath(step)

    def step_after(self, since: float, rank: int, cycle: int, position: int) -> Event | None:
        """Return a step that `rank` has finished after `since` at `position` in the cycle.

        The step must be a new one of the present round, so that recoveries never overlap and a slow system advances.
        """
        steps = self.job.events("step", after=since, rank=rank)
        if not steps or steps[-1]["step"] % cycle != position:
            return None
        entered = self.job.events("enter")[-1]["t"]
        if self.injected and entered < self.injected[-1].t:
            return None
        finished = finish_times(self.job.events("step")).get(steps[-1]["step"], 0.0)
        return steps[-1] | {"t": finished} if finished > entered else None

    def order_weights(self) -> None:
        """Wait for the weights of a new step, so that they depend on every recovery."""
        newest = self.newest_step()
        (self.job.folder / "weights").touch()

        def are_reported() -> bool:
            return latest_weights(self.job.events("weights")).get("step", 0) > newest

        self.job.wait_for("weights of a new step", are_reported, self.limit(END_S))

    def order_exception(self, injection: Injection) -> None:
        since = time.monotonic()
        (self.job.folder / f"raise-{injection.rank}").touch()
        self.job.wait_for("exception", lambda: bool(self.job.events("raised", after=since)), self.limit(END_S))
        self.injected.append(Injected(injection.seed, self.job.events("raised", after=since)[0]["t"]))


@contextmanager
def running(case: Case, logs: Path, patience: float) -> Iterator[Driver]:
    """Start a job. When the context ends, the job is killed, and its output and events are copied to `logs`."""
    with (
        tempfile.TemporaryDirectory(prefix="perdure-bench-", dir="/dev/shm") as checkpoints,
        slow_storage() if case.workload.durable_interval else nullcontext() as durable,
        Job() as job,
    ):
        try:
            setup = Setup(case.workload, Path(checkpoints), durable, case.fault, case.interval, case.losses)
            yield Driver(job, case, case.system.start(job, setup), patience)
        finally:
            shutil.rmtree(logs, ignore_errors=True)
            logs.mkdir(parents=True)
            for path in (job.events_file, *job.folder.glob("*.log"), *job.folder.glob("run/perdure.*")):
                shutil.copy(path, logs)


def undisturbed_weights(workload: Workload, steps: Sequence[int], patience: float) -> dict[str, list[str]]:
    """Return the ranks' digests after each of `steps`, from a training without waits, faults and fault tolerance."""
    with Job() as job:
        PLAIN.start(job, Setup(workload._replace(wait_s=0.0), job.folder, steps=steps))
        limit_s = patience * (START_S + 5 * max(steps) * workload.step_s)
        job.wait_for("weights", lambda: len(job.events("weights", step=max(steps))) == RANKS, limit_s)
        return {str(step): latest_weights(job.events("weights", step=step))["digests"] for step in steps}
