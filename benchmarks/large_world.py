"""Measures perdure's work in rank 0 of a large Megatron Bridge job, in its agent, and in its checkpoint daemon.

    python benchmarks/large_world.py --ranks 128 1024 8192

Those three processes and the controller are real. The other ranks are simulated: by torch's fake backend, real
connections and requests to the store, their agents' reports, and their files in `save` (`peers/large_world/`).
Megatron's three gloo groups are real. No other member of theirs exists, so the job fails if they look for one.

The job starts, trains, saves each kind of checkpoint, and restarts with new processes after an exception in another
rank. Bridge runs on the CPU, in the environment build/cuda that `bin/test` installs. Local shards are not replicated,
because that costs a node the same in any world (`transfer.py`). 8,192 ranks need 14,000 open files.
"""

import argparse
import json
import os
import sys
from collections import Counter
from pathlib import Path

from harness import (
    PEERS,
    PERDURE,
    BenchmarkFailed,
    Event,
    Job,
    argument_parser,
    machine,
    parse_options,
    print_table,
    progress,
)

SIMULATION = PEERS / "large_world"
sys.path += [str(PEERS), str(SIMULATION)]

from meter import COUNTS, FOLDER  # noqa: E402
from other_agents import OtherAgents, agents_for  # noqa: E402

from perdure.protocol.transport.listener import ensure_descriptors  # noqa: E402

HERE = Path(__file__).resolve().parent
PYTHON = HERE.parent / "build" / "cuda" / "bin" / "python"
ROLES = ("rank", "agent", "daemon")
LIMIT_S = 3600
TIMEOUTS = ("soft", "heartbeat", "forming", "recovery", "save")
SETTINGS = (
    *(f"--{name}-timeout={LIMIT_S}" for name in TIMEOUTS),
    f"--hard-timeout={2 * LIMIT_S}",
    f"--barrier-timeout={3 * LIMIT_S}",
    "--standby-interval=2",
    "--non-persistent-save-interval=4",
    "--replication=0",
    "--preload=off",
)

Parts = dict[str, Counter[str]]
"""The work in each part of the job, by names such as `rank.files`."""


def start_job(job: Job, world_size: int, options: argparse.Namespace) -> None:
    run_dir = job.folder / "run"
    where = ["--job=large", f"--run-dir={run_dir}", f"--agents={agents_for(world_size)}", *SETTINGS]
    where += [f"--save={job.folder}/save", f"--non-persistent-local-ckpt-dir={job.folder}/local"]
    job.essential = job.processes
    job.start([*PERDURE, "controller", *where, "--host=127.0.0.1"])
    job.wait_for("controller", (run_dir / "endpoint.json").exists, LIMIT_S)
    paths = os.pathsep.join(map(str, (SIMULATION, PEERS, HERE / "frameworks" / "site-packages")))
    script = [str(SIMULATION / "training.py"), json.dumps({**vars(options), "ranks": world_size})]
    agent = [str(PYTHON), "-m", "perdure", "run", "--external-controller", "--nproc=1"]
    job.start([*agent, *where, *script], PYTHONPATH=paths, **{FOLDER: str(job.folder)})


def serve_until(job: Job, others: OtherAgents, kind: str, processes: int) -> Event:
    """Return the rank's event of this kind. processes: how many the rank should have had by then."""

    def has_happened() -> bool:
        others.serve()
        if len(job.events("process")) > processes:
            raise BenchmarkFailed(f"the job has restarted by itself\n{job.tail()}")
        return bool(job.events(kind))

    job.wait_for(kind, has_happened, LIMIT_S)
    return job.events(kind)[0]


def measure(world_size: int, options: argparse.Namespace) -> Parts:
    with Job() as job:
        start_job(job, world_size, options)
        with OtherAgents(job.folder, world_size) as others:
            fault = serve_until(job, others, "fault", processes=1)
            others.fail()
            end = serve_until(job, others, "end", processes=2)
        if end["step"] != fault["step"]:
            raise BenchmarkFailed(f"the job has resumed from step {end['step']}, not {fault['step']}\n{job.tail()}")
        return parts_of(job)


def parts_of(job: Job) -> Parts:
    parts: Parts = {}
    before = Counter[str]()
    for event in job.events("part"):
        name = f"restart: {event['part']}" if event["is_restart"] else event["part"]
        totals = Counter[str](event["totals"])
        parts[name] = totals - before
        before = totals
    return parts


def restart_of(parts: Parts) -> Counter[str]:
    """Return the work from the fault to the end of the next step."""
    return sum((work for name, work in parts.items() if name.startswith("restart")), Counter[str]())


def restart_cpu_s(parts: Parts, *roles: str) -> float:
    return sum(restart_of(parts)[f"{role}.cpu_us"] for role in roles) / 1e6


def print_parts(world_size: int, parts: Parts) -> None:
    counts = [f"rank.{measure}" for measure in COUNTS] + ["agent.files", "daemon.files"]
    times = [*(f"{role}.cpu" for role in ROLES), "rank.checksums", "rank.gloo"]
    table = [[f"{world_size} ranks", *(f"{each}_s" for each in times), *counts]]
    for name, work in parts.items():
        seconds = [f"{work[f'{each}_us'] / 1e6:.3f}" for each in times]
        table.append([name, *seconds, *(str(work[count]) for count in counts)])
    print_table(table)
    print(f"CPU time of the restart's critical path, in rank and agent: {restart_cpu_s(parts, 'rank', 'agent'):.1f} s")
    print(f"beside it, in the daemon: {restart_cpu_s(parts, 'daemon'):.1f} s")
    restart = restart_of(parts)
    gloo_s = restart["rank.gloo_us"] / 1e6
    print(f"Megatron's {restart['rank.gloo_groups']} unused gloo groups in the restart: {gloo_s:.3f} s")
    if "durable checkpoint" in parts:
        first_s, later_s = (parts[f"{tier} checkpoint"]["rank.checksums_us"] / 1e6 for tier in ("local", "durable"))
        print(f"comparison of checksums: {first_s:.3f} s in a round's first save, then {later_s:.3f} s (aim: 0.1 s)")
    print(flush=True)


def main() -> None:
    parser = argument_parser(__doc__.partition("\n")[0])
    parser.add_argument("--ranks", type=int, nargs="+", default=[128, 1024, 8192], help="multiples of 32")
    parser.add_argument("--pieces", type=int, default=400, help="checksums that each other rank has to compare")
    parser.add_argument("--writer", choices=("perdure", "megatron"), default="perdure", help="of durable checkpoints")
    parser.add_argument("--splits", action="store_true", help="as if torch split each group off the default group")
    options = parse_options(parser, ranks=[128, 1024])
    if not PYTHON.exists():
        sys.exit(f"{PYTHON} does not exist; bin/test installs it")
    ensure_descriptors(max(options.ranks) * 13 // 8 + 256)
    results: dict[int, Parts] = {}
    for world_size in options.ranks:
        progress(f"{world_size} ranks")
        results[world_size] = measure(world_size, options)
        if not options.json:
            print_parts(world_size, results[world_size])
    if options.json:
        print(json.dumps({"benchmark": "large_world", "machine": machine(), "parts": results}))


if __name__ == "__main__":
    main()
