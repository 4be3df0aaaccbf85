"""Kill a rank of the same training under tuned torchrun and under perdure, and draw both timelines.

The picture covers one checkpoint interval, with the kill in its middle. README.md has the method.
"""

import statistics
import tempfile
import time
from collections.abc import Callable, Sequence
from itertools import pairwise
from pathlib import Path

from goodput_accounting import finish_times, latest_weights
from goodput_run import START_S, kill, undisturbed_weights
from goodput_systems import Setup, torchrun
from goodput_workloads import DDP, RANKS
from harness import (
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
from timeline_picture import Block, Lane, Work, draw

ROOT = Path(__file__).resolve().parents[1]
INTERVAL = 15
"""Steps between checkpoints. The number is odd, so that the middle of an interval is also the middle of a step."""
CHECKPOINT = 2 * INTERVAL
"""The step after which the picture begins. By then, the job's start no longer takes CPU time."""
LAST = CHECKPOINT + INTERVAL
VICTIM = 1


def perdure(job: Job, setup: Setup) -> None:
    """Start a script without a decorator, with the options of the README's command for a loop."""
    options = [f"--nproc={RANKS}", f"--run-dir={job.folder / 'run'}", f"--save={setup.checkpoints}"]
    options += [f"--save-interval={setup.interval}", "--most-recent-k=3"]
    job.essential.append(job.start([*PERDURE, "run", *options, *setup.trainer(job, "script")]))


def normal_step_s(finished: dict[int, float]) -> float:
    """Return the mean step, with its share of a checkpoint, in the interval before the picture."""
    return (finished[CHECKPOINT] - finished[CHECKPOINT - INTERVAL]) / INTERVAL


def lane_of(events: Sequence[Event], killed: float) -> Lane:
    """Return what a job did after `CHECKPOINT`, from its trainers' events and the time of the kill."""
    restored = max(event["t"] for event in events if event["kind"] == "restored")
    before = finish_times([event for event in events if event["t"] < killed])
    after = finish_times([event for event in events if event["t"] > restored])
    ends = [(t, Work.STEP) for step, t in before.items() if step >= CHECKPOINT]
    ends += [(killed, Work.INTERRUPTED), (restored, Work.RESTART)]
    ends += [(t, Work.REPEATED if step in before else Work.STEP) for step, t in after.items()]
    origin = before[CHECKPOINT]
    blocks = [Block(work, start - origin, end - origin) for (start, _), (end, work) in pairwise(ends)]
    return Lane(blocks, normal_step_s(before))


def measure(start: Callable[[Job, Setup], None], weights: list[str], patience: float) -> Lane:
    """Run the training with one kill. Raises BenchmarkFailed unless it ends with the digests in `weights`."""
    limit_s = patience * START_S
    with tempfile.TemporaryDirectory(prefix="perdure-bench-", dir="/dev/shm") as checkpoints, Job() as job:
        start(job, Setup(DDP, Path(checkpoints), interval=INTERVAL, steps=[LAST]))
        step = CHECKPOINT + INTERVAL // 2
        job.wait_for(f"step {step}", lambda: step in finish_times(job.events()), limit_s)
        finished = finish_times(job.events())
        victim = job.events("step", rank=VICTIM)[-1]["pid"]
        time.sleep(max(finished[step] + normal_step_s(finished) / 2 - time.monotonic(), 0))
        killed = time.monotonic()
        kill([victim])
        job.wait_for("final weights", lambda: bool(latest_weights(job.events())), limit_s)
        if latest_weights(job.events())["digests"] != weights:
            raise BenchmarkFailed(f"the weights under {start.__name__} differ from those of the undisturbed training")
        return lane_of(job.events(), killed)


def median_of(lanes: Sequence[Lane]) -> Lane:
    return sorted(lanes, key=lambda lane: lane.end_s)[len(lanes) // 2]


def undisturbed_s(*systems: Sequence[Lane]) -> float:
    """Return the faster system's time for an interval without a kill, so that slower steps count as lost time."""
    return INTERVAL * min(statistics.median(lane.step_s for lane in lanes) for lanes in systems)


def main() -> None:
    parser = argument_parser("Draw the timeline of one kill under tuned torchrun and under perdure.")
    parser.add_argument("--runs", type=int, default=5, help="jobs of each system, of which the median one is drawn")
    parser.add_argument("--patience", type=float, default=1.0, help="multiply the timeouts by this, on a slow machine")
    parser.add_argument("--output", type=Path, default=ROOT / "docs/timeline.svg")
    options = parse_options(parser, runs=1, output=ROOT / "build/timeline-quick.svg")
    isolate_network()
    weights = undisturbed_weights(DDP, [LAST], options.patience)[str(LAST)]
    peer: list[Lane] = []
    ours: list[Lane] = []
    for _ in range(options.runs):
        for start, lanes in ((torchrun, peer), (perdure, ours)):
            lanes.append(measure(start, weights, options.patience))
            progress(f"{start.__name__}: {INTERVAL} steps and a kill took {lanes[-1].end_s:.2f} s")

    healthy_s = undisturbed_s(peer, ours)
    conditions = (
        f"DDP on {RANKS} CPU ranks, {DDP.rank_bytes / 1e6:.0f} MB of state, simulated compute, "
        f"a checkpoint every {INTERVAL} steps. Median run of {options.runs}. Both end with the same weights."
    )
    options.output.write_text(draw(median_of(peer), median_of(ours), healthy_s, conditions))

    def row(metric: str, unit: str, value: Callable[[Lane], float]) -> Row:
        return Row("SIGKILL", metric, unit, list(map(value, ours)), list(map(value, peer)), "torchrun + DCP")

    rows = [
        row("lost", "s", lambda lane: lane.end_s - healthy_s),
        row("restart", "s", lambda lane: lane.restart.end_s - lane.restart.start_s),
        row("repeated", "steps", lambda lane: len(lane.repeated)),
        row("normal step", "s", lambda lane: lane.step_s),
    ]
    report("timeline", rows, options.json)


if __name__ == "__main__":
    main()
