"""The controller of a Slurm step leaves the job to a leader that no lock excludes."""

from perdure.cli.launch import step_controller
from perdure.controller.journal.lease import read_holder
from perdure.controller.journal.run_directory import RunDirectory
from perdure.protocol.run_files.verdict import YIELDED


def test_a_leader_that_appears_while_the_lease_is_taken_keeps_the_job(tmp_path, monkeypatch):
    directory = RunDirectory(tmp_path)
    monkeypatch.setattr(step_controller, "live_leader", lambda *_, **__: (1, 1) if directory.lock.exists() else None)
    assert step_controller.StepController(str(tmp_path), "1").await_lease(directory, "job", 60) == YIELDED
    assert read_holder(directory.lock) is None
