"""Measures the first step of a Megatron Bridge pipeline after a kill, with and without `--warm-up-stages`.

    python benchmarks/first_step.py

A GPT with one layer per stage trains on CPUs, in the environment build/cuda that `bin/test` installs. Rank 0 is killed
after each checkpoint, and all processes are replaced. The figure is the time from the start of a resume's first step to
its end on the last rank, so it includes the warm-up.

    dynamo      Two stages. Dynamo and AOTAutograd really trace each layer, but no kernel is generated (`aot_eager`).
    stand-in    Four stages. A sleep stands in for the compilation of each stage's forward and backward kernels, because
                four stages cannot compile at once on two cores.
"""

import json
import sys
from pathlib import Path

from harness import BenchmarkFailed, Job, Row, argument_parser, parse_options, progress, report

HERE = Path(__file__).resolve().parent
PYTHON = HERE.parent / "build" / "cuda" / "bin" / "python"
STAGES = {"dynamo": 2, "stand-in": 4}
LIMIT_S = 1800.0


def step_s(job: Job, step: int) -> float:
    """Return the duration of the last run of `step`."""
    return job.events("end", step=step)[-1]["t"] - job.events("start", step=step)[-1]["t"]


def measure(case: str, resumes: int, sleep_s: float, *, warms_up: bool) -> list[float]:
    """Return the durations of the resumes' first steps, and then that of a later step."""
    progress(f"{case}: {'with' if warms_up else 'without'} the option")
    with Job() as job:
        options = {"directory": str(job.folder), "case": case, "resumes": resumes, "sleep_s": sleep_s}
        launcher = [str(PYTHON), "-m", "perdure", "run", f"--nproc={STAGES[case]}", f"--run-dir={job.folder}/run"]
        launcher += ["--standby-interval=off", "--rescue=off", f"--max-restarts={resumes}"]
        if warms_up:
            launcher.append("--warm-up-stages")
        script = [str(HERE / "frameworks" / "pipeline_megatron.py"), json.dumps(options)]
        on_cpus = {"PYTHONPATH": str(HERE / "frameworks" / "site-packages"), "TORCHDYNAMO_DISABLE": "1"}
        if case == "dynamo":
            on_cpus["TORCHDYNAMO_DISABLE"] = "0"
        job.essential.append(job.start([*launcher, *script], **on_cpus))
        job.wait_for("end of the job", lambda: job.essential[0].poll() == 0, LIMIT_S)
        if warms_up and (job.folder / "run" / "perdure.log").read_text().count("have warmed up") != resumes:
            raise BenchmarkFailed(f"the stages have not warmed up in every resume\n{job.tail()}")
        graphs = sum(each["graphs"] for each in job.events("end", step=2))
        progress(f"the stages have traced {graphs} graphs in a first step")
        if case == "dynamo" and not graphs:
            raise BenchmarkFailed(f"Dynamo has traced nothing\n{job.tail()}")
        return [step_s(job, step) for step in range(2, resumes + 3)]


def main() -> None:
    parser = argument_parser("The first step of a Megatron Bridge pipeline, with and without --warm-up-stages.")
    parser.add_argument("--runs", type=int, default=2, help="resumes of each side")
    parser.add_argument("--cases", nargs="+", choices=STAGES, default=list(STAGES), help="the cases to run")
    parser.add_argument("--sleep-s", type=float, default=2.0, help="the stand-in for each compilation")
    options = parse_options(parser, runs=1)
    if not PYTHON.exists():
        sys.exit(f"{PYTHON} does not exist; bin/test installs it")
    rows: list[Row] = []
    later_s: dict[str, float] = {}
    for case in options.cases:
        *with_option, later = measure(case, options.runs, options.sleep_s, warms_up=True)
        *without, _ = measure(case, options.runs, options.sleep_s, warms_up=False)
        rows.append(Row(f"{case}, {STAGES[case]} stages", "first step", "s", with_option, without, "no warm-up"))
        later_s[case] = round(later, 3)
    report("first_step", rows, options.json, later_step_s=later_s)


if __name__ == "__main__":
    main()
