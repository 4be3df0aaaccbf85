"""Reading the heartbeat file of a launch. `test_launch_registry.py` tests the decisions that follow."""

import errno
from pathlib import Path

from perdure.cli.launch.launch_liveness import LaunchLiveness


def test_a_heartbeat_file_that_another_node_removes_is_no_error(tmp_path, monkeypatch):
    """On NFS, each agent of a step watches the killed launch, and the first to finish removes its file."""

    def stale(path):
        raise OSError(errno.ESTALE, "Stale file handle")

    (tmp_path / "alive").touch()
    monkeypatch.setattr(Path, "read_bytes", stale)
    assert LaunchLiveness(tmp_path).alive(["killed"]) == set()
