"""Fixtures for tests that inject faults into real processes. No job may leave anything behind."""

import re
from collections.abc import Callable, Generator, Iterator
from pathlib import Path
from typing import Any

import pytest

from .harness import Job

PASSED = pytest.StashKey[bool]()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.when == "call":
        item.stash[PASSED] = report.passed
    return report


def inexact_resumes(run_dir: Path) -> list[bytes]:
    """Return the lines of all attempts that call a resume not exact. A test may have damaged the other lines."""
    logs = [*run_dir.glob("perdure.jsonl"), *run_dir.glob("attempt-*/perdure.jsonl")]
    lines = [line for log in logs if log.is_file() for line in log.read_bytes().splitlines()]
    return [line for line in lines if re.search(rb'"result": ?"not_exact"', line)]


@pytest.fixture
def launch(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Callable[..., Job]]:
    """Yield a function that starts jobs: `launch(source, nproc=3, **settings)`. See `Job`.

    After a passed test, assert that its jobs have left no process or file behind, and that perdure has called none
    of their resumes not exact, unless the test has the marker `not_exact`.
    """
    jobs: list[Job] = []

    def start(source: str = "run()", **options: Any) -> Job:
        options.setdefault("cold", request.node.get_closest_marker("cold") is not None)
        job = Job(tmp_path / f"job{len(jobs)}", source, **options)
        jobs.append(job)
        return job.start()

    try:
        yield start
        for job in jobs if request.node.stash.get(PASSED, False) else ():
            assert all(process.poll() is not None for process in job.processes()), "the test left its job running"
            job.assert_nothing_left()
            if request.node.get_closest_marker("not_exact") is None:
                assert not inexact_resumes(job.run_dir), "a false alarm, or the test lacks the marker not_exact"
    finally:
        for job in jobs:
            job.kill_everything()
