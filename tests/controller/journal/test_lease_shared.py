"""The lease on a file system that several nodes share."""

import os

import pytest

from perdure.controller.journal import lease
from perdure.controller.journal.lease import Lease, LeaseHeld, local_locks, read_holder
from perdure.protocol.host.mounts import Mount


def test_the_holder_is_synced_so_that_other_nodes_can_read_it(tmp_path, monkeypatch):
    synced = []
    monkeypatch.setattr(os, "fdatasync", lambda fd: synced.append(read_holder(tmp_path / "lock")))
    with Lease.acquire(tmp_path / "lock", "deputy", deputy_in=1) as held:
        assert synced == [held.holder]


def test_a_holder_that_has_not_written_its_name_yet_is_waited_for(tmp_path, monkeypatch):
    path = tmp_path / "lock"
    with Lease.acquire(path, "deputy", deputy_in=1) as held:
        content = path.read_bytes()
        path.write_bytes(b"")
        monkeypatch.setattr(lease.time, "sleep", lambda _: path.write_bytes(content))
        with pytest.raises(LeaseHeld) as refusal:
            Lease.acquire(path, "controller")
    assert refusal.value.holder == held.holder


def test_mount_options_that_make_locks_local_are_reported(tmp_path, monkeypatch):
    assert local_locks(tmp_path) == ""
    monkeypatch.setattr(lease, "mount_of", lambda path: Mount(path, "lustre", frozenset({"rw", "localflock"})))
    assert "mounted with localflock" in local_locks(tmp_path)
