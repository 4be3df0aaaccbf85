"""Runs one training under a schedule of SIGKILLs, and evaluates the events that its ranks report.

All times count from the end of the first step, so a system's start-up is not part of them.
"""

import json
import os
import random
import shutil
import signal
import statistics
import subprocess
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from datetime import datetime
from itertools import count, islice, pairwise, takewhile
from pathlib import Path
from typing import Any, NamedTuple

from goodput_columns import DDP, DURABLE_BYTES_PER_S, RANKS
from goodput_systems import Replace, Setup, System
from harness import Event, Job

START_S = 120.0
POLL_S = 0.05
CUT_OFF, MIN_CUT_OFF_S = 3.0, 120.0
"""A run is cut off after this many times the training's nominal duration, but not before this many seconds."""
STALL_S = 60.0
"""A run is also cut off if it finishes no step for this long."""


class Fault(NamedTuple):
    at_s: float
    rank: int


def schedule(mtbf_s: float, seed: int) -> Iterator[Fault]:
    """Yield one fault for each period of `mtbf_s`, at a random time in the middle 60 % of it. For 0, yield none.

    Exponential gaps would give the few faults of a short run a mean that is far from `mtbf_s`. The ranks take turns.
    """
    generator = random.Random(f"{seed} {mtbf_s:g}")
    first_rank = generator.randrange(RANKS)
    for period in count() if mtbf_s else ():
        yield Fault((period + generator.uniform(0.2, 0.8)) * mtbf_s, (first_rank + period) % RANKS)


def shared_memory_bytes() -> int:
    """Return the machine's use of tmpfs and shared memory, where perdure keeps its staging buffers and local tier."""
    return 1024 * int(Path("/proc/meminfo").read_text().partition("Shmem:")[2].split()[0])


# ---- running --------------------------------------------------------------------------------------------------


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


class Watched(NamedTuple):
    """What the benchmark saw of a run: the times of its SIGKILLs, the time of its end, and the peak shared memory."""

    kills: list[float]
    ended: float
    peak_bytes: int


def latest_steps(job: Job, after: float) -> dict[int, Event]:
    """Return the last step that each rank has finished since `after`."""
    return {event["rank"]: event for event in job.events("step", after=after)}


def watch(job: Job, last_step: int, step_s: float, faults: Iterator[Fault], replace: Replace | None) -> Watched:
    """Kill ranks on schedule until the training has finished, has failed or is cut off.

    A fault that is due during a recovery waits until all ranks have finished a step, so a slow system still advances.
    """
    job.wait_for("first step", lambda: len(latest_steps(job, 0.0)) == RANKS, START_S)
    began = progressed = finished_at(job.events("step"), 1)
    kills: list[float] = []
    fault, peak_bytes = next(faults, None), 0
    while len({event["rank"] for event in job.events("weights", after=began, step=last_step)}) < RANKS:
        now = time.monotonic()
        peak_bytes = max(peak_bytes, shared_memory_bytes())
        progressed = max([progressed, *(event["t"] for event in job.events("step", after=progressed))])
        if now - began > max(CUT_OFF * last_step * step_s, MIN_CUT_OFF_S) or now - progressed > STALL_S:
            break
        if any(process.poll() for process in job.essential):
            break
        wait_s = POLL_S if fault is None else began + fault.at_s - now
        if fault is not None and wait_s <= 0 and (pid := victim(job, fault.rank, kills, last_step)):
            kills.append(time.monotonic())
            os.kill(pid, signal.SIGKILL)
            if replace is not None:
                replace(fault.rank)
            fault = next(faults, None)
        time.sleep(wait_s if 0 < wait_s < POLL_S else POLL_S)
    return Watched(kills, time.monotonic(), peak_bytes)


def victim(job: Job, rank: int, kills: Sequence[float], last_step: int) -> int | None:
    """Return the process that trains as `rank`, or None during a recovery and after the last step."""
    entered = job.events("enter")[-1]["t"]
    steps = latest_steps(job, entered)
    if (kills and entered < kills[-1]) or len(steps) < RANKS or steps[rank]["step"] == last_step:
        return None
    return steps[rank]["pid"] if Path(f"/proc/{steps[rank]['pid']}").exists() else None


def run(system: System, setup: Setup, mtbf_s: float, seed: int, logs: Path | None = None) -> dict[str, Any]:
    """Run the training once, and return its record for the results file. Its output and events are copied to `logs`."""
    steps, workload = setup.steps, setup.workload
    slow_s = max(steps) * workload.step_s / 0.7
    expected = len(list(takewhile(lambda fault: fault.at_s < slow_s, schedule(mtbf_s, seed))))
    idle_bytes = shared_memory_bytes()
    with (
        tempfile.TemporaryDirectory(prefix="perdure-bench-", dir="/dev/shm") as checkpoints,
        slow_storage() if workload.durable_interval else nullcontext() as durable,
        Job() as job,
    ):
        replace = system.start(job, setup._replace(faults=expected, checkpoints=Path(checkpoints), durable=durable))
        faults = islice(schedule(mtbf_s, seed), expected if system.uses_up_spares else None)
        watched = watch(job, max(steps), workload.step_s, faults, replace)
        events, log = job.events(), read_log(job.folder / "run" / "perdure.jsonl")
        record = account(events, watched.kills, watched.ended, steps, workload.step_s)
        if durable is not None:
            record["durable_checkpoints"] = len([*durable.glob("*.pt"), *durable.glob("iter_???????")])
        if logs is not None:
            logs.mkdir(parents=True, exist_ok=True)
            for path in (job.events_file, *job.folder.glob("*.log")):
                shutil.copy(path, logs)
        if record["cut_off"]:
            record["output"] = job.tail()
    record["recoveries"] = [parts for kill in watched.kills if (parts := timeline(events, log, kill))]
    record["shared_memory_copies"] = round((watched.peak_bytes - idle_bytes) / RANKS / workload.rank_bytes, 2)
    return record


