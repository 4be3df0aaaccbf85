"""Only a pod trusts the group and the squashed owner of its run directory, and no job trusts all users."""

import os

import pytest

from perdure.controller.journal.run_directory import RunDirectory, RunDirectoryError
from perdure.protocol.run_files.keys import KeysError, create_keys

POD = {"KUBERNETES_SERVICE_HOST": "127.0.0.1"}


def use(run_dir):
    return create_keys(RunDirectory(run_dir).keys)


def apply_fs_group(run_dir, monkeypatch):
    run_dir.chmod(0o2775)
    (run_dir / "keys.json").chmod(0o660)


def squash(run_dir, monkeypatch):
    other = os.geteuid() + 1
    monkeypatch.setattr(os, "geteuid", lambda: other)


@pytest.fixture
def place(monkeypatch):
    def enter(environ):
        for name in (*POD, "SLURM_JOB_ID"):
            monkeypatch.delenv(name, raising=False)
        for name, value in environ.items():
            monkeypatch.setenv(name, value)

    return enter


@pytest.mark.parametrize("change", [apply_fs_group, squash])
def test_what_the_cluster_does_to_a_volume_is_accepted_only_in_a_pod(tmp_path, monkeypatch, place, change):
    keys = use(tmp_path)
    change(tmp_path, monkeypatch)
    place(POD)
    assert use(tmp_path) == keys
    assert sorted(os.listdir(tmp_path)) == [".gitignore", "keys.json"]
    for environ in ({}, POD | {"SLURM_JOB_ID": "7"}):
        place(environ)
        with pytest.raises(RunDirectoryError):
            RunDirectory(tmp_path)
        with pytest.raises(KeysError):
            create_keys(tmp_path / "keys.json")


def test_a_pod_refuses_what_all_users_can_access(tmp_path, place):
    place(POD)
    use(tmp_path)
    (tmp_path / "keys.json").chmod(0o664)
    with pytest.raises(KeysError, match="mode 0664"):
        use(tmp_path)
    tmp_path.chmod(0o777)
    with pytest.raises(RunDirectoryError, match="other users can write"):
        use(tmp_path)


@pytest.mark.skipif(os.geteuid() != 0, reason="chown needs root")
def test_a_pod_refuses_the_files_of_another_user(tmp_path, place):
    place(POD)
    use(tmp_path)
    for path, error in ((tmp_path / "keys.json", KeysError), (tmp_path, RunDirectoryError)):
        os.chown(path, 12345, -1)
        with pytest.raises(error, match="belongs to user 12345"):
            use(tmp_path)
