"""Measure the CPU time that perdure adds to the main thread of a healthy job: per step, checkpoint, start and restore.

These costs depend on the number of modules and tensors, and not on their size. So one rank trains a model with the
shape of a large one and tiny tensors, with and without perdure. A case is SHAPE:LOOP.

Shapes: toy; llama (Llama-70B's 723 tensors); pretrained (the same, built in evaluation mode); moe (48 layers of 128
experts, 18,723 tensors); array (a toy with a NumPy array of 168 MB).
Loops: steps, epochs, huggingface, lightning; lists (steps, with ten lists of 100,000 numbers and one of 500 tensors).
"""

import sys
from statistics import mean

from harness import (
    PEERS,
    PERDURE,
    BenchmarkFailed,
    Event,
    Job,
    Row,
    argument_parser,
    free_port,
    isolate_network,
    parse_options,
    progress,
    report,
)
from peer_packages import Revision

FRAMEWORKS = ("huggingface", "lightning")
CASES = [
    "llama:steps",
    "llama:lists",
    "llama:epochs",
    "llama:huggingface",
    "llama:lightning",
    "pretrained:steps",
    "array:steps",
    "moe:steps",
]
MEASURED_STEPS = range(8, 18)
"""The steps before these have perdure's full scans, and count as the start."""
SAVED_STEP = 19
FAULTY_STEP = 22


def costs_of(events: list[Event]) -> dict[str, float]:
    """Return the CPU times of a job's parts, in seconds."""
    loop, *steps = (event for event in events if not event["is_resumed"])
    began = {event["step"]: event["cpu_s"] for event in steps}
    step_s = mean(began[step + 1] - began[step] for step in MEASURED_STEPS)
    costs = {
        "step": step_s,
        "checkpoint": began[SAVED_STEP + 2] - began[SAVED_STEP] - 2 * step_s,
        "start": began[MEASURED_STEPS.start] - loop["cpu_s"],
    }
    resumed = [event for event in events if event["is_resumed"]]
    if resumed:
        loop, first_step, *_ = resumed
        costs["restore"] = first_step["cpu_s"] - loop["cpu_s"]
        if first_step["step"] != FAULTY_STEP:
            progress(f"  no rescue: the job has continued with step {first_step['step']}")
    return costs


def run(job: Job, command: list[str], **environment: str) -> dict[str, float]:
    process = job.start(command, **environment)
    job.wait_for_end(600.0)
    if process.returncode:
        raise BenchmarkFailed(f"the job has exited with {process.returncode}\n{job.tail()}")
    return costs_of(job.events())


def worker(job: Job, shape: str, loop: str) -> list[str]:
    script = str(PEERS / "step_cost_worker.py")
    return [sys.executable, script, shape, loop, f"--events={job.events_file}", f"--steps={FAULTY_STEP}"]


def measure_plain(shape: str, loop: str) -> dict[str, float]:
    with Job() as job:
        if loop not in FRAMEWORKS:
            return run(job, worker(job, shape, "plain"))
        # As under any launcher, so that Hugging Face uses DDP on both sides.
        place = {"RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": "1", "LOCAL_WORLD_SIZE": "1"}
        return run(job, worker(job, shape, loop), **place, MASTER_ADDR="127.0.0.1", MASTER_PORT=str(free_port()))


def measure(shape: str, loop: str, environment: dict[str, str]) -> dict[str, float]:
    with Job() as job:
        options = ["--nproc=1", "--restart-mode=process", f"--run-dir={job.folder / 'run'}"]
        options += [f"--save={job.folder / 'save'}", f"--save-interval={SAVED_STEP}"]
        if loop in FRAMEWORKS:
            options.append(f"--framework={loop}")
        command = [*PERDURE, "run", *options, "--", *worker(job, shape, loop), f"--fault={FAULTY_STEP}"]
        return run(job, command, **environment)


def compare(case: str, runs: int, baseline: Revision | None) -> list[Row]:
    shape, loop = case.split(":")
    name = "" if baseline is None else baseline.name
    rows = [Row(case, part, "ms", [], [], name) for part in ("step", "checkpoint", "start", "restore")]
    for _ in range(runs):
        progress(case)
        plain = measure_plain(shape, loop)
        # These steps are so short that `auto` would give up the rescues of a large model.
        ours = measure(shape, loop, {"PERDURE_RESCUE": "on"})
        for row in rows:
            row.ours.append(1000 * (ours[row.metric] - plain.get(row.metric, 0)))
        if baseline is not None:
            earlier = measure(shape, loop, {"PYTHONPATH": str(baseline.directory)})
            for row in rows:
                row.peer.append(1000 * (earlier[row.metric] - plain.get(row.metric, 0)))
    return rows


def main() -> int:
    parser = argument_parser(__doc__ or "")
    parser.add_argument("--cases", nargs="+", default=CASES, metavar="SHAPE:LOOP")
    parser.add_argument("--runs", type=int, default=3, help="jobs for each case")
    parser.add_argument("--baseline", type=Revision, metavar="COMMIT", help="also measure this commit")
    options = parse_options(parser, runs=1, cases=CASES[:1])
    if options.baseline is not None:
        options.baseline.install()
    isolate_network()
    rows = [row for case in options.cases for row in compare(case, options.runs, options.baseline)]
    report("step_cost", rows, options.json)
    return 0


if __name__ == "__main__":
    sys.exit(main())
