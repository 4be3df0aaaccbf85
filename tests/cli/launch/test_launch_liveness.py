"""Reading the heartbeat file of a launch. `test_launch_registry.py` tests the decisions that follow."""

import errno
from pathlib import Path

from perdure.cli.launch import launch_liveness
from perdure.cli.launch.launch_liveness import LaunchLiveness


def test_a_heartbeat_file_that_another_node_removes_is_no_error(tmp_path, monkeypatch):
    """On NFS, each agent of a step watches the killed launch, and the first to finish removes its file."""

    def stale(path, mode):
        raise OSError(errno.ESTALE, "Stale file handle")

    (tmp_path / "alive").touch()
    monkeypatch.setattr(Path, "open", stale)
    assert LaunchLiveness(tmp_path).alive(["killed"]) == set()


def test_only_a_lock_of_this_machine_keeps_a_launch_alive_without_a_heartbeat(tmp_path, monkeypatch):
    monkeypatch.setattr(launch_liveness, "WATCH_S", 0.01)
    agent = LaunchLiveness(tmp_path)
    agent.lock("step")
    agent.begin("step")
    assert LaunchLiveness(tmp_path).alive(["step"]) == {"step"}
    monkeypatch.setattr(launch_liveness, "boot_id", lambda: "another boot")
    assert LaunchLiveness(tmp_path).alive(["step"]) == set()
    agent.close()


def test_without_locks_the_heartbeat_decides(tmp_path, monkeypatch):
    def unsupported(*_):
        raise OSError(errno.ENOSYS, "Function not implemented")

    monkeypatch.setattr(launch_liveness.fcntl, "fcntl", unsupported)
    monkeypatch.setattr(launch_liveness, "BEAT_S", 0.01)
    agent = LaunchLiveness(tmp_path)
    agent.lock("step")
    agent.begin("step")
    assert agent.alive(["step"]) == {"step"}
    agent.keep_beating("step")
    assert LaunchLiveness(tmp_path).alive(["step"]) == {"step"}
    agent.close()
    monkeypatch.setattr(launch_liveness, "WATCH_S", 0.01)
    assert LaunchLiveness(tmp_path).alive(["step"]) == set()
