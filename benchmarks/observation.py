"""Measure the CPU time that observation adds to a step of an unmodified script.

The cost depends on the number of batches, backward passes and collectives in a step. A larger model would only add
noise. Two jobs differ by more than that cost, so one process alternates between short blocks of steps with and without
the observer. The result is the median difference of the main thread's CPU time within a pair of blocks, plus the CPU
time of the observer's thread, and that of the audit hook by which a restarted process guards its checkpoints.
"""

import json
import math
import sys
from statistics import median
from typing import Any

from harness import PEERS, PERDURE, BenchmarkFailed, Job, Row, argument_parser, parse_options, report

REFERENCE_STEP_S = 0.2


def measure(pairs: int, idle_s: float, collectives: int) -> dict[str, Any]:
    with Job() as job:
        out = job.folder / "figures.json"
        options = ["--nproc=1", f"--run-dir={job.folder / 'run'}", "--plain", "--max-restarts=0"]
        worker = [str(PEERS / "observation_worker.py"), str(out), str(pairs), str(idle_s), str(collectives)]
        agent = job.start([*PERDURE, "run", *options, "--", sys.executable, *worker])
        job.wait_for("end of the measurement", lambda: agent.poll() is not None, 300.0 + pairs)
        if not out.exists():
            raise BenchmarkFailed(f"the worker wrote no result\n{job.tail()}")
        return json.loads(out.read_text())


def interval_of_median(values: list[float]) -> list[int]:
    """Return the 95 % confidence interval of the median, from the order of the values."""
    ordered, outside = sorted(values), max(int(len(values) / 2 - 0.98 * math.sqrt(len(values))) - 1, 0)
    return [round(ordered[outside]), round(ordered[-1 - outside])]


def main() -> int:
    parser = argument_parser("Measure the CPU time that observation adds to a step of an unmodified script.")
    parser.add_argument("--pairs", type=int, default=500, help="pairs of blocks with and without the observer")
    parser.add_argument("--idle", type=float, default=10.0, help="seconds for which the observer's thread is measured")
    parser.add_argument("--collectives", type=int, default=50, help="collectives that the script calls in each step")
    options = parse_options(parser, pairs=50, idle=2.0)
    found = measure(options.pairs, options.idle, options.collectives)
    differences = [observed - alone for observed, alone in zip(found["observed"], found["alone"], strict=True)]
    added = {
        "hooks": round(median(differences)),
        "thread": round(found["thread_us_per_s"] * REFERENCE_STEP_S),
        "guard": round(found["guard_us"]),
    }
    low, high = interval_of_median(differences)
    report(
        "observation",
        [Row("observed", "CPU time of a step", "us", found["observed"], found["alone"], "not observed")],
        options.json,
        added_us=added,
        interval_of_hooks_us={"from": low, "to": high},
        percent_of_200_ms=round(100 * sum(added.values()) / 1e6 / REFERENCE_STEP_S, 3),
    )
    return 0


if __name__ == "__main__":
    sys.exit(main())
