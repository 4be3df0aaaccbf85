"""Measure the time from a SIGKILL to the next finished step, for two costs that grow with a real job.

They are a large project's imports, and moving state to a spare node. README.md describes the cases.
"""

import argparse
import contextlib
import shutil
import statistics
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import harness
from fault_mix import README_FLAGS, keep_logs
from goodput_run import cpu_seconds, slow_storage
from goodput_workloads import RANKS
from harness import PEERS, PERDURE, BenchmarkFailed, Event, Job

FIRST_STEPS = 3
"""Each process finishes at least this many steps before a kill."""
BUSY_SHARE = 0.05
"""A process is still preparing while it uses more than this share of a core."""
SAMPLE_S = 2.0
"""The time over which that share is measured."""

MODULE_LINES = 300
CLASS_SOURCE = """
class Layer{number}:
    def __init__(self, width, depth=2, scale=None):
        self.sizes = [width * (each + 1) for each in range(depth)]
        self.scale = scale if scale is not None else width ** -0.5

    def forward(self, x, mask=None):
        for size in self.sizes:
            x = x.reshape(-1, size).softmax(dim=-1) * self.scale + (0 if mask is None else mask[:, :size])
        return x
"""


class Recovery(NamedTuple):
    """The outcome of one kill. has_moved: the killed rank continues on another node."""

    seconds: float
    killed_after: int
    resumed_from: int
    has_moved: bool


# ---- the cases ------------------------------------------------------------------------------------------------


