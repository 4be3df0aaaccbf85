"""Measure the time from a fault until every agent has the new plan, with thousands of ranks on loopback.

The controller is real and uses encryption. The agents speak the real protocol but run no ranks. They share this
machine's cores with the controller, so a dedicated controller would be faster.

`--ranks 102400` needs 13,000 open files, and its agents keep two cores mostly busy.
"""

import os
import subprocess
import sys
import time
from pathlib import Path
from typing import NamedTuple

from harness import PEERS, PERDURE, BenchmarkFailed, Job, Row, argument_parser, parse_options, progress, report

AGENTS_PER_PROCESS = 320
FULL_PACE = 10_240
"""Up to this many ranks, agents send a heartbeat every second. Above it, the interval and all pauses scale up."""
SETTLED_BEATS = 5
"""Heartbeat intervals to wait after the first plan, until all agents have answered."""
JOIN_S = 180.0
ROUND_S = 60.0
SMALL = 1_024
"""Number of ranks in the baseline job."""


class Usage(NamedTuple):
    """A process's total CPU seconds and resident memory."""

    cpu_s: float
    resident_mib: float


class Figures(NamedTuple):
    recovery_ms: list[float]
    abort_ms: list[float]
    cpu_per_round_ms: float
    steady_cpu_percent: float
    resident_mib: float
    join_s: float


def usage(pid: int) -> Usage:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    ticks = int(fields[11]) + int(fields[12])
    pages = int(Path(f"/proc/{pid}/statm").read_text().split()[1])
    return Usage(ticks / os.sysconf("SC_CLK_TCK"), pages * os.sysconf("SC_PAGE_SIZE") / 2**20)


def share_of_core(pid: int, seconds: float) -> float:
    before = usage(pid)
    time.sleep(seconds)
    return (usage(pid).cpu_s - before.cpu_s) / seconds


def libzmq_cpu_s(pid: int) -> float:
    """Return the total CPU seconds of libzmq's threads, which do the network IO and encryption."""
    threads = [each for each in Path(f"/proc/{pid}/task").iterdir() if (each / "comm").read_text().startswith("ZMQ")]
    return sum(int((each / "schedstat").read_text().split()[0]) for each in threads) / 1e9


class Cluster:
    """A real controller and the processes that simulate its agents."""

    def __init__(self, job: Job, ranks: int, ranks_per_agent: int, apart: bool = False) -> None:
        self.job, self.apart = job, apart
        self.agents = ranks // ranks_per_agent
        self.beat_interval_s = max(ranks / FULL_PACE, 1.0)
        self.run_dir = job.folder / "run"
        where = [f"--run-dir={self.run_dir}", f"--agents={self.agents}", "--host=127.0.0.1"]
        self.controller = job.start([*PERDURE, "controller", *where, f"--heartbeat-interval={self.beat_interval_s}"])
        job.essential = job.processes  # the same list, so later processes are included
        job.wait_for("controller", (self.run_dir / "endpoint.json").exists, 30.0)
        self.crowds = [self.start_crowd(first, ranks_per_agent) for first in range(0, self.agents, AGENTS_PER_PROCESS)]
        job.wait_for("agents", lambda: len(job.events("ready")) == len(self.crowds), JOIN_S)
        self.started = time.monotonic()
        for crowd in self.crowds:
            self.command(crowd, "join")

    def start_crowd(self, first: int, ranks_per_agent: int) -> subprocess.Popen[bytes]:
        count = min(AGENTS_PER_PROCESS, self.agents - first)
        command = [sys.executable, str(PEERS / "scale_agents.py"), f"--events={self.job.events_file}"]
        command += [f"--run-dir={self.run_dir}", f"--first={first}", f"--agents={count}", f"--expected={self.agents}"]
        command += [f"--ranks-per-agent={ranks_per_agent}", f"--beat-interval={self.beat_interval_s}"]
        return self.job.start([*command, "--apart"] if self.apart else command, commands=True)

    def received_at(self, phase: str, round: int) -> float | None:
        """Return when the last agent received this phase and round, or None if some have not yet."""
        events = self.job.events("told", phase=phase, round=round)
        if sum(event["agents"] for event in events) < self.agents:
            return None
        return max(event["t"] for event in events)

    def wait_received(self, phase: str, round: int, timeout_s: float) -> float:
        self.job.wait_for(f"{phase} of round {round}", lambda: self.received_at(phase, round) is not None, timeout_s)
        at = self.received_at(phase, round)
        assert at is not None
        return at

    def command(self, crowd: subprocess.Popen[bytes], word: str) -> None:
        assert crowd.stdin is not None
        crowd.stdin.write(word.encode() + b"\n")
        crowd.stdin.flush()

    def inject_fault(self, round: int) -> tuple[float, float]:
        """Inject a fault. Return the milliseconds until the last agent received the abort, and the new plan."""
        self.command(self.crowds[0], "fault")
        planned = self.wait_received("run", round + 1, ROUND_S)
        aborted = self.wait_received("abort", round, ROUND_S)
        fault = self.job.events("fault", round=round)[0]["t"]
        return (aborted - fault) * 1e3, (planned - fault) * 1e3


