"""The connections that carry capsules."""

import socket
import sys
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


@pytest.mark.parametrize("secret", ["job", ""])
def test_backups_are_encrypted_unless_the_job_runs_in_plain_text(monkeypatch, secret):
    sent = []
    sendall = socket.socket.sendall

    def record(link, data, flags):
        sent.append(data)
        sendall(link, data, flags)

    monkeypatch.setattr(socket.socket, "sendall", record)
    backups = [StateBackup(1, 7, b"the loader's position")] * 2
    with closing(BackupLinks(0, secret)) as holder, closing(BackupLinks(1, secret)) as sender:
        sender.connect(holder.listen("127.0.0.1"))
        holder.accept([1])
        for each in backups:
            sender.send(each)
        sender.close()
        holder._readers[0][1].join(60)
    assert list(holder.received[1]) == backups
    _greeting, _header, first, _header, second = sent
    assert (b"position" in first) == (not secret)
    assert (first == second) == (not secret), "each message has its own nonce"


def test_without_cryptography_a_rank_neither_listens_nor_sends(monkeypatch):
    with closing(BackupLinks(0, "job")) as holder, closing(BackupLinks(1, "job")) as lacking:
        address = holder.listen("127.0.0.1")
        with monkeypatch.context() as patch:
            patch.setitem(sys.modules, "cryptography.exceptions", None)
            unopened = lacking.listen("127.0.0.1")
            with pytest.raises(ImportError):
                lacking.connect(address)
        with pytest.raises(OSError, match="could not open a port"):
            holder.connect(unopened)
