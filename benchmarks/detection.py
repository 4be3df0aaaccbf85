"""Measure how long after the timeout perdure and nvidia-resiliency-ext's rank monitor detect a hang.

Both monitor the same process. perdure's agent reports a rounded duration, of which the upper bound is used. The peer's
monitor logs a detection immediately, so its log time is used. The time until perdure logs the blocking rank and its
source location is measured too. A second part counts false alarms about healthy ranks on an overloaded machine.
"""

import json
import os
import re
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime
from pathlib import Path
from typing import Any, NamedTuple

import systems
from harness import PEERS, PERDURE, BenchmarkFailed, Job, Row, argument_parser, middle, parse_options, progress, report
from peer_packages import NVRX

TIMEOUT_S = 1.0
CASES = {
    "step:loop": "endless loop in `step`",
    "step:c": "C call in `step`",
    "step:gil": "C call with the GIL in `step`",
    "setup:sleep": "sleep in `setup`",
    "checkpointing:sleep": "sleep in `checkpointing`",
    "none:loop": "endless loop outside of sections",
    "none:gil": "C call with the GIL outside",
}
QUICK = ("step:loop", "step:gil", "none:loop")
PROFILES = {"intervals of 10 ms": 0.01, "its defaults": 5.0}
"""The peer's polling interval in seconds, by profile."""
PROCESSES_PER_CPU = 8
"""Busy processes per CPU that compete with the rank in the false alarm test."""

_WARNING = re.compile(r"^\[?([\d :,-]+)\]? \[WARNING\] .* (Section '(\w+)' has been open|Was out of section)", re.M)
_SECONDS = re.compile(r" for (\d+\.\d+) s")
"""Extracts the duration of the hang from a fault message."""
ROUNDED_S = 0.005
"""Maximum rounding error of that duration."""


class PeerAlarm(NamedTuple):
    """A hang detected by the peer. `at` is a wall time; `section` is `none` outside of sections."""

    at: float
    section: str


def peer_alarms(log: Path) -> Iterator[PeerAlarm]:
    for match in _WARNING.finditer(log.read_text(errors="replace")):
        at = datetime.strptime(match[1], "%Y-%m-%d %H:%M:%S,%f").timestamp()
        yield PeerAlarm(at, match[3] or "none")


def our_lines(job: Job, event: str) -> list[dict[str, Any]]:
    path = job.folder / "run" / "perdure.jsonl"
    lines = path.read_text().split("\n")[:-1] if path.exists() else []
    return [line for line in map(json.loads, lines) if line["event"] == event]


def start(job: Job, interval_s: float, ranks: int, *worker: str) -> tuple[subprocess.Popen[bytes], Path]:
    """Start the peer's monitor and a perdure job that it also watches. Return the job and the monitor's log."""
    path = job.folder / "rank-monitor.socket"
    log = job.folder / f"output-{len(job.processes)}.log"
    monitor = [str(PEERS / "nvrx_monitor.py"), f"--socket={path}", f"--limit={TIMEOUT_S}", f"--interval={interval_s}"]
    job.start([sys.executable, *monitor])
    job.wait_for("rank monitor", path.exists, 60.0)
    limits = f"setup={TIMEOUT_S},step={TIMEOUT_S},checkpointing={TIMEOUT_S},peer=3600"
    options = [
        f"--nproc={ranks}",
        f"--run-dir={job.folder / 'run'}",
        f"--soft-timeout={TIMEOUT_S}",
        "--hard-timeout=60",
        "--barrier-timeout=120",
        f"--rank-section-timeouts={limits}",
        f"--rank-out-of-section-timeout={TIMEOUT_S}",
        f"--section-warmup-timeout={TIMEOUT_S}",
    ]
    program = [sys.executable, str(PEERS / "detection_worker.py"), f"--events={job.events_file}", *worker]
    rank = job.start([*PERDURE, "run", *options, "--", *program], FT_RANK_MONITOR_IPC_SOCKET=str(path))
    job.essential.append(rank)
    return rank, log


class Detection(NamedTuple):
    """Milliseconds from the timeout until each side detects the hang, and until perdure logs rank and location."""

    ours: list[float]
    peer: list[float]
    named: list[float]