def measure(ranks: int, ranks_per_agent: int, rounds: int, apart: bool, steady_s: float) -> Figures:
    case = f"ranks={ranks}"
    with Job() as job:
        cluster = Cluster(job, ranks, ranks_per_agent, apart)
        joined = cluster.wait_received("run", 0, JOIN_S) - cluster.started
        wire_s = sum(libzmq_cpu_s(each.pid) for each in (cluster.controller, *cluster.crowds))
        progress(f"{case}: {cluster.agents} agents joined in {joined:.2f} s; libzmq took {wire_s:.1f} s of CPU")
        time.sleep(SETTLED_BEATS * cluster.beat_interval_s)
        steady = share_of_core(cluster.controller.pid, steady_s)

        for crowd in cluster.crowds:
            cluster.command(crowd, "calm")
        time.sleep(2 * cluster.beat_interval_s)  # drain heartbeats sent at the old interval
        found: list[tuple[float, float]] = []
        idle = share_of_core(cluster.controller.pid, steady_s)
        before, began = usage(cluster.controller.pid), time.monotonic()
        for round in range(rounds):
            found.append(cluster.inject_fault(round))
            progress(f"{case}: abort {found[-1][0]:.0f} ms, new plan {found[-1][1]:.0f} ms")
            time.sleep(cluster.beat_interval_s)
        after = usage(cluster.controller.pid)
        heartbeats_s = idle * (time.monotonic() - began)  # for the heartbeats between the rounds
        if "refused a message" in (cluster.run_dir / "perdure.log").read_text():
            raise BenchmarkFailed(f"the controller rejected a message from the simulated agents\n{job.tail()}")
        return Figures(
            recovery_ms=[planned for _, planned in found],
            abort_ms=[aborted for aborted, _ in found],
            cpu_per_round_ms=(after.cpu_s - before.cpu_s - heartbeats_s) / rounds * 1e3,
            steady_cpu_percent=100 * steady,
            resident_mib=after.resident_mib,
            join_s=joined,
        )


def rows_of(case: str, large: Figures, small: Figures) -> list[Row]:
    name = f"{SMALL} ranks"
    return [
        Row(case, "fault to last agent told the plan", "ms", large.recovery_ms, small.recovery_ms, name),
        Row(case, "fault to last agent told to abort", "ms", large.abort_ms, small.abort_ms, name),
        Row(case, "controller CPU per round", "ms", [large.cpu_per_round_ms], [small.cpu_per_round_ms], name),
        Row(case, "CPU for heartbeats", "% of a core", [large.steady_cpu_percent], [small.steady_cpu_percent], name),
        Row(case, "controller memory", "MiB", [large.resident_mib], [small.resident_mib], name),
        Row(case, "all agents joined", "s", [large.join_s], [small.join_s], name),
    ]


def main() -> int:
    parser = argument_parser(__doc__.partition("\n")[0])
    parser.add_argument("--ranks", type=int, default=10_240)
    parser.add_argument("--ranks-per-agent", type=int, default=8)
    parser.add_argument("--rounds", type=int, default=10, help="number of consecutive faults")
    parser.add_argument("--apart", action="store_true", help="send one report per rank instead of one per agent")
    parser.add_argument("--steady", type=float, default=10.0, help="seconds for which to measure heartbeat CPU load")
    options = parse_options(parser, ranks=2_048, rounds=3, steady=2.0)
    terms = (options.ranks_per_agent, options.rounds, options.apart)
    small = measure(SMALL, *terms, options.steady)
    large = measure(options.ranks, *terms, options.steady)
    rows = rows_of(f"ranks={options.ranks}", large, small)
    report("scale", rows, options.json)
    return 0


if __name__ == "__main__":
    sys.exit(main())
