"""From a hang to the verdict, beyond the limit: perdure and nvidia-resiliency-ext's rank monitor, on one process.

The verdict is when the process that watches has decided: perdure's agent says after how long, rounded, and the upper
bound counts; the peer's monitor logs it at once. perdure's log then names the rank that holds up the others, and its
place. A second part counts verdicts about ranks that work, on processors that others have taken.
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
from harness import PEERS, PERDURE, BenchmarkFailed, Job, Row, argument_parser, middle, parse_options, report, say

LIMIT_S = 1.0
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
"""How often the peer looks, in seconds."""
PROCESSES_PER_CPU = 8
"""That compete with the ranks in the second part."""

_WARNING = re.compile(r"^\[([^\]]+)\] \[WARNING\] \[[^\]]+\] (Section '(\w+)' has been open|Was out of section)", re.M)
_SECONDS = re.compile(r" for (\d+\.\d+) s")
"""How long a rank has hung, in a fault's message."""
ROUNDED_S = 0.005
"""It may have been so much longer."""


class PeerVerdict(NamedTuple):
    """at: wall time; section: `none` outside of sections."""

    at: float
    section: str


def peer_verdicts(log: Path) -> Iterator[PeerVerdict]:
    for match in _WARNING.finditer(log.read_text(errors="replace")):
        at = datetime.strptime(match[1], "%Y-%m-%d %H:%M:%S,%f").timestamp()
        yield PeerVerdict(at, match[3] or "none")


def our_lines(job: Job, event: str) -> list[dict[str, Any]]:
    path = job.folder / "run" / "perdure.jsonl"
    lines = path.read_text().split("\n")[:-1] if path.exists() else []
    return [line for line in map(json.loads, lines) if line["event"] == event]


def start(job: Job, interval_s: float, ranks: int, *worker: str) -> tuple[subprocess.Popen[bytes], Path]:
    """Start the peer's monitor, and the job that it watches besides. Returns the job and the monitor's log."""
    path = job.folder / "rank-monitor.socket"
    log = job.folder / f"output-{len(job.processes)}.log"
    monitor = [str(PEERS / "nvrx_monitor.py"), f"--socket={path}", f"--limit={LIMIT_S}", f"--interval={interval_s}"]
    job.start([sys.executable, *monitor])
    job.wait_for("rank monitor", path.exists, 60.0)
    limits = f"setup={LIMIT_S},step={LIMIT_S},checkpointing={LIMIT_S},peer=3600"
    options = [
        f"--nproc={ranks}",
        f"--run-dir={job.folder / 'run'}",
        f"--soft-timeout={LIMIT_S}",
        "--hard-timeout=60",
        "--barrier-timeout=120",
        f"--rank-section-timeouts={limits}",
        f"--rank-out-of-section-timeout={LIMIT_S}",
        f"--section-warmup-timeout={LIMIT_S}",
    ]
    program = [sys.executable, str(PEERS / "detection_worker.py"), f"--events={job.events_file}", *worker]
    rank = job.start([*PERDURE, "run", *options, "--", *program], FT_RANK_MONITOR_IPC_SOCKET=str(path))
    job.essential.append(rank)
    return rank, log


class Detection(NamedTuple):
    """Milliseconds from the limit to the verdict, and until the log names the rank and its place."""

    ours: list[float]
    peer: list[float]
    named: list[float]


def detect(cases: list[str], interval_s: float) -> dict[str, Detection]:
    found = {case: Detection([], [], []) for case in cases}
    with Job() as job:
        wall_s = time.time() - time.monotonic()
        seconds = LIMIT_S + interval_s + 0.5
        rank, log = start(job, interval_s, 2, "--cases", *cases, f"--peer-seconds={seconds}")
        job.wait_for("end of the hangs", lambda: rank.poll() is not None, 120.0 + len(cases) * (seconds + 10.0))
        if rank.returncode:
            raise BenchmarkFailed(f"the job failed\n{job.tail()}")
        faults = {line["round"]: line for line in our_lines(job, "fault") if line["rank"] == 1}
        told = {line["round"]: line for line in our_lines(job, "hang")}
        theirs = list(peer_verdicts(log))
        for event in job.events("hang"):
            case, at = f"{event['section']}:{event['way']}", event["t"] + wall_s + LIMIT_S
            if event["side"] == "peer":
                later = [verdict.at for verdict in theirs if verdict.section == event["section"] and verdict.at >= at]
                found[case].peer.append((min(later) - at) * 1e3)
                continue
            line, after = told[event["round"]], _SECONDS.search(faults[event["round"]]["message"])
            if after is None or line["rank"] != 1 or "detection_worker.py" not in line["place"]:
                raise BenchmarkFailed(f"the wrong rank or place is named: {line}\n{job.tail()}")
            found[case].ours.append((float(after[1]) + ROUNDED_S - LIMIT_S) * 1e3)
            found[case].named.append((datetime.fromisoformat(line["time"]).timestamp() - at) * 1e3)
    return found


@contextmanager
def burden(processes: int) -> Iterator[None]:
    busy = [subprocess.Popen([sys.executable, "-c", "while True: pass"]) for _ in range(processes)]
    try:
        yield
    finally:
        for each in busy:
            each.kill()
            each.wait()


def false_verdicts(seconds: float, cpus: int) -> tuple[int, int, int]:
    """Verdicts of perdure and of the peer about a rank that works; and how many steps were longer than the limit."""
    with Job() as job:
        rank, log = start(job, PROFILES["intervals of 10 ms"], 1, f"--work={seconds}", f"--limit={LIMIT_S}")
        job.wait_for("beginning of the work", lambda: bool(job.events("works")), 60.0)
        with burden(PROCESSES_PER_CPU * cpus):
            job.wait_for("end of the work", lambda: bool(job.events("worked")), seconds + 120.0)
        theirs = [verdict.at for verdict in peer_verdicts(log) if verdict.section == "step"]
        runs = sum(1 for n, at in enumerate(theirs) if n == 0 or at - theirs[n - 1] > LIMIT_S / 2)
        rank.wait(60.0)
        return len(our_lines(job, "hang")), runs, len(job.events("late"))


def main() -> int:
    parser = argument_parser("From a hang to the verdict: perdure and nvidia-resiliency-ext's rank monitor.")
    parser.add_argument("--runs", type=int, default=3, help="hangs of each kind, for each side")
    parser.add_argument("--seconds", type=float, default=600.0, help="of work on a machine that is too busy")
    options = parse_options(parser, runs=1, seconds=15.0)
    cases = list(QUICK if options.quick else CASES) * options.runs
    profiles = {"intervals of 10 ms": 0.01} if options.quick else PROFILES
    name, rows = systems.peer_name("nvrx"), list[Row]()
    for profile, interval_s in profiles.items():
        for case, found in detect(cases, interval_s).items():
            rows.append(Row(CASES[case], "verdict past the limit", "ms", found.ours, found.peer, f"{name}, {profile}"))
            rows.append(Row(CASES[case], "rank and place named", "ms", found.named, [], name))
            say(f"{CASES[case]}: {middle(found.ours)} ms, {profile} {middle(found.peer)} ms")
    ours, theirs, late = false_verdicts(options.seconds, len(os.sched_getaffinity(0)))
    busy = f"{PROCESSES_PER_CPU} busy processes a CPU, {options.seconds:g} s"
    rows.append(Row(busy, "verdicts on working ranks", "", [ours], [theirs], f"{name}, intervals of 10 ms"))
    report("detection", rows, options.json, steps_beyond_the_limit=late)
    return 0


if __name__ == "__main__":
    sys.exit(main())