def detect(cases: list[str], interval_s: float) -> dict[str, Detection]:
    found = {case: Detection([], [], []) for case in cases}
    with Job() as job:
        wall_s = time.time() - time.monotonic()
        seconds = TIMEOUT_S + interval_s + 0.5
        rank, log = start(job, interval_s, 2, "--cases", *cases, f"--peer-seconds={seconds}")
        job.wait_for("end of the hangs", lambda: rank.poll() is not None, 120.0 + len(cases) * (seconds + 10.0))
        if rank.returncode:
            raise BenchmarkFailed(f"the job failed\n{job.tail()}")
        faults = {line["round"]: line for line in our_lines(job, "fault") if line["rank"] == 1}
        hangs = {line["round"]: line for line in our_lines(job, "hang")}
        theirs = list(peer_alarms(log))
        for event in job.events("hang"):
            case, at = f"{event['section']}:{event['way']}", event["t"] + wall_s + TIMEOUT_S
            if event["side"] == "peer":
                later = [alarm.at for alarm in theirs if alarm.section == event["section"] and alarm.at >= at]
                found[case].peer.append((min(later) - at) * 1e3)
                continue
            line, after = hangs[event["round"]], _SECONDS.search(faults[event["round"]]["message"])
            if after is None or line["rank"] != 1 or "detection_worker.py" not in line["place"]:
                raise BenchmarkFailed(f"the log names the wrong rank or location: {line}\n{job.tail()}")
            found[case].ours.append((float(after[1]) + ROUNDED_S - TIMEOUT_S) * 1e3)
            found[case].named.append((datetime.fromisoformat(line["time"]).timestamp() - at) * 1e3)
    return found


@contextmanager
def cpu_load(processes: int) -> Iterator[None]:
    busy = [subprocess.Popen([sys.executable, "-c", "while True: pass"]) for _ in range(processes)]
    try:
        yield
    finally:
        for each in busy:
            each.kill()
            each.wait()


def false_alarms(seconds: float, cpus: int) -> tuple[int, int, int]:
    """Return the false alarms of perdure and of the peer, and the number of steps that did exceed the timeout."""
    with Job() as job:
        rank, log = start(job, PROFILES["intervals of 10 ms"], 1, f"--work={seconds}", f"--limit={TIMEOUT_S}")
        job.wait_for("beginning of the work", lambda: bool(job.events("works")), 60.0)
        with cpu_load(PROCESSES_PER_CPU * cpus):
            job.wait_for("end of the work", lambda: bool(job.events("worked")), seconds + 120.0)
        theirs = [alarm.at for alarm in peer_alarms(log) if alarm.section == "step"]
        runs = sum(1 for n, at in enumerate(theirs) if n == 0 or at - theirs[n - 1] > TIMEOUT_S / 2)
        rank.wait(60.0)
        return len(our_lines(job, "hang")), runs, len(job.events("late"))


def main() -> int:
    parser = argument_parser("Compare the hang detection latency of perdure and nvidia-resiliency-ext's rank monitor.")
    parser.add_argument("--runs", type=int, default=3, help="hangs per kind and system")
    parser.add_argument("--seconds", type=float, default=600.0, help="duration of the false alarm test")
    options = parse_options(parser, runs=1, seconds=15.0)
    NVRX.activate()
    cases = list(QUICK if options.quick else CASES) * options.runs
    profiles = {"intervals of 10 ms": 0.01} if options.quick else PROFILES
    name, rows = systems.peer_name("nvrx"), list[Row]()
    for profile, interval_s in profiles.items():
        for case, found in detect(cases, interval_s).items():
            rows.append(Row(CASES[case], "verdict past the limit", "ms", found.ours, found.peer, f"{name}, {profile}"))
            rows.append(Row(CASES[case], "rank and place named", "ms", found.named, [], name))
            progress(f"{CASES[case]}: {middle(found.ours)} ms, {profile} {middle(found.peer)} ms")
    ours, theirs, late = false_alarms(options.seconds, len(os.sched_getaffinity(0)))
    busy = f"{PROCESSES_PER_CPU} busy processes a CPU, {options.seconds:g} s"
    rows.append(Row(busy, "verdicts on working ranks", "", [ours], [theirs], f"{name}, intervals of 10 ms"))
    report("detection", rows, options.json, steps_beyond_the_limit=late)
    return 0


if __name__ == "__main__":
    sys.exit(main())
