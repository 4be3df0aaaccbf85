"""Time each command and public function at a usual size and at ten times that, and print those that grow too fast.

The rows are in `growth_table.py`. The work of each is proportional to its size, so its CPU time should grow about
tenfold. All rows run in this process, except those that need a job: they share one job for each size.
The exit code is 1 if a row has grown too fast.
"""

import functools
import json
import re
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple

import torch
from growth_stopwatch import Stopwatch
from growth_table import CASES, Case
from harness import (
    PEERS,
    PERDURE,
    BenchmarkFailed,
    Job,
    argument_parser,
    isolate_network,
    parse_options,
    print_table,
    progress,
)
from peer_packages import python_path

FACTOR = 10
LIMIT = 2 * FACTOR
"""The highest growth that passes. Sorting and the CPU's caches make linear work grow by somewhat more than FACTOR."""
NOTICEABLE_S = 0.05
"""A shorter time is mostly noise."""
SMALLEST = 16
"""The size of the run that does a row's imports."""
JOB_S = 900.0
IN_MEMORY = "/dev/shm"
"""On a disk, most of the run would wait for `fsync`."""


class Growth(NamedTuple):
    names: str
    size: int
    unit: str
    usual_s: float
    large_s: float

    @property
    def ratio(self) -> float:
        return self.large_s / max(self.usual_s, 1e-6)

    @property
    def is_too_fast(self) -> bool:
        return self.ratio > LIMIT and self.large_s > NOTICEABLE_S


@functools.cache
def parts_of_job(parameters: int) -> dict[str, float]:
    with Job() as job:
        result = job.folder / "parts.json"
        options = ["--nproc=1", f"--run-dir={job.folder / 'run'}", f"--save={job.folder / 'save'}"]
        # Automatic copies and rescues follow the machine's speed, and would differ between the sizes.
        options += ["--save-interval=1000", "--standby-interval=off", "--rescue=on", "--no-respawn", "--no-plain"]
        options += [f"--soft-timeout={JOB_S}", f"--hard-timeout={2 * JOB_S}"]
        worker = [sys.executable, str(PEERS / "growth_worker.py"), str(parameters), str(result)]
        process = job.start([*PERDURE, "run", *options, "--", *worker], PYTHONPATH=python_path(PEERS.parent))
        job.wait_for_end(JOB_S)
        if process.returncode:
            raise BenchmarkFailed(f"the job has exited with {process.returncode}\n{job.tail()}")
        return json.loads(result.read_text())


def cpu_s(case: Case, size: int) -> float:
    if isinstance(case.workload, str):
        return parts_of_job(size)[case.workload]
    with tempfile.TemporaryDirectory(prefix="perdure-bench-", dir=IN_MEMORY) as folder:
        stopwatch = Stopwatch(Path(folder))
        case.workload(size, stopwatch)
        return stopwatch.cpu_s


def measure(case: Case, scale: float) -> Growth:
    size = max(round(case.usual * scale), SMALLEST)
    is_in_job = isinstance(case.workload, str)
    if not is_in_job:
        cpu_s(case, SMALLEST)
    growth = Growth(case.names, size, case.unit, cpu_s(case, size), cpu_s(case, FACTOR * size))
    if growth.is_too_fast and not is_in_job:
        # A busy machine only adds time, so the shorter of two runs is nearer to the truth.
        growth = growth._replace(large_s=min(growth.large_s, cpu_s(case, FACTOR * size)))
    return growth


def cells(growth: Growth) -> list[str]:
    times = (f"{1000 * seconds:.1f} ms" for seconds in (growth.usual_s, growth.large_s))
    return [growth.names, f"{growth.size} {growth.unit}", *times, f"{growth.ratio:.1f}"]


def main() -> int:
    parser = argument_parser(__doc__ or "")
    parser.add_argument("--only", default="", metavar="REGEX", help="select rows by their names and unit")
    parser.add_argument("--scale", type=float, default=1.0, help="multiply all sizes by this")
    options = parse_options(parser, scale=0.3)
    cases = [case for case in CASES if re.search(options.only, f"{case.names} {case.unit}")]
    if not cases:
        parser.error(f"--only {options.only} matches no row of growth_table.py")
    isolate_network()
    torch.set_num_threads(1)
    rows: list[Growth] = []
    for case in cases:
        rows.append(measure(case, options.scale))
        progress("  ".join(cells(rows[-1])))
    too_fast = sorted((row for row in rows if row.is_too_fast), key=lambda row: -row.ratio)
    if options.json:
        found = [row._asdict() | {"ratio": row.ratio, "is_too_fast": row.is_too_fast} for row in rows]
        print(json.dumps({"benchmark": "growth", "rows": found}))
    else:
        print(f"{len(too_fast)} of {len(rows)} rows take over {LIMIT} times as long for {FACTOR} times the work")
        if too_fast:
            print_table([["name", "usual size", "CPU time", f"at {FACTOR} times", "growth"], *map(cells, too_fast)])
    return 1 if too_fast else 0


if __name__ == "__main__":
    sys.exit(main())
