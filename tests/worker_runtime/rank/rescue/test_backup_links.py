"""The connections that carry capsules."""

import socket
from contextlib import closing

import pytest

from perdure.worker_runtime.rank.rescue.backup_links import BACKUP_LIMIT, BackupLinks, StateBackup


def test_the_last_capsules_outlive_their_sender_and_another_job_is_not_admitted():
    backups = [StateBackup(1, 7, bytes(BACKUP_LIMIT)), StateBackup(2, 8, b"two"), StateBackup(3, 9, b"three")]
    with closing(BackupLinks(0, "job")) as holder, closing(BackupLinks(1, "other")) as stranger:
        address = holder.listen("127.0.0.1")
        stranger.connect(address)
        stranger.send(StateBackup(4, 0, b"foreign"))
        with closing(BackupLinks(1, "job")) as sender:
            sender.connect(address)
            holder.accept([1])
            for each in backups:
                sender.send(each)
        holder._readers[0][1].join(60)
    assert list(holder.received[1]) == backups[1:]


def test_a_holder_that_is_gone_raises_no_error_in_the_sender():
    with closing(BackupLinks(1, "job")) as sender:
        with closing(BackupLinks(0, "job")) as holder:
            sender.connect(holder.listen("127.0.0.1"))
            holder.accept([1])
        for step in range(3):
            sender.send(StateBackup(step, 0, bytes(BACKUP_LIMIT)))
        assert sender.is_broken
        with pytest.raises(OSError, match="could not open a port"):
            sender.connect([0] * 8)


def test_a_rank_is_reached_by_a_name_that_its_own_node_resolves_to_loopback(monkeypatch):
    hosts = {"head": "127.0.1.1"}
    getaddrinfo = socket.getaddrinfo
    monkeypatch.setattr(socket, "getaddrinfo", lambda name, *args, **kwargs: getaddrinfo(hosts[name], *args, **kwargs))
    with closing(BackupLinks(0, "job")) as holder, closing(BackupLinks(1, "job")) as sender:
        address = holder.listen("head")
        hosts["head"] = "127.0.0.9"  # stands for the address that other nodes know
        sender.listen("head")
        sender.connect(address)
        holder.accept([1])
        assert 1 in holder.received
