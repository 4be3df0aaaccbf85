"""Measures the first step of a compiled model in a new process, which finds Inductor's caches on disk or does not.

Each job starts with empty caches and trains on two ranks until rank 1 is killed. The figures are those of the process
that has rank 1 next. A node is an agent on this machine with its own TMPDIR and, unless it is shared, its own cache.
`--quick` runs only the warm node, and the spare node without and with `copy_compiled_code`. Needs g++.
"""

import json
import statistics
import subprocess
import sys
from typing import NamedTuple

from harness import PEERS, PERDURE, BenchmarkFailed, Event, Job, Row, argument_parser, parse_options, progress, report

LIMIT_S = 900.0
COUNTS = ("hits", "misses", "generated", "built", "cpu_s")


class Case(NamedTuple):
    title: str
    nodes: int
    nproc: int
    settings: tuple[str, ...] = ()
    shares_cache: bool = False


SPARE_NODE = ("--granularity=node", "--no-respawn")
NO_COPY = (*SPARE_NODE, "--no-copy-compiled-code")
CASES = {
    "warm": Case("a replacement on the same node", nodes=1, nproc=2),
    "local": Case("a spare on the same node", nodes=1, nproc=3, settings=("--granularity=rank",)),
    "shared": Case(
        "a spare on another node, shared directory", nodes=2, nproc=2, settings=SPARE_NODE, shares_cache=True
    ),
    "off": Case("a spare on another node, copying off", nodes=2, nproc=2, settings=NO_COPY),
    "on": Case("a spare on another node", nodes=2, nproc=2, settings=SPARE_NODE),
}


def start(job: Job, case: Case) -> None:
    settings = [f"--job={job.folder.name}", f"--run-dir={job.folder / 'run'}", f"--agents={case.nodes}"]
    settings += ["--active-world-size=2", f"--soft-timeout={LIMIT_S}", f"--hard-timeout={2 * LIMIT_S}", *case.settings]
    job.essential.append(job.start([*PERDURE, "controller", "--host=127.0.0.1", *settings]))
    trainer = [sys.executable, str(PEERS / "compilation_worker.py"), str(job.events_file)]
    for number in range(case.nodes):
        temporary = job.folder / f"node{number}"
        temporary.mkdir()
        cache = (job.folder if case.shares_cache else temporary) / "inductor"
        agent = [*PERDURE, "run", "--external-controller", f"--nproc={case.nproc}", *settings, "--", *trainer]
        job.start(agent, PERDURE_NODE=temporary.name, TMPDIR=str(temporary), TORCHINDUCTOR_CACHE_DIR=str(cache))


def restart_parts(job: Job) -> Event:
    """Return the seconds of each part of the job's restart, as `perdure inspect` gives them."""
    command = [*PERDURE, "inspect", "--json", str(job.folder / "run")]
    shown = subprocess.run(command, capture_output=True, text=True, timeout=LIMIT_S, check=False)
    for line in shown.stdout.splitlines():
        restart = json.loads(line).get("restart")
        if restart:
            return {**restart["parts_s"], "unknown": restart["unknown_s"], "total": restart["total_s"]}
    return {}


def measure(case: Case) -> tuple[list[Event], Event, Event]:
    """Return the steps of rank 1 before its death, the first step of its successor, and the parts of the restart."""
    with Job() as job:
        start(job, case)
        job.wait_for_end(LIMIT_S)
        before = job.events("step", rank=1, round=0)
        after = job.events("step", rank=1, round=1)
        if not after or (after[0]["node"] != before[0]["node"]) != (case.nodes > 1):
            raise BenchmarkFailed(f"rank 1 was not taken by {case.title}\n{job.tail()}")
        if not before[0]["generated"]:
            raise BenchmarkFailed(f"Inductor has compiled nothing\n{job.tail()}")
        return before, after[0], restart_parts(job)


def main() -> None:
    parser = argument_parser(__doc__)
    parser.add_argument("--runs", type=int, default=3, help="jobs for each case")
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES), help="the cases to run")
    options = parse_options(parser, runs=1, cases=["warm", "off", "on"])
    restarts: list[Event] = []
    first_steps: dict[str, list[Event]] = {"empty caches": []}
    later_s: list[float] = []
    for run in range(options.runs):
        for name in options.cases:
            case = CASES[name]
            progress(f"run {run + 1}: {case.title}")
            (cold, *later), successor, parts_s = measure(case)
            restarts.append({"case": case.title} | parts_s)
            first_steps["empty caches"].append(cold)
            first_steps.setdefault(case.title, []).append(successor)
            later_s += [step["seconds"] for step in later]
    rows: list[Row] = []
    counts: list[Event] = []
    for title, steps in first_steps.items():
        rows.append(Row(title, "first step", "s", [step["seconds"] for step in steps], [], ""))
        counts.append({"case": title} | {name: max(step[name] for step in steps) for name in COUNTS})
    later_step_s = round(statistics.median(later_s), 3)
    report("compilation", rows, options.json, later_step_s=later_step_s, inductor=counts, restart_s=restarts)


if __name__ == "__main__":
    main()
