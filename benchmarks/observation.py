"""Measure the CPU time that observation adds to a step of an unmodified script.

The cost depends on the number of calls in a step, not on the size of the tensors. So the model has the layers of a real
one but is narrow, and its step is short enough for the difference to show. In a restarted process, the guard of the
checkpoints adds an audit hook.
"""

import json
import sys
from statistics import median

from harness import PEERS, PERDURE, BenchmarkFailed, Job, Row, argument_parser, parse_options, report

REFERENCE_STEP_US = 200_000


def measure(steps: int, *, is_observed: bool, is_restarted: bool) -> float:
    """Return the CPU time of a step in microseconds."""
    with Job() as job:
        out = job.folder / "figure.json"
        options = ["--nproc=1", f"--run-dir={job.folder / 'run'}", f"--{'' if is_observed else 'no-'}observe-script"]
        worker = [str(PEERS / "observation_worker.py"), str(out), str(steps), str(int(is_restarted))]
        agent = job.start([*PERDURE, "run", *options, "--", sys.executable, *worker])
        job.wait_for("end of the measurement", lambda: agent.poll() is not None, 300.0)
        if not out.exists():
            raise BenchmarkFailed(f"the worker wrote no result\n{job.tail()}")
        return json.loads(out.read_text())


def main() -> int:
    parser = argument_parser("Measure the CPU time that observation adds to a step of an unmodified script.")
    parser.add_argument("--runs", type=int, default=5)
    parser.add_argument("--steps", type=int, default=200)
    options = parse_options(parser, runs=1, steps=20)
    alone: list[float] = []
    observed: dict[str, list[float]] = {"first round": [], "restarted": []}
    for _ in range(options.runs):
        alone.append(measure(options.steps, is_observed=False, is_restarted=False))
        for case, figures in observed.items():
            figures.append(measure(options.steps, is_observed=True, is_restarted=case == "restarted"))
    rows = [Row(case, "CPU time of a step", "us", each, alone, "not observed") for case, each in observed.items()]
    added = {case: round(median(each) - median(alone)) for case, each in observed.items()}
    shares = {case: round(100 * each / REFERENCE_STEP_US, 3) for case, each in added.items()}
    report("observation", rows, options.json, added_us=added, percent_of_200_ms=shares)
    return 0


if __name__ == "__main__":
    sys.exit(main())
