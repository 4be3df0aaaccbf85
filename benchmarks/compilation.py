"""Measures the first step of a compiled model in a new process, which finds Inductor's caches on disk or does not.

Each job starts with empty caches and trains on two ranks until rank 1 is killed. The figures are those of the process
that has rank 1 next. A node is an agent on this machine with its own TMPDIR and, unless it is shared, its own cache.
Needs g++.
"""

import statistics
import sys
from typing import NamedTuple

from harness import PEERS, PERDURE, BenchmarkFailed, Event, Job, Row, argument_parser, parse_options, progress, report

LIMIT_S = 900.0
COUNTS = ("hits", "misses", "generated", "built")


class Case(NamedTuple):
    title: str
    nodes: int
    nproc: int
    settings: tuple[str, ...] = ()
    shares_cache: bool = False


SPARE_NODE = ("--granularity=node", "--no-respawn")
CASES = (
    Case("a replacement on the same node", nodes=1, nproc=2),
    Case("a spare on the same node", nodes=1, nproc=3, settings=("--granularity=rank",)),
    Case("a spare on another node, shared directory", nodes=2, nproc=2, settings=SPARE_NODE, shares_cache=True),
    Case("a spare on another node", nodes=2, nproc=2, settings=SPARE_NODE),
)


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


def measure(case: Case) -> tuple[list[Event], Event]:
    """Return the steps of rank 1 before its death, and the first step of its successor."""
    with Job() as job:
        start(job, case)
        job.wait_for_end(LIMIT_S)
        before = job.events("step", rank=1, round=0)
        after = job.events("step", rank=1, round=1)
        if not after or (after[0]["node"] != before[0]["node"]) != (case.nodes > 1):
            raise BenchmarkFailed(f"rank 1 was not taken by {case.title}\n{job.tail()}")
        if not before[0]["generated"]:
            raise BenchmarkFailed(f"Inductor has compiled nothing\n{job.tail()}")
        return before, after[0]


def main() -> None:
    parser = argument_parser(__doc__)
    parser.add_argument("--runs", type=int, default=3, help="jobs for each case")
    options = parse_options(parser, runs=1)
    first_steps: dict[str, list[Event]] = {"empty caches": []}
    later_s: list[float] = []
    for run in range(options.runs):
        for case in CASES:
            progress(f"run {run + 1}: {case.title}")
            (cold, *later), successor = measure(case)
            first_steps["empty caches"].append(cold)
            first_steps.setdefault(case.title, []).append(successor)
            later_s += [step["seconds"] for step in later]
    rows: list[Row] = []
    counts: list[Event] = []
    for title, steps in first_steps.items():
        rows.append(Row(title, "first step", "s", [step["seconds"] for step in steps], [], ""))
        counts.append({"case": title} | {name: max(step[name] for step in steps) for name in COUNTS})
    report("compilation", rows, options.json, later_step_s=round(statistics.median(later_s), 3), inductor=counts)


if __name__ == "__main__":
    main()
