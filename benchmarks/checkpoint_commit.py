"""Measure the controller's latency and CPU time to commit one checkpoint of thousands of ranks; see `scale.py`.

All agents report their shards at once, which is the worst case. Timing ends when an agent receives the commit order.
"""

import time
from pathlib import Path
from typing import NamedTuple

from harness import Job, Row, progress
from scale import JOIN_S, ROUND_S, SMALL, Cluster

RANKS = 10_240
RANKS_PER_AGENT = 8
SETTLE_S = 2.0


class Commit(NamedTuple):
    """Time until the commit order from the first report (`whole_ms`) and the last (`last_ms`), and CPU time."""

    whole_ms: float
    last_ms: float
    cpu_ms: float


def cpu_ms(pid: int) -> float:
    """Return the CPU time of all threads of `pid`. `schedstat` is more precise than the ticks in `stat`."""
    spent = [int(path.read_text().split()[0]) for path in Path(f"/proc/{pid}/task").glob("*/schedstat")]
    return sum(spent) / 1e6


class SavingCluster(Cluster):
    crowd_program = "checkpoint_agents.py"

    def save(self, step: int) -> Commit:
        before = cpu_ms(self.controller.pid)
        for crowd in self.crowds:
            self.command(crowd, f"save:{step}")
        self.job.wait_for(f"order to commit step {step}", lambda: bool(self.job.events("ordered", step=step)), ROUND_S)
        ordered = self.job.events("ordered", step=step)[0]["t"]
        first = self.job.events("saving", step=step)[0]["t"]
        last = self.job.events("saved", step=step)[-1]["t"]
        time.sleep(SETTLE_S)  # the controller's acknowledgements also count towards this checkpoint
        spent = cpu_ms(self.controller.pid) - before
        return Commit((ordered - first) * 1e3, (ordered - last) * 1e3, spent)


def measure(ranks: int, saves: int) -> list[Commit]:
    with Job() as job:
        cluster = SavingCluster(job, ranks, RANKS_PER_AGENT)
        cluster.wait_received("run", 0, JOIN_S)
        for crowd in cluster.crowds:
            cluster.command(crowd, "calm")
        time.sleep(SETTLE_S)  # drain heartbeats sent at the old interval
        found: list[Commit] = []
        for step in range(1, saves + 1):
            found.append(cluster.save(step))
            progress(f"ranks={ranks}: ordered after {found[-1].whole_ms:.0f} ms, {found[-1].cpu_ms:.0f} ms of CPU")
        return found


def commit_rows(saves: int, ranks: int = RANKS) -> list[Row]:
    small, large = measure(SMALL, saves), measure(ranks, saves)
    case, name = f"ranks={ranks}", f"{SMALL} ranks"

    def row(metric: str, field: str) -> Row:
        ours, peer = ([getattr(commit, field) for commit in commits] for commits in (large, small))
        return Row(case, metric, "ms", ours, peer, name)

    return [
        row("commit: first report to publish order", "whole_ms"),
        row("commit: last report to publish order", "last_ms"),
        row("commit: controller CPU per save", "cpu_ms"),
    ]
