"""Lustre, XFS and ext4 report a project's soft quota as the free space, although writes beyond it succeed."""

import errno
import os
from unittest.mock import Mock

import pytest

from perdure.checkpoint_io.storage import directory
from perdure.checkpoint_io.storage.location import storage
from perdure.protocol.host.mounts import Mount

from ...cli.checkpoint_directories import call, published
from ...mentions import Mentions
from ..writer.test_shard_file import MIB, names, write


@pytest.fixture(autouse=True, params=[0, 1])
def soft_quota(request, monkeypatch):
    free = request.param
    monkeypatch.setattr(os, "statvfs", lambda _: os.statvfs_result((1, 1, MIB, free, free, 9, 9, 9, 0, 255)))
    monkeypatch.setattr(directory, "mount_of", lambda _: Mock(Mount, kind="lustre"))


def test_a_shard_is_written(tmp_path):
    assert write(tmp_path, bytes(MIB)).nbytes == MIB


def test_a_checkpoint_is_copied(tmp_path, capsys):
    published(tmp_path / "save", 5)
    assert call(capsys, "copy", "--save", tmp_path / "save", "--step", 5, tmp_path / "copy")[0] == 0
    assert "iter_0000005" in names(tmp_path / "copy")


def test_a_trial_fails_only_at_the_hard_limit(tmp_path, monkeypatch):
    assert storage(tmp_path).check_space(MIB) is None
    monkeypatch.setattr(directory, "reserve", Mock(side_effect=OSError(errno.EDQUOT, "Disk quota exceeded")))
    assert storage(tmp_path).check_space(MIB) == Mentions(str(tmp_path), "free")
    assert names(tmp_path) == []
