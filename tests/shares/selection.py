"""Applies the option `--parts` to the tests that pytest has collected, and describes the result."""

from collections.abc import Collection
from pathlib import Path

import pytest

from ..costs import Cost, expected_cost, read_table
from ..suites import belongs_to, markers_of, worker_group
from .history import changed_files, share_of_commit
from .plan import CORE, SHARES, Case, divide, environments_of, estimate_s, files_within_limit

ENVIRONMENT_OF_FIXTURE = {
    "browser": "chromium",
    "image_user": "image",
    "oldest_python": "oldest",
    "run_with_launcher": "launchers",
}


def cases_of(items: list[pytest.Item]) -> list[Case]:
    table = read_table()
    return [_case_of(item, table) for item in items]


def _case_of(item: pytest.Item, table: dict[str, Cost]) -> Case:
    markers = markers_of(item)
    cost = expected_cost(item.nodeid, markers, table)
    environments = {name for fixture, name in ENVIRONMENT_OF_FIXTURE.items() if fixture in item.fixturenames}
    if "newest" in markers:
        environments.add("newest")
    is_core = belongs_to("smoke", markers) or item.nodeid.startswith(CORE)
    return Case(item.nodeid, cost.cpu_s, cost.wall_s, is_core, worker_group(item), frozenset(environments))


class Selection:
    """The tests that `parts` names. Each part is `core`, a share's number, a test file, `share` or `changed`."""

    def __init__(self, cases: list[Case], parts: Collection[str], root: Path) -> None:
        self._cases = cases
        self._divided = divide(cases)
        self.parts = [share_of_commit(root) if part == "share" else part for part in parts if part != "changed"]
        """Names the same tests without the help of git."""
        if "changed" in parts:
            self.parts += files_within_limit(changed_files(root), self.cases(), cases)

    def cases(self) -> list[Case]:
        return sorted({case for part in self.parts for case in self._cases_of_part(part)})

    def _cases_of_part(self, part: str) -> list[Case]:
        if part in self._divided:
            return self._divided[part]
        if in_file := [case for case in self._cases if case.file == part]:
            return in_file
        raise pytest.UsageError(
            f"--parts has {part!r}. Use core, changed, share, a number from 1 to {SHARES}, or the path of a test file"
        )

    def describe(self) -> str:
        """Return a table of the estimated times, and the command that repeats this selection."""
        selected = self.cases()
        lines = ["part       tests  minutes  installs"]
        for part, cases in self._divided.items():
            row = _row(part if part == "core" else f"share {part}", cases)
            lines.append(f"{row}  <- selected" if part in self.parts else row)
        lines.append(_row("all", self._cases))
        lines.append(_row("this run", selected))  # bin/test reads the environments from this row
        lines.append(f"To repeat this run at the same commit: .ci/run --parts={','.join(self.parts)}")
        return "".join(f"{line.rstrip()}\n" for line in lines)


def _row(title: str, cases: list[Case]) -> str:
    return f"{title:<9}{len(cases):>7}{estimate_s(cases) / 60:>9.1f}  {' '.join(environments_of(cases)):<25}"
