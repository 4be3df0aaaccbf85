"""The report of a run with `--real-gpus`: the machine, and the results by area.

Each outcome is also appended to a file at once, so that a run that is cut off still shows what has passed.
"""

import textwrap
import time
from collections import Counter, defaultdict
from pathlib import PurePath

import pytest

from .machines import PYTHON, describe_real_machine

OUTCOMES = ("passed", "failed", "skipped")
REASON_WIDTH = 200


def area_of(node_id):
    """Return the subject of a test file in tests/gpu, and the directory of any other."""
    path = PurePath(node_id.partition("::")[0].removeprefix("tests/"))
    if path.parent.name in ("gpu", ""):
        return path.stem.removeprefix("test_")
    return str(path.parent)


def reason_of(report):
    if report.skipped and not hasattr(report, "wasxfail"):
        return report.longrepr[2].removeprefix("Skipped: ")
    crash = getattr(report.longrepr, "reprcrash", None)
    if crash is not None:
        return crash.message.partition("\n")[0][:REASON_WIDTH]
    return report.longreprtext.rpartition("\n")[2][:REASON_WIDTH]


class GpuReport:
    """A plugin that prints the report after pytest's own summary. It refuses to start without a GPU."""

    def __init__(self, results_file):
        self._results_file = results_file
        self._began = time.monotonic()
        self._machine = describe_real_machine()
        self._results = {}
        """Test -> the report that decides its outcome."""
        if not self._machine["gpus"] or not self._machine["nccl"]:
            raise pytest.UsageError(
                "the tests need a GPU and a build of torch with NCCL that the driver supports, "
                f"but {PYTHON} has:\n" + "\n".join(self._machine_lines())
            )
        self._write(*self._machine_lines())

    def pytest_collectreport(self, report):
        if report.failed:
            self._record(report)

    def pytest_runtest_logreport(self, report):
        earlier = self._results.get(report.nodeid)
        if earlier is not None and earlier.failed:
            return
        if report.when == "call" or not report.passed:
            self._record(report)

    def _record(self, report):
        self._results[report.nodeid] = report
        self._write(f"{report.outcome.upper()} {report.nodeid} ({getattr(report, 'duration', 0):.0f} s)")
        if report.failed:
            self._write(textwrap.indent(report.longreprtext, "    "))

    def _write(self, *lines):
        if self._results_file is not None:
            with open(self._results_file, "a") as file:
                print(*lines, sep="\n", file=file)

    def pytest_unconfigure(self, config):
        minutes, seconds = divmod(round(time.monotonic() - self._began), 60)
        lines = ["", "perdure on this machine's GPUs", *self._machine_lines(), "", *self._table(), *self._reasons()]
        lines += ["", f"Time: {minutes} min {seconds} s"]
        if self._results_file is not None:
            lines.append(f"Tracebacks and durations: {self._results_file.resolve()}")
        print(*lines, sep="\n")

    def _machine_lines(self):
        machine = self._machine
        models = ", ".join(f"{count} x {model}" for model, count in Counter(machine["gpus"]).items())
        if len(machine["gpus"]) == 1:
            models += ", which all ranks share"
        return [
            f"GPUs: {models or 'none'}; driver {machine['driver']}",
            f"torch {machine['torch']}, CUDA {machine['cuda']}, NCCL {machine['nccl']}, Python {machine['python']}",
        ]

    def _table(self):
        counts = defaultdict(Counter)
        for test, report in sorted(self._results.items()):
            counts[area_of(test)][report.outcome] += 1
        counts["total"] = Counter(report.outcome for report in self._results.values())
        rows = [("area", OUTCOMES)]
        rows += [(area, [count[outcome] for outcome in OUTCOMES]) for area, count in counts.items()]
        return [f"{area:<30}" + "".join(f"{cell:>9}" for cell in cells) for area, cells in rows]

    def _reasons(self):
        skips = Counter(reason_of(report) for report in self._results.values() if report.skipped)
        lines = [f"{count} skipped: {reason}" for reason, count in skips.most_common()]
        lines += [f"FAILED {test}: {reason_of(report)}" for test, report in self._results.items() if report.failed]
        if not lines:
            return []
        return ["", *lines]
