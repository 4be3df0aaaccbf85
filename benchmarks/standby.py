"""Measure what `standby_interval = auto` costs a healthy job, and how much work it leaves at risk.

One rank trains with the README's settings. The stall is the wall time that a standby checkpoint adds to its step and
the next one, in a second job that stages every fourth step. The share of the time follows from that stall and the
interval that the first job has chosen.

Shapes: toy, llama and moe, as in step_cost.py; large (480 MB of parameters and optimizer state).
"""

import sys
from statistics import median

from harness import (
    PEERS,
    PERDURE,
    BenchmarkFailed,
    Event,
    Job,
    Row,
    argument_parser,
    isolate_network,
    parse_options,
    progress,
    report,
)

SHAPES = ["llama", "moe", "large"]
PERIOD = 4
WARM_UP_STEPS = 12


def run(shape: str, steps: int, step_s: float, *settings: str) -> dict[int, Event]:
    """Return the events of a job's steps."""
    with Job() as job:
        options = [f"--run-dir={job.folder / 'run'}", f"--save={job.folder / 'save'}", "--save-interval=500"]
        worker = [str(PEERS / "standby_worker.py"), shape, str(steps), str(step_s), str(job.events_file)]
        process = job.start([*PERDURE, "run", "--nproc=1", *options, *settings, *worker])
        job.wait_for_end(900.0)
        if process.returncode:
            raise BenchmarkFailed(f"the job has exited with {process.returncode}\n{job.tail()}")
        return {event["step"]: event for event in job.events()}


def measure(shape: str, samples: int, step_s: float) -> list[float]:
    """Return the stall in ms, the work at risk in seconds, and the cost in percent."""
    last = run(shape, WARM_UP_STEPS, step_s)[WARM_UP_STEPS]
    at_risk_s = last["interval"] * last["step_s"]
    steps = WARM_UP_STEPS + PERIOD * samples
    events = run(shape, steps, step_s, f"--standby-interval={PERIOD}")
    # A step's event includes the boundary before it.
    stalls = [events[step + 1]["held_s"] - events[step + 3]["held_s"] for step in range(WARM_UP_STEPS, steps, PERIOD)]
    stall_s = median(stalls)
    return [1000 * stall_s, at_risk_s, 100 * stall_s / at_risk_s]


def main() -> int:
    parser = argument_parser(__doc__ or "")
    parser.add_argument("--shapes", nargs="+", choices=[*SHAPES, "toy"], default=SHAPES)
    parser.add_argument("--runs", type=int, default=3, help="pairs of jobs for each shape")
    parser.add_argument("--samples", type=int, default=5, help="measured standby checkpoints in each run")
    parser.add_argument("--step-s", type=float, default=0.5, help="the time that a step waits, as for its GPU")
    options = parse_options(parser, runs=1, samples=1, step_s=0.01, shapes=SHAPES[:1])
    isolate_network()
    metrics = {"stall": "ms", "work at risk": "s", "cost": "%"}
    rows: list[Row] = []
    for shape in options.shapes:
        progress(shape)
        runs = [measure(shape, options.samples, options.step_s) for _ in range(options.runs)]
        for column, (metric, unit) in enumerate(metrics.items()):
            rows.append(Row(shape, metric, unit, [values[column] for values in runs], [], ""))
    report("standby", rows, options.json)
    return 0


if __name__ == "__main__":
    sys.exit(main())
