"""Compare perdure with torchrun for training frameworks: the time of a step, and from a SIGKILL to the next step.

Each `frameworks/train_NAME.py` is one framework. The same script runs under both launchers, on two ranks. It must:

- train until it is killed, and call `steps.finished(step)` on every rank after each step;
- save with the framework into `steps.FOLDER` every `steps.SAVE_EVERY` steps, and resume from there;
- have the one line that adds perdure, which does nothing under torchrun.
"""

import os
import signal
import statistics
import sys
import time
from itertools import pairwise
from pathlib import Path

from harness import PERDURE, BenchmarkFailed, Job, Row, argument_parser, parse_options, progress, report

SCRIPTS = {
    path.stem.removeprefix("train_"): path for path in sorted(Path(__file__).parent.glob("frameworks/train_*.py"))
}
SAVE_EVERY = 20
WARM_UP_STEPS = 5
TIMEOUT_S = 300.0
IMPORTS_AGAIN = 4
"""How long to wait before measuring, as a multiple of the start-up time. Until then the fork server may be importing,
which takes a core from the ranks, and it starts again for each library that it cannot preload."""


def launch(job: Job, launcher: str, script: Path) -> None:
    if launcher == "perdure":
        options = [f"--run-dir={job.folder / 'run'}", f"--save={job.folder / 'saved'}", "--most-recent-k=2"]
        command = [*PERDURE, "run", "--nproc=2", *options, "--", sys.executable, str(script)]
    else:
        options = ["--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2", "--max-restarts=1000"]
        command = [sys.executable, "-m", "torch.distributed.run", *options, str(script)]
    environment = {"BENCHMARK_FOLDER": str(job.folder), "BENCHMARK_SAVE_EVERY": str(SAVE_EVERY), "HF_HUB_OFFLINE": "1"}
    # With torchrun's shared store, restarted gloo ranks read the addresses of their dead predecessors.
    job.essential.append(job.start(command, TORCH_DISABLE_SHARE_RDZV_TCP_STORE="1", **environment))


def step_times_ms(job: Job) -> list[float]:
    """Return the durations of rank 0's steps, without the first ones and those that follow a save."""
    steps = job.events("step", rank=0)[WARM_UP_STEPS:]
    return [1000 * (after["t"] - before["t"]) for before, after in pairwise(steps) if before["step"] % SAVE_EVERY > 2]


def recover_s(job: Job) -> float:
    """Kill rank 1 between two saves, and return the seconds until its successor has finished a step."""
    since = time.monotonic()

    def is_between_saves() -> bool:
        steps = job.events("step", after=since, rank=1)
        return len(steps) > SAVE_EVERY and SAVE_EVERY // 2 <= steps[-1]["step"] % SAVE_EVERY < SAVE_EVERY - 4

    job.wait_for("step between two saves", is_between_saves, TIMEOUT_S)
    victim = job.events("step", rank=1)[-1]["pid"]
    killed = time.monotonic()
    os.kill(victim, signal.SIGKILL)

    def later() -> list[float]:
        return [each["t"] for each in job.events("step", after=killed, rank=1) if each["pid"] != victim]

    job.wait_for("step after the kill", lambda: bool(later()), TIMEOUT_S)
    return later()[0] - killed


def measure(launcher: str, script: Path, steps: int, kills: int) -> tuple[float, list[float]]:
    """Return the median step time in milliseconds, and the recovery times in seconds."""
    with Job() as job:
        started = time.monotonic()
        launch(job, launcher, script)
        job.wait_for("first step", lambda: bool(job.events("step")), TIMEOUT_S)
        now = time.monotonic()
        ready = now + IMPORTS_AGAIN * (now - started) * (launcher == "perdure")
        job.wait_for("fork server", lambda: time.monotonic() > ready, TIMEOUT_S)
        count = len(step_times_ms(job))
        job.wait_for("steps", lambda: len(step_times_ms(job)) >= count + steps, TIMEOUT_S)
        step_ms = statistics.median(step_times_ms(job)[count:])
        return step_ms, [recover_s(job) for _ in range(kills)]


def main() -> int:
    parser = argument_parser("Compare perdure with torchrun for each training framework.")
    parser.add_argument("frameworks", nargs="*", help=f"default: {' '.join(SCRIPTS)}")
    parser.add_argument("--runs", type=int, default=1, help="jobs per launcher; use several to resolve 1 %% of a step")
    parser.add_argument("--steps", type=int, default=100, help="measured steps per job")
    parser.add_argument("--kills", type=int, default=2, help="kills per job")
    options = parse_options(parser, steps=20, kills=1)
    if unknown := set(options.frameworks) - SCRIPTS.keys():
        parser.error(f"unknown frameworks {sorted(unknown)}; choose from {' '.join(SCRIPTS)}")
    rows, overhead, failed = [], {}, []
    for name in options.frameworks or SCRIPTS:
        step_ms, kill_s = {"perdure": [], "torchrun": []}, {"perdure": [], "torchrun": []}
        try:
            for launcher in [*step_ms] * options.runs:
                progress(f"{name} under {launcher}")
                step, recoveries = measure(launcher, SCRIPTS[name], options.steps, options.kills)
                step_ms[launcher].append(step)
                kill_s[launcher] += recoveries
        except BenchmarkFailed as error:
            progress(f"{name} failed: {error}")
            failed.append(name)
            continue
        rows.append(Row(name, "time of a step", "ms", *step_ms.values(), "torchrun"))
        rows.append(Row(name, "SIGKILL to the next step", "s", *kill_s.values(), "torchrun"))
        ours, theirs = map(statistics.median, step_ms.values())
        overhead[name] = round(100 * (ours / theirs - 1), 2)
    report("trainers", rows, options.json, overhead_percent=overhead, failed=failed)
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main())
