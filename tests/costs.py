"""Records the wall and CPU time of each test: `--costs=FILE` writes a table, with the most CPU time first.

The CPU time is that of the worker and its descendants. Processes that Slurm starts, and orphans, are not included.

`python -m tests.costs FILE...` merges such measurements into costs.tsv, from which CI estimates its shares. That table
has the mean cost of each file's jobs, which are the tests that are not quick. A mean stays valid when a file grows.
"""

import argparse
import os
import time
from collections import defaultdict
from collections.abc import Collection, Generator, Iterable
from contextlib import suppress
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

import pytest

from .cpu_sharing import TIMED, runs_alone
from .suites import markers_of, smallest_suite
from .tree import ROOT

TABLE = ROOT / "tests" / "costs.tsv"


class Cost(NamedTuple):
    cpu_s: float
    wall_s: float


QUICK = Cost(0.04, 0.05)
JOB = Cost(3.0, 5.0)
DEFAULT_OF_MARKER = {"slurm": Cost(3.0, 20.0), "cold": Cost(15.0, 15.0), "cuda": Cost(8.0, 10.0)}
"""The costs of jobs in a file that the table lacks. The first matching marker applies, and otherwise `JOB`."""


def tree_cpu_s(pid: int) -> float:
    """Return the CPU time of a process, its live descendants and the children that any of them has waited for."""
    total = 0.0
    with suppress(OSError):  # the process has exited
        fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
        total = sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK")
        total += sum(tree_cpu_s(int(child)) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split())
    return total


class Costs:
    """A plugin for the main process and for each worker. Each appends its rows, and the main process sorts them."""

    def __init__(self, path: Path, *, is_main: bool) -> None:
        self._path, self._is_main = path, is_main
        self._last_skipped: str | None = None
        if is_main:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text("")

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.skipped:
            self._last_skipped = report.nodeid

    @pytest.hookimpl(wrapper=True, trylast=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Generator[None, object, object]:
        cpu_s, wall_s = tree_cpu_s(os.getpid()), time.monotonic()
        result = yield
        if item.nodeid == self._last_skipped:
            return result
        cpu_s, wall_s = max(0.0, tree_cpu_s(os.getpid()) - cpu_s), time.monotonic() - wall_s
        with open(self._path, "a") as file:
            is_timed = runs_alone(item) or item.get_closest_marker(TIMED) is not None
            suite = smallest_suite(markers_of(item))
            file.write(f"{cpu_s:.2f}\t{wall_s:.2f}\t{is_timed:d}\t{suite}\t{item.nodeid[:200]}\n")
        return result

    def pytest_unconfigure(self) -> None:
        if self._is_main:
            rows = sorted(self._path.read_text().splitlines(), key=lambda row: -float(row.partition("\t")[0]))
            self._path.write_text("\n".join(["cpu_s\twall_s\ttimed\tsuite\ttest", *rows, ""]))


def read_table(path: Path = TABLE) -> dict[str, Cost]:
    rows = [line.split("\t") for line in path.read_text().splitlines()[1:]]
    return {file: Cost(float(cpu_s), float(wall_s)) for file, cpu_s, wall_s in rows}


def expected_cost(test: str, markers: Collection[str], table: dict[str, Cost]) -> Cost:
    if smallest_suite(markers) == "quick":
        return QUICK
    default = next((cost for marker, cost in DEFAULT_OF_MARKER.items() if marker in markers), JOB)
    return table.get(test.partition("::")[0], default)


def refresh_table(measurements: Iterable[Path], path: Path = TABLE) -> None:
    """Update the measured files, keep the others, and drop the deleted ones. A test's last measurement counts."""
    jobs_of_file = defaultdict(dict)
    for measurement in measurements:
        for line in measurement.read_text().splitlines():
            cpu_s, wall_s, _, suite, test = line.split("\t")
            if suite in ("smoke", "all"):
                jobs_of_file[test.partition("::")[0]][test] = Cost(float(cpu_s), float(wall_s))
    table = read_table(path)
    for file, jobs in jobs_of_file.items():
        table[file] = Cost(fmean(job.cpu_s for job in jobs.values()), fmean(job.wall_s for job in jobs.values()))
    rows = [f"{file}\t{cost.cpu_s:.1f}\t{cost.wall_s:.1f}" for file, cost in table.items() if (ROOT / file).exists()]
    path.write_text("\n".join(["file\tcpu_s\twall_s", *sorted(rows), ""]))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="Merge measured test times into tests/costs.tsv.")
    parser.add_argument("measurements", nargs="+", type=Path, help="files that pytest has written with --costs")
    refresh_table(parser.parse_args().measurements)
