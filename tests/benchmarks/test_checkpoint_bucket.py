"""The benchmark of checkpoints in a bucket runs. Speed is not tested."""

import json

import pytest

from ..integrations.extra_packages import python_path
from .running import run


@pytest.mark.release
@pytest.mark.netns
def test_all_sides_are_measured():
    python_path("dcp-s3", "s3-server")
    done = run("checkpoint_bucket.py", "--mib=4", "--runs=1", "--json")
    assert done.returncode == 0, done.stderr
    rows = json.loads(done.stdout)["rows"]
    assert [row["metric"] for row in rows if row["ratio"]] == ["restore", "restore", "stall", "upload", "upload"]
