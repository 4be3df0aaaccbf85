"""Fixtures for tests that run jobs on a real Slurm cluster. No job may leave a process behind."""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from .harness import SlurmJob


@pytest.fixture
def submit(tmp_path: Path) -> Iterator[Callable[..., SlurmJob]]:
    """Yield a function that submits jobs. See `SlurmJob.submit`."""
    jobs: list[SlurmJob] = []

    def start(*command: str, **options: Any) -> SlurmJob:
        job = SlurmJob(tmp_path / f"job{len(jobs)}")
        job.folder.mkdir()
        jobs.append(job)
        return job.submit(*command, **options)

    yield start
    for job in jobs:
        job.clean_up()