def read_log(path: Path) -> list[Event]:
    """Return the lines of perdure's log, if there is one, with the monotonic time as `t`."""
    lines = [json.loads(line) for line in path.read_text().split("\n")[:-1]] if path.exists() else []
    offset_s = time.time() - time.monotonic()
    return [{**line, "t": datetime.fromisoformat(line["time"]).timestamp() - offset_s} for line in lines]


# ---- accounting -----------------------------------------------------------------------------------------------


def finished_at(steps: Sequence[Event], step: int) -> float:
    """Return when the last rank finished `step` for the first time."""
    return max({event["rank"]: event["t"] for event in reversed(steps) if event["step"] == step}.values())


def account(
    events: Sequence[Event], kills: Sequence[float], ended: float, marks: Sequence[int], step_s: float = DDP.step_s
) -> dict[str, Any]:
    """Evaluate a run's events, which are in time order.

    Returns:
        `reached`: for each step in `marks` at which all ranks reported their weights, the seconds until the last report
        and the distinct digests. `recomputed`: how often a step that all ranks had finished was finished again.
        `step_ms`: the mean time of the steps without a fault, checkpoints included, and `median_step_ms` their median.
        `cut_off`: the seconds and the step at which an unfinished run ended.
    """
    steps = [event for event in events if event["kind"] == "step"]
    began = finished_at(steps, 1)
    reached: dict[str, Any] = {}
    for mark in marks:
        weights = {event["rank"]: event for event in events if event["kind"] == "weights" and event["step"] == mark}
        if len(weights) == RANKS:
            seconds = max(event["t"] for event in weights.values()) - began
            reached[str(mark)] = {
                "seconds": round(seconds, 3),
                "digests": sorted({w["digest"] for w in weights.values()}),
            }
    times = Counter((event["step"], event["rank"]) for event in steps)
    repeats = (min(times[step, rank] for rank in range(RANKS)) - 1 for step in {step for step, _ in times})
    pairs = pairwise(event for event in steps if event["rank"] == 0)
    gaps = [(before["t"], after["t"]) for before, after in pairs if after["step"] == before["step"] + 1]
    quiet = [until - since for since, until in gaps if not any(since - step_s < kill < until for kill in kills)]
    return {
        "reached": reached,
        "faults_at_s": [round(kill - began, 2) for kill in kills],
        "recomputed": sum(max(repeat, 0) for repeat in repeats),
        "step_ms": round(1e3 * statistics.mean(quiet), 2) if quiet else None,
        "median_step_ms": round(1e3 * statistics.median(quiet), 2) if quiet else None,
        "cut_off": None
        if str(max(marks)) in reached
        else {"seconds": round(ended - began, 3), "step": steps[-1]["step"]},
    }


STAGES = {"enter": "restart", "joined": "process group", "built": "model", "restored": "restore", "step": "first step"}
"""The part of a recovery that ends with each event of a trainer."""
PHASES = {"respawn_ms": "new process", "checkpoint_ms": "commit"}
"""Clearer names for phases in perdure's log."""
SUMS = ("plan_ms", "total_ms")
"""The keys in perdure's log that are sums of other phases."""


def timeline(events: Sequence[Event], log: Sequence[Event], kill: float) -> dict[str, float]:
    """Split the milliseconds from `kill` to the next finished step into parts. The slowest rank ends each part.

    perdure's log splits `restart` further into its phases, and the remainder is the time until the fault was detected.
    """
    parts: dict[str, float] = {}
    entered = next((event["t"] for event in events if event["kind"] == "enter" and event["t"] > kill), None)
    later = [event for event in events if entered is not None and event["t"] >= entered]
    ranks = {event["rank"]: event["t"] for event in reversed(later) if event["kind"] == "step"}
    if len(ranks) < RANKS:
        return parts
    since = kill
    for kind, name in STAGES.items():
        until = max((e["t"] for e in later if e["kind"] == kind and e["t"] <= ranks[e["rank"]]), default=since)
        parts[name], since = 1e3 * (until - since), until
    if phases := next((line["phases"] for line in log if line["event"] == "recovered" and line["t"] > kill), None):
        phases = {PHASES.get(key, key.removesuffix("_ms")): ms for key, ms in phases.items() if key not in SUMS}
        parts = {"detection": parts.pop("restart") - sum(phases.values()), **phases, **parts}
    return {name: round(ms, 1) for name, ms in parts.items()}
