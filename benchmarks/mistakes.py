"""Counts what a user's own mistake costs under perdure and under torchrun, each with its defaults.

Two ranks train for 40 steps, and save every 10. The mistake is in the set-up or in step 28. At the breakpoint, the user
waits for longer than `soft_timeout`, and then continues. The columns are:

- starts: how often the script has started.
- repeated steps: the finished steps that have run again.
- lines: the output of the launcher and the ranks.
- kept steps: the step of the checkpoint from which the next launch would continue.
"""

import json
import sys
import time

from harness import (
    PEERS,
    PERDURE,
    Job,
    argument_parser,
    free_port,
    isolate_network,
    parse_options,
    print_table,
    progress,
)

MISTAKES = ("typo-in-setup", "typo-in-step", "typo-after-update", "large-batch", "corrupt-sample", "breakpoint")
SYSTEMS = ("perdure", "torchrun")
DEADLINE_S = 600.0


def launcher(system: str, job: Job) -> list[str]:
    if system == "torchrun":
        return [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=2", f"--master-port={free_port()}"]
    directories = [f"--run-dir={job.folder}/run", f"--save={job.folder}/save"]
    return [*PERDURE, "run", "--nproc=2", *directories, "--save-interval=10", "--most-recent-k=3"]


def kept_steps(system: str, job: Job) -> int:
    if system == "torchrun":
        return max((event["step"] for event in job.events("saved")), default=0)
    verdict = json.loads((job.folder / "run/verdict.json").read_text())
    return max(verdict.get("safe_step") or 0, 0)


def count(mistake: str, system: str, debugger_s: float) -> dict[str, object]:
    """Run one job, and return its row of the table."""
    progress(f"{mistake} under {system}")
    with Job() as job:
        script = [str(PEERS / "mistaken_trainer.py"), system, mistake, str(job.folder)]
        process = job.start([*launcher(system, job), *script], commands=True)
        typed = b""
        if mistake == "breakpoint":
            job.wait_for("breakpoint", lambda: bool(job.events("breakpoint")), DEADLINE_S)
            time.sleep(debugger_s)
            typed = b"continue\n"
        process.communicate(typed, timeout=DEADLINE_S)
        steps = [event["step"] for event in job.events("step")]
        return {
            "mistake": mistake,
            "system": system,
            "exit code": process.returncode,
            "starts": len(job.events("start")),
            "repeated steps": len(steps) - len(set(steps)),
            "lines": len((job.folder / "output-0.log").read_bytes().splitlines()),
            "kept steps": kept_steps(system, job),
        }


def main() -> None:
    parser = argument_parser("Count what a user's own mistake costs under perdure and under torchrun.")
    parser.add_argument("--mistakes", nargs="+", choices=MISTAKES, default=MISTAKES)
    parser.add_argument("--debugger-s", type=float, default=75.0, help="the seconds at the debugger's prompt")
    options = parse_options(parser, mistakes=["typo-in-step"])
    isolate_network()
    rows = [count(mistake, system, options.debugger_s) for mistake in options.mistakes for system in SYSTEMS]
    if options.json:
        print(json.dumps({"benchmark": "mistakes", "rows": rows}))
    else:
        print_table([list(rows[0]), *([str(value) for value in row.values()] for row in rows)])


if __name__ == "__main__":
    main()
