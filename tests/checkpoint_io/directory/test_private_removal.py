"""The directory that `replication` implies is private, and is removed only if nothing needs it."""

import os
import shutil
import stat
from pathlib import Path

import pytest

from perdure.checkpoint_io.directory.claim import DirectoryClaim
from perdure.checkpoint_io.directory.private_removal import remove_private
from perdure.checkpoint_io.format.names import local_name
from perdure.protocol.checkpoints import JobIdentity, SaveId
from perdure.protocol.host.private_tier import host_user, private_directory, secure
from perdure.protocol.host.process_id import this_process

CHECKPOINT = local_name(SaveId(8, 1, 0))


@pytest.fixture
def directory(tmp_path):
    path = Path(private_directory(host_user(), str(tmp_path)))
    yield path
    if path.is_symlink():
        path.unlink()
    shutil.rmtree(path, ignore_errors=True)


def test_each_user_and_each_training_has_its_own_name():
    assert len({private_directory(user, save) for user in (0, 1) for save in ("/a", "/b", "s3://a")}) == 6
    assert private_directory(0, "s3://a/") == private_directory(0, "s3://a")


def test_the_directory_becomes_private_also_if_another_writer_has_created_it(directory):
    secure(directory / "n0" / CHECKPOINT)
    assert (stat.S_IMODE(directory.stat().st_mode), os.listdir(directory)) == (0o700, ["n0"])
    directory.chmod(0o755)
    secure(directory / "n0")
    assert stat.S_IMODE(directory.stat().st_mode) == 0o700


def test_a_link_is_neither_written_nor_emptied(directory, tmp_path):
    (tmp_path / "n0").mkdir()
    directory.symlink_to(tmp_path)
    with pytest.raises(PermissionError, match=directory.name):
        secure(directory / "n1")
    remove_private(directory, "n0", is_stored=True)
    assert os.listdir(tmp_path) == ["n0"]


def test_another_users_directory_is_refused(directory, monkeypatch):
    secure(directory)
    other = os.geteuid() + 1
    monkeypatch.setattr(os, "geteuid", lambda: other)
    with pytest.raises(PermissionError):
        secure(directory / "n0")
    assert os.listdir(directory) == []


def test_checkpoints_stay_until_save_has_the_newest_state(directory):
    for node in ("n0", "spare"):
        secure(directory / node)
    (directory / "n0" / CHECKPOINT).mkdir()
    assert remove_private(directory, "n0", is_stored=False)
    assert not remove_private(directory, "spare", is_stored=False)
    assert [path.relative_to(directory) for path in directory.glob("*/*")] == [Path("n0", CHECKPOINT)]
    assert not remove_private(directory, "spare", is_stored=True)
    assert not directory.exists()


def test_the_part_of_a_running_agent_is_left_to_that_agent(directory):
    for node in ("n0", "n1"):
        secure(directory / node)
    claim = DirectoryClaim(directory / "n1", JobIdentity("token", "job", "/run"), this_process())
    claim.hold()
    remove_private(directory, "n0", is_stored=True)
    assert os.listdir(directory) == ["n1"]
    claim.release()
    remove_private(directory, "n1", is_stored=True)
    assert not directory.exists()
