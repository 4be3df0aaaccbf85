"""Which tests belong to which suite, and which of them may be skipped in CI. Each suite includes the one before it."""

import re
from collections.abc import Collection, Generator

import pytest

SUITES = ("quick", "smoke", "all", "release")
NOT_QUICK = frozenset({"slow", "fault", "slurm", "netns", "soak"})

EXPECTED_SKIPS = re.compile(
    "user (nobody|games) cannot run this installation|this machine shows no OOM counts"
    "|no memory cgroup can be made here|no loop device can be mounted here|this file system cannot reserve"
    "|the tests run under nohup|the stub drivers need x86-64|MEGATRON_LM names no checkout"
)
"""Reasons that no installation changes: the machine's architecture, kernel or layout, or an unreleased framework."""


def markers_of(item: pytest.Item) -> set[str]:
    return {marker.name for marker in item.iter_markers()}


def worker_group(item: pytest.Item) -> frozenset[str]:
    return frozenset(marker.args[0] for marker in item.iter_markers("xdist_group"))


def smallest_suite(markers: Collection[str]) -> str:
    """Return the first suite that has a test with these markers."""
    if "release" in markers:
        return "release"
    if NOT_QUICK.isdisjoint(markers):
        return "quick"
    if "smoke" in markers and "cuda" not in markers:  # the CUDA build of torch is a download of 7 GB
        return "smoke"
    return "all"


def belongs_to(suite: str, markers: Collection[str]) -> bool:
    """Return whether a test with these markers is part of `suite`."""
    return SUITES.index(smallest_suite(markers)) <= SUITES.index(suite)


def in_release(*values: object, **options: object):
    """Return a parameter set that only `bin/test --release` runs. The arguments are those of `pytest.param`."""
    return pytest.param(*values, marks=pytest.mark.release, **options)


class StrictSkips:
    """A plugin that turns each unexpected skip into a failure, so that a failed installation cannot hide."""

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_makereport(self) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        return _fail_unexpected_skip((yield))

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_make_collect_report(self) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
        return _fail_unexpected_skip((yield))


def _fail_unexpected_skip(report):
    if report.skipped and not hasattr(report, "wasxfail") and not EXPECTED_SKIPS.search(reason := report.longrepr[2]):
        report.outcome = "failed"
        report.longrepr = f"{reason}. With --strict-skips, only the reasons in tests/suites.py are accepted"
    return report
