"""Measure the time from a preemption signal until the final checkpoint is durable.

The baseline is one step plus one checkpoint, measured in the same job. The signal arrives at a random point in a step,
and the ranks save when that step ends. A job without overhead therefore beats the baseline by half a step on average.
"""

import random
import signal
import statistics
import sys
import time

from harness import PEERS, PERDURE, BenchmarkFailed, Job, Row, argument_parser, parse_options, progress, report

READY_S, END_S = 180.0, 120.0
REQUEUE = 75


def preempt(ranks: int, step_s: float, mib: int) -> tuple[float, float]:
    """Return the seconds from the signal until all shards are durable, and the baseline."""
    with Job() as job:
        folders = (f"--run-dir={job.folder / 'run'}", f"--save={job.folder / 'saves'}")
        worker = (
            str(PEERS / "preemption_worker.py"),
            f"--events={job.events_file}",
            f"--step={step_s}",
            f"--mib={mib}",
        )
        agent = job.start(
            [*PERDURE, "run", f"--nproc={ranks}", *folders, "--save-interval=3", "--", sys.executable, *worker]
        )
        job.wait_for(
            "baseline checkpoints", lambda: len(job.events("ready")) == ranks or agent.poll() is not None, READY_S
        )
        time.sleep(random.uniform(0.0, step_s))
        at = time.monotonic()
        agent.send_signal(signal.SIGUSR1)
        job.wait_for("end of the job", lambda: agent.poll() is not None, END_S)
        if agent.returncode != REQUEUE:
            raise BenchmarkFailed(f"the job exited with code {agent.returncode}\n{job.tail()}")
        saved = job.events("durable")
        last = max(event["step"] for event in saved)
        calm = [event for event in saved if event["calm"]][ranks:]
        durable = max(event["t"] for event in saved if event["step"] == last)
        limit = sum(statistics.median(event[name] for event in calm) for name in ("step_s", "save_s"))
        return durable - at, limit


def main() -> int:
    parser = argument_parser(__doc__ or "")
    parser.add_argument("--runs", type=int, default=5)
    parser.add_argument("--ranks", type=int, default=2)
    parser.add_argument("--step", type=float, default=1.0, help="duration of a step in seconds")
    parser.add_argument("--mib", type=int, default=128, help="state size per rank in MiB")
    options = parse_options(parser, runs=2)
    durable: list[float] = []
    limits: list[float] = []
    for _ in range(options.runs):
        found = preempt(options.ranks, options.step, options.mib)
        for figures, value in zip((durable, limits), found, strict=True):
            figures.append(value)
        progress(f"durable after {found[0]:.2f} s; a step and a checkpoint take {found[1]:.2f} s")
    case = f"ranks={options.ranks} step={options.step:g} s state={options.mib} MiB each"
    rows = [Row(case, "signal to durable save", "s", durable, limits, "a step + a save")]
    report("preemption", rows, options.json)
    return 0


if __name__ == "__main__":
    sys.exit(main())