def write_package(folder: Path, lines: int) -> None:
    """Write a package that imports all its modules, which have about `lines` lines in total."""
    classes = MODULE_LINES // CLASS_SOURCE.count("\n")
    names = [f"model{number}" for number in range(lines // MODULE_LINES)]
    folder.mkdir()
    for index, name in enumerate(names):
        # The modules differ, or a cache by content would need to parse only one.
        source = "".join(CLASS_SOURCE.format(number=index * classes + number) for number in range(classes))
        (folder / f"{name}.py").write_text(source)
    (folder / "__init__.py").write_text("".join(f"from . import {name}\n" for name in names))


@contextlib.contextmanager
def project(job: Job, options: argparse.Namespace) -> Iterator[None]:
    write_package(job.folder / "models", options.lines)
    for name in ("events.py", "recovery_steps.py"):
        shutil.copy(PEERS / name, job.folder)
    (job.folder / "train.py").write_text("import models\n" + (PEERS / "recovery_torch.py").read_text())
    launcher = [*PERDURE, "run", f"--nproc={RANKS}", "--run-dir=run", *README_FLAGS]
    job.essential.append(job.start([*launcher, "train.py", "--state-mb=1"]))
    yield


@contextlib.contextmanager
def spare_node(job: Job, options: argparse.Namespace) -> Iterator[None]:
    nodes = RANKS + 1
    launcher = [*PERDURE, "run", "--job=spare", "--run-dir=run", f"--nnodes={nodes}", "--nproc=1", *README_FLAGS]
    launcher += [f"--active-world-size={RANKS}"]
    trainer = [str(PEERS / "recovery_torch.py"), "--sharded", f"--state-mb={options.state_mb}"]
    with slow_storage(options.storage_mb_per_s * 10**6) as storage:
        (job.folder / "save").symlink_to(storage)
        for index in range(nodes):
            job.essential.append(job.start([*launcher, f"--node-rank={index}", *trainer], PERDURE_NODE=f"n{index}"))
        yield


SPARE = "spare"
CASES = {"project": project, SPARE: spare_node}


# ---- the measurement ------------------------------------------------------------------------------------------


def recovery_of(kill: Event, steps: list[Event]) -> Recovery | None:
    """Return the outcome of `kill` once each rank has finished a step in a new process."""
    first = {step["rank"]: step for step in steps if step["t"] > kill["t"] and step["count"] == 1}
    if len(first) < RANKS:
        return None
    successor = first[kill["rank"]]
    return Recovery(
        seconds=max(step["t"] for step in first.values()) - kill["t"],
        killed_after=kill["finished"],
        resumed_from=successor["step"] - 1,
        has_moved=successor["node"] != kill["node"],
    )


def only_ranks_are_busy(job: Job) -> bool:
    """Take one sample of whether the fork servers, spares and writers have finished their work."""
    ranks = {event["pid"] for event in job.events("step")}
    before = cpu_seconds(job.members())
    time.sleep(SAMPLE_S)
    after = cpu_seconds(job.members())
    if after.keys() != before.keys():  # a fork server that rejects a library is replaced
        return False
    return all(after[pid] - before[pid] < BUSY_SHARE * SAMPLE_S for pid in after.keys() - ranks)


def wait_for_steady_state(job: Job, case: str, earlier: list[Recovery], timeout_s: float) -> None:
    processes = RANKS * (len(earlier) + 1)
    job.wait_for("first steps", lambda: len(job.events("step", count=FIRST_STEPS)) >= processes, timeout_s)
    if case == SPARE and earlier:
        # A throttled write takes little CPU time.
        checkpoint = job.folder / f"save/iter_{earlier[-1].resumed_from:07d}"
        job.wait_for(checkpoint.name, checkpoint.exists, timeout_s)
    job.wait_for("steady state", lambda: only_ranks_are_busy(job), timeout_s)


def kill_rank(job: Job, timeout_s: float) -> Recovery:
    since = time.monotonic()
    (job.folder / "kill").touch()
    job.wait_for("kill", lambda: bool(job.events("kill", after=since)), timeout_s)
    (kill,) = job.events("kill", after=since)
    job.wait_for("recovery", lambda: recovery_of(kill, job.events("step")) is not None, timeout_s)
    recovery = recovery_of(kill, job.events("step"))
    assert recovery is not None
    return recovery


def check(case: str, recovery: Recovery) -> None:
    """Reject a recovery that is not of the kind that the case measures."""
    if recovery.resumed_from == 0:
        raise BenchmarkFailed(f"the training has started again from the beginning: {recovery}")
    if case == SPARE and not recovery.has_moved:
        raise BenchmarkFailed(f"the spare node has not taken over: {recovery}")


def measure(case: str, options: argparse.Namespace) -> list[Recovery]:
    """Run one job. If it fails, return the recoveries until then."""
    recoveries: list[Recovery] = []
    with Job() as job, contextlib.chdir(job.folder), CASES[case](job, options):
        try:
            for _ in range(options.kills):
                wait_for_steady_state(job, case, recoveries, options.timeout)
                recovery = kill_rank(job, options.timeout)
                check(case, recovery)
                harness.progress(f"{case}: {recovery}")
                recoveries.append(recovery)
        except BenchmarkFailed as error:
            harness.progress(f"{case} FAILED: {error}")
        finally:
            job.kill_all()
            if options.keep is not None:
                keep_logs(job, options.keep / case)
    return recoveries


def title_of(case: str, options: argparse.Namespace) -> str:
    return {
        "project": f"a project of {options.lines:,} lines",
        SPARE: f"FSDP2, {options.state_mb} MB, a spare node, {options.storage_mb_per_s} MB/s",
    }[case]


def print_results(results: dict[str, list[Recovery]], options: argparse.Namespace) -> None:
    table = [("SIGKILL to the next finished step", "median", "each kill", "resumed step / last finished step")]
    for case, recoveries in results.items():
        median = "no result"
        if recoveries:
            median = f"{statistics.median(each.seconds for each in recoveries):.2f} s"
        times = ", ".join(f"{each.seconds:.2f}" for each in recoveries)
        steps = ", ".join(f"{each.resumed_from}/{each.killed_after}" for each in recoveries)
        table.append((title_of(case, options), median, times, steps))
    harness.print_table(table)


def parse_options() -> argparse.Namespace:
    parser = harness.argument_parser(__doc__)
    parser.add_argument("--cases", nargs="+", default=list(CASES), choices=CASES)
    parser.add_argument("--kills", type=int, default=3, help="the kills in each job")
    parser.add_argument("--lines", type=int, default=45_000, help="the size of the project")
    parser.add_argument("--state-mb", type=int, default=1000, help="the FSDP2 state of both ranks together")
    parser.add_argument("--storage-mb-per-s", type=int, default=100, help="the rate of reads, and that of writes")
    parser.add_argument("--timeout", type=float, default=300, help="the seconds that a start or a recovery may take")
    parser.add_argument("--keep", type=lambda path: Path(path).resolve(), help="a directory for the jobs' logs")
    options = harness.parse_options(parser, kills=2, lines=3000, state_mb=20)
    if SPARE in options.cases and not shutil.which("bindfs"):
        parser.error("slow storage needs bindfs: install it")
    return options


def main() -> int:
    options = parse_options()
    harness.isolate_network()
    results = {case: measure(case, options) for case in options.cases}
    if options.json:
        cases = {title_of(case, options): [each._asdict() for each in found] for case, found in results.items()}
        harness.report("recovery_time", [], as_json=True, cases=cases)
    else:
        print_results(results, options)
    return int(any(len(recoveries) < options.kills for recoveries in results.values()))


if __name__ == "__main__":
    sys.exit(main())
