"""The benchmark of a long job runs. Speed is not tested."""

import json

import pytest

from .running import run


@pytest.mark.slow
def test_the_long_job_is_taken_over_requeued_and_inspected() -> None:
    done = run("long_job.py", "--json", "--ranks=16", "--days=1", "--faults=1", "--minutes=2")
    assert done.returncode == 0, done.stderr
    assert {row["metric"] for row in json.loads(done.stdout)["rows"]} >= {"takeover", "requeue", "inspect"}
