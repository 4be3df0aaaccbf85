"""perdure's work in a Megatron job does not grow faster than the world. This compares counts, and no times."""

import json
import subprocess
import sys
from collections import Counter

import pytest

from .running import BENCHMARKS

SMALL = 128
LARGE = 1024
FACTOR = LARGE // SMALL
NOISE = 100
"""Operations that depend on the timing, such as the refreshes of a claim. One more for each rank would exceed this."""
MOST_GATHERS = 2
"""Calls of `all_gather_object` in one part. The cost of each grows with the world."""
IMPORTING = ("start", "restart: start")
"""In these parts, imports make thousands of file operations, whose number depends on Python's caches."""


@pytest.mark.stub
@pytest.mark.usefixtures("gpus")  # for build/cuda
def test_the_work_of_a_rank_its_agent_and_its_daemon_grows_no_faster_than_the_world():
    command = [sys.executable, BENCHMARKS / "large_world.py", "--json", "--splits", "--ranks", str(SMALL), str(LARGE)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=900, check=False)
    assert done.returncode == 0, done.stderr
    results = json.loads(done.stdout)["parts"]
    small, large = ({part: Counter(work) for part, work in results[str(size)].items()} for size in (SMALL, LARGE))
    assert small.keys() == large.keys() >= {"groups", "durable checkpoint", "restart: set-up and restore"}

    for part, work in large.items():
        # All ranks share the store and the file system, so each rank's part must not grow at all.
        assert work["rank.store"] <= small[part]["rank.store"] + NOISE, part
        assert work["rank.gathers"] <= MOST_GATHERS, part
        assert work["rank.proc"] <= FACTOR * small[part]["rank.proc"] + NOISE, part
        if part not in IMPORTING:
            assert work["rank.files"] <= small[part]["rank.files"] + NOISE, part

    # Only one daemon commits a checkpoint. A commit after the fault may fall into any part of the restart.
    assert large["durable checkpoint"]["daemon.files"] <= FACTOR * small["durable checkpoint"]["daemon.files"] + NOISE
    for part in ("groups", "step", "standby checkpoint", "local checkpoint"):
        for count in ("agent.files", "daemon.files"):
            assert large[part][count] <= small[part][count] + NOISE, (part, count)

    # The groups are real, and their other members do not exist. So none has looked for them.
    assert large["groups"]["rank.gloo_groups"] == large["restart: groups"]["rank.gloo_groups"] == 3
    assert large["local checkpoint"]["rank.checksums_us"] > 0
    assert large["durable checkpoint"]["rank.checksums_us"] > 0

    # The meters have seen the work that does grow.
    assert large["groups"]["rank.proc"] > LARGE
    assert large["groups"]["rank.store"] > 0
    assert large["durable checkpoint"]["daemon.files"] > LARGE
