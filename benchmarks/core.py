"""Measure the CPU time that the controller's pure core spends on one restart.

Only calls of `Job.on` are timed: a fault is reported, every agent reports that its ranks have left the training
function, and the core plans the next round and produces each agent's desired state. Events are built in advance, and
nothing is sent, written or encoded.
"""

import gc
import sys
import time
from typing import Any

from agent_events import Crowd
from harness import Row, argument_parser, parse_options, progress, report

from perdure.bin.launch.controller_command import COLLECT_AFTER

AIM_MS, AIM_RANKS = 15.0, 10_240
"""The target time and the job size that it applies to. The target scales linearly with the size."""


def main() -> int:
    parser = argument_parser("Measure the CPU time that the controller's core spends on one restart.")
    parser.add_argument("--ranks", type=int, nargs="+", default=[1_024, 10_240])
    parser.add_argument("--ranks-per-agent", type=int, default=8)
    parser.add_argument("--runs", type=int, default=20)
    options = parse_options(parser, runs=5)
    rows: list[Row] = []
    for ranks in options.ranks:
        rows += measure(ranks, options.ranks_per_agent, options.runs)
    report("core", rows, options.json)
    return 0


def measure(ranks: int, per_agent: int, runs: int) -> list[Row]:
    progress(f"{ranks} ranks")
    crowd = Crowd(ranks // per_agent, per_agent)
    costs: dict[str, list[float]] = {"exception": [], "node lost": []}
    crowd.form()
    gc.collect()
    gc.set_threshold(COLLECT_AFTER)  # as in a controller
    for number in range(runs):
        costs["exception"].append(1e3 * spent(crowd, crowd.fault(number)) + 1e3 * spent(crowd, crowd.settle()))
        assert crowd.decided(number + 1), "the round was not decided"
        crowd.take(crowd.enter())
    for number in range(runs, 2 * runs):
        costs["node lost"].append(1e3 * spent(crowd, crowd.lose_node()) + 1e3 * spent(crowd, crowd.settle()))
        assert crowd.decided(number + 1), "the round was not decided"
        crowd.take(crowd.enter(step=number))  # a job without progress would end
    aim = [AIM_MS * ranks / AIM_RANKS], "the aim"
    return [Row(f"{case} ranks={ranks}", "CPU of one round", "ms", found, *aim) for case, found in costs.items()]


def spent(crowd: Crowd, events: list[Any]) -> float:
    """Return the CPU seconds that the core spends on `events`."""
    began = time.process_time()
    crowd.take(events)
    return time.process_time() - began


if __name__ == "__main__":
    sys.exit(main())
