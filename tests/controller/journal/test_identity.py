"""The run directory, not the job's name, identifies the owner of checkpoint directories."""

import json
import shutil

from perdure.controller.journal.identity import job_identity
from perdure.controller.journal.run_directory import RunDirectory


def token(path, job="train", **options):
    return job_identity(RunDirectory(path), job, **options).token


def test_one_run_directory_is_one_job(tmp_path):
    first = token(tmp_path / "run")
    (tmp_path / "link").symlink_to("run")
    assert token(tmp_path / "link", job="resubmitted") == first
    assert token(tmp_path / "other") != first


def test_a_copy_is_another_job_but_another_mount_point_of_a_failover_controller_is_not(tmp_path):
    first = token(tmp_path / "run")
    shutil.copytree(tmp_path / "run", tmp_path / "copy")
    assert token(tmp_path / "copy", failover=True) == first
    assert token(tmp_path / "copy") != first


def test_version_1_is_read(tmp_path):
    directory = RunDirectory(tmp_path / "run")
    stored = {"version": 1, "token": "0123456789abcdef", "path": str(directory.path.resolve())}
    (directory.path / "identity.json").write_text(json.dumps(stored))
    assert token(directory.path) == "0123456789abcdef"
