"""Compare perdure with torchrun for training frameworks: the time of a step, and from a SIGKILL to the next step.

Each `frameworks/train_NAME.py` is one framework. The same script runs on two ranks under torchrun, and under perdure
in two ways: with its decorator, which restarts in process, and without it under `--framework`. It must:

- train until it is killed, and call `steps.finished(step)` on every rank after each step;
- save with the framework into `steps.FOLDER` every `steps.SAVE_EVERY` steps, and resume from there;
- have the one line that adds perdure, which does nothing under torchrun.

Each job is first killed after its second step. The step time and the other kills are measured once perdure's fork
server is idle.

torchtitan and Megatron Bridge can be imported without a GPU only after patches. The fork server does not repeat a
script's own patches, so these are in `frameworks/site-packages`, where they count as part of the installed framework.
"""

import os
import re
import shutil
import signal
import statistics
import sys
import time
from contextlib import suppress
from itertools import pairwise
from pathlib import Path

from harness import PERDURE, BenchmarkFailed, Job, Row, argument_parser, parse_options, progress, report

SCRIPTS = {
    path.stem.removeprefix("train_"): path for path in sorted(Path(__file__).parent.glob("frameworks/train_*.py"))
}
SAVE_EVERY = 20
WARM_UP_STEPS = 5
TIMEOUT_S = 300.0
IDLE_S = 1.0
"""A fork server that has used no CPU time for this long has finished importing."""
STEP, KILL, EARLY_KILL = "time of a step", "SIGKILL to the next step", "the same, killed after step 2"
DECORATOR, FRAMEWORK = "decorator", "--framework"
WAYS_IN = (DECORATOR, FRAMEWORK)
PATCHED = ("megatron", "torchtitan")
"""These run only with the decorator, because `--framework` imports a framework before the script can patch it."""
ADAPTER = re.compile(r"(?m)^(@perdure\..*|perdure\.megatron\.enable.*|import perdure.*)$|perdure\.\w+\.resilient")
"""What a script needs only without `--framework`."""
METRICS = {STEP: "ms", KILL: "s", EARLY_KILL: "s"}


def launch(job: Job, launcher: str, script: Path) -> None:
    if launcher in WAYS_IN:
        options = [f"--run-dir={job.folder / 'run'}", f"--save={job.folder / 'saved'}", "--most-recent-k=2"]
        program = script
        if launcher == FRAMEWORK:
            options.append(f"--framework={script.stem.removeprefix('train_')}")
            program = job.folder / script.name
            program.write_text(ADAPTER.sub("", script.read_text()))
            shutil.copy(script.with_name("steps.py"), job.folder)
        command = [*PERDURE, "run", "--nproc=2", *options, "--", sys.executable, str(program)]
    else:
        options = ["--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2", "--max-restarts=1000"]
        command = [sys.executable, "-m", "torch.distributed.run", *options, str(script)]
    environment = {"BENCHMARK_FOLDER": str(job.folder), "BENCHMARK_SAVE_EVERY": str(SAVE_EVERY), "HF_HUB_OFFLINE": "1"}
    paths = [str(script.parent / "site-packages"), os.environ.get("PYTHONPATH", "")]
    environment["PYTHONPATH"] = os.pathsep.join(filter(None, paths))
    # With torchrun's shared store, restarted gloo ranks read the addresses of their dead predecessors.
    job.essential.append(job.start(command, TORCH_DISABLE_SHARE_RDZV_TCP_STORE="1", **environment))


def step_times_ms(job: Job, after: float) -> list[float]:
    """Return the durations of rank 0's steps after a time, without the first ones and those that follow a save."""
    steps = job.events("step", after=after, rank=0)[WARM_UP_STEPS:]
    return [1000 * (end["t"] - start["t"]) for start, end in pairwise(steps) if start["step"] % SAVE_EVERY > 2]


def recover_s(job: Job) -> float:
    """Kill rank 1 now, and return the seconds until its successor has finished a step."""
    victim = job.events("step", rank=1)[-1]["pid"]
    killed = time.monotonic()
    os.kill(victim, signal.SIGKILL)

    def later() -> list[float]:
        return [each["t"] for each in job.events("step", after=killed, rank=1) if each["pid"] != victim]

    job.wait_for("step after the kill", lambda: bool(later()), TIMEOUT_S)
    return later()[0] - killed


def wait_between_saves(job: Job) -> None:
    """Wait until the current processes have saved, and are halfway to their next save."""
    victim = job.events("step", rank=1)[-1]["pid"]

    def is_between_saves() -> bool:
        steps = [each["step"] for each in job.events("step", pid=victim)]
        has_saved = steps[0] // SAVE_EVERY < steps[-1] // SAVE_EVERY
        return has_saved and SAVE_EVERY // 2 <= steps[-1] % SAVE_EVERY < SAVE_EVERY - 4

    job.wait_for("step between two saves", is_between_saves, TIMEOUT_S)


def fork_server_ticks(job: Job) -> dict[int, int]:
    """Return the CPU time of each of the job's fork servers."""
    found: dict[int, int] = {}
    for pid in job.members():
        with suppress(OSError):  # the process has exited
            if b"fork_child" in Path(f"/proc/{pid}/cmdline").read_bytes():
                found[pid] = sum(map(int, Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13]))
    return found


def wait_for_fork_server(job: Job) -> None:
    """Wait until no fork server is importing, because that takes a core from the ranks."""

    def is_idle() -> bool:
        before = fork_server_ticks(job)
        time.sleep(IDLE_S)
        return fork_server_ticks(job) == before

    job.wait_for("idle fork server", is_idle, TIMEOUT_S)


def measure(launcher: str, script: Path, steps: int, kills: int) -> dict[str, list[float]]:
    """Run one job, and return its samples for each of METRICS."""
    with Job() as job:
        launch(job, launcher, script)
        job.wait_for("first steps", lambda: len(job.events("step", rank=1)) >= 2, TIMEOUT_S)
        early_s = recover_s(job)
        if launcher in WAYS_IN:
            wait_for_fork_server(job)
        since = time.monotonic()
        job.wait_for("steps", lambda: len(step_times_ms(job, since)) >= steps, TIMEOUT_S)
        step_ms = statistics.median(step_times_ms(job, since))
        kill_s: list[float] = []
        for _ in range(kills):
            wait_between_saves(job)
            kill_s.append(recover_s(job))
        return {STEP: [step_ms], KILL: kill_s, EARLY_KILL: [early_s]}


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
        ways_in = (DECORATOR,) if name in PATCHED else WAYS_IN
        samples = {metric: {launcher: [] for launcher in (*ways_in, "torchrun")} for metric in METRICS}
        try:
            for launcher in [*ways_in, "torchrun"] * options.runs:
                progress(f"{name} under {launcher}")
                for metric, values in measure(launcher, SCRIPTS[name], options.steps, options.kills).items():
                    samples[metric][launcher] += values
                    progress(f"  {metric}: {' '.join(f'{value:.3g}' for value in values)} {METRICS[metric]}")
        except BenchmarkFailed as error:
            progress(f"{name} failed: {error}")
            failed.append(name)
            continue
        for way in ways_in:
            case = f"{name}, {way}"
            for metric, unit in METRICS.items():
                rows.append(Row(case, metric, unit, samples[metric][way], samples[metric]["torchrun"], "torchrun"))
            ratio = statistics.median(samples[STEP][way]) / statistics.median(samples[STEP]["torchrun"])
            overhead[case] = round(100 * (ratio - 1), 2)
    report("trainers", rows, options.json, overhead_percent=overhead, failed=failed)
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main())
