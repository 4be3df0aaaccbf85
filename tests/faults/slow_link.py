"""A job of two nodes with two ranks each, which replicates over a slow link and loses a node with its disk.

The link is the controller's address, on which the nodes also reach each other. Collectives use 127.0.0.1 at full speed,
like a separate training network. The trainer appends one byte to the file `steps` after each step.
"""

import os
import signal
import subprocess
from collections import Counter
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from glob import glob
from itertools import pairwise, product
from pathlib import Path

from ..s3.namespace import new_namespace
from .harness import UNEXAMINED
from .processes import descendants_of

ADDRESS = "10.213.0.1"
RANKS = 4
JOB = {
    **UNEXAMINED,
    "nodes": ("n0", "n1"),
    "nproc": 2,
    "host": ADDRESS,
    "min_world_size": RANKS,
    "heartbeat_interval": 1,
    "heartbeat_timeout": 15,
}
DEADLINE_S = 400
SETTLING = 4
"""The number of replicated checkpoints after which `auto` has measured the link, and the first backlog is gone."""


@contextmanager
def slow_link(rate):
    """Enter a new network namespace in which packets to ADDRESS share `rate`, except small ones such as heartbeats."""
    classify = "tc filter add dev lo parent 1: protocol ip"
    commands = [
        f"ip addr add {ADDRESS}/32 dev lo",
        "ip link set lo mtu 1500",
        "tc qdisc add dev lo root handle 1: htb",
        f"tc class add dev lo parent 1: classid 1:1 htb rate {rate} quantum 1500",
        f"{classify} prio 1 u32 match u16 0 0xfc00 at 2 flowid 1:0",  # the packet's length is below 1024
        f"{classify} prio 2 u32 match ip dst {ADDRESS} flowid 1:1",
    ]
    with new_namespace():
        for command in commands:
            subprocess.run(command.split(), check=True)
        yield


@dataclass
class History:
    """The steps that were seen on the local tier in `home`, and the most that a lost node would have cost."""

    home: Path
    step: int = 0
    written: set = field(default_factory=set)
    replicated: set = field(default_factory=set)
    most_at_risk: int = 0
    most_shards: int = 0

    def update(self):
        with suppress(FileNotFoundError):
            self.step = (self.home / "steps").stat().st_size
        paths = map(Path, glob(f"{self.home}/local/*/iter_*/__*.shard"))
        shards = Counter(int(path.parent.name[5:12]) for path in paths)
        self.written |= {step for step, count in shards.items() if count >= RANKS}
        self.replicated |= {step for step, count in shards.items() if count == 2 * RANKS}
        self.most_shards = max(self.most_shards, shards.total())
        if len(self.replicated) >= SETTLING:
            self.most_at_risk = max(self.most_at_risk, self.step - max(self.replicated))

    def is_time_to_fail(self):
        """Whether a whole settled interval has been seen, and the newest checkpoint still lacks replicas."""
        self.update()
        return len(self.replicated) > SETTLING and self.step >= max(self.written) > max(self.replicated)

    def longest_interval(self, steps):
        settled = sorted(self.replicated)[SETTLING - 1]
        return max(later - earlier for earlier, later in pairwise(sorted(steps)) if later > settled)

    def assert_two_intervals_at_most(self, resumed_step):
        assert resumed_step >= max(self.replicated), self
        assert self.most_at_risk <= 2 * self.longest_interval(self.written), self
        *_, earlier, later = sorted(self.replicated)
        assert self.written.isdisjoint(range(earlier + 1, later)), f"replication has skipped a checkpoint: {self}"


def replace_node(job, home):
    """Replace n1 with an empty node during a replication, and return the history until then."""
    history = History(home)
    job.wait_for(history.is_time_to_fail, "several replicated checkpoints", DEADLINE_S)
    agent = job.agents.pop("n1")
    processes = [agent.pid, *descendants_of(agent.pid)]
    # Stop all of them first, so that none sees another die.
    for number, pid in product((signal.SIGSTOP, signal.SIGKILL), processes):
        with suppress(ProcessLookupError):
            os.kill(pid, number)
    agent.wait(DEADLINE_S)
    (home / "local" / "n1").rename(home / "lost-disk")
    history.update()
    print(history)
    job.start_agent("n2")
    return history
