"""The lease on a file system that several nodes share."""

import errno
import fcntl
import os
import time
from types import SimpleNamespace

import msgspec
import pytest

from perdure.controller.journal import lease
from perdure.controller.journal.leadership import Leadership, Superseded
from perdure.controller.journal.lease import Lease, LeaseHeld, LeaseHolder, read_holder
from perdure.protocol.host.process_id import ProcessId, identify

ELSEWHERE = LeaseHolder("controller", "n7", ProcessId("another boot", 1, 1), 0.0)


@pytest.fixture
def between_polls(monkeypatch):
    """Return a list of functions, which the lease calls instead of sleeping."""
    actions = []

    def sleep(_):
        for action in actions:
            action()

    monkeypatch.setattr(lease, "time", SimpleNamespace(**{**vars(time), "sleep": sleep}))
    return actions


@pytest.fixture
def locked(tmp_path):
    """Yield the path of a lease that the file server has locked for another machine."""
    path = tmp_path / "lock"
    path.write_bytes(msgspec.json.encode(ELSEWHERE))
    with path.open("r+") as file:
        fcntl.fcntl(file, fcntl.F_OFD_SETLK, lease.FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0))
        yield path


def remove_locks(monkeypatch, number=errno.ENOSYS):
    def unsupported(*_):
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(lease, "fcntl", SimpleNamespace(**{**vars(fcntl), "fcntl": unsupported}))


def refresh(path):
    later = path.stat().st_mtime + 1
    os.utime(path, (later, later))


def test_the_holder_is_synced_so_that_other_nodes_can_read_it(tmp_path, monkeypatch):
    synced = []
    monkeypatch.setattr(os, "fdatasync", lambda fd: synced.append(read_holder(tmp_path / "lock")))
    with Lease.acquire(tmp_path / "lock", "failover", failover_in=1) as held:
        assert synced == [held.holder]


def test_a_holder_that_has_not_written_its_name_yet_is_waited_for(tmp_path, monkeypatch):
    path = tmp_path / "lock"
    with Lease.acquire(path, "failover", failover_in=1) as held:
        content = path.read_bytes()
        path.write_bytes(b"")
        monkeypatch.setattr(lease.time, "sleep", lambda _: path.write_bytes(content))
        with pytest.raises(LeaseHeld) as refusal:
            Lease.acquire(path, "controller")
    assert refusal.value.holder == held.holder


@pytest.mark.parametrize("wait", [False, True])
def test_a_lock_without_a_heartbeat_is_replaced_and_its_holder_is_fenced(locked, between_polls, wait):
    old = Leadership(locked.parent, 1)
    with Lease.acquire(locked, "successor", wait=wait) as held:
        assert held.taken_from == ELSEWHERE.describe()
        with pytest.raises(LeaseHeld, match="successor"):
            Lease.acquire(locked, "third")
        Leadership(locked.parent, 1)
        with pytest.raises(Superseded):
            old.write("verdict.json", b"{}")


def test_a_node_may_die_before_it_has_written_its_name(locked, between_polls):
    locked.write_bytes(b"")
    with Lease.acquire(locked, "successor") as held:
        assert read_holder(locked) == held.holder


def test_a_leader_with_a_heartbeat_keeps_its_lock(locked, between_polls):
    between_polls.append(Leadership(locked.parent, 1).beat)
    with pytest.raises(LeaseHeld, match="n7"):
        Lease.acquire(locked, "second")
    assert read_holder(locked) == ELSEWHERE


def test_only_one_of_two_successors_replaces_the_lock(locked, between_polls):
    winners = []

    def overtake():
        between_polls.clear()
        winners.append(Lease.acquire(locked, "faster"))
        locked.write_bytes(msgspec.json.encode(msgspec.structs.replace(ELSEWHERE, who="faster")))

    os.utime(locked, (1, 1))
    between_polls.append(overtake)
    with pytest.raises(LeaseHeld, match="faster"):
        Lease.acquire(locked, "slower")
    winners[0].release()


@pytest.mark.parametrize("locks", ["shared", "node-local", "none"])
def test_a_starting_holder_keeps_the_lease_until_its_heartbeat_stops(locked, between_polls, monkeypatch, locks):
    if locks == "node-local":
        locked.unlink()
        locked.write_bytes(msgspec.json.encode(ELSEWHERE))
    if locks == "none":
        remove_locks(monkeypatch)
    between_polls.append(lambda: refresh(locked))
    with pytest.raises(LeaseHeld, match="n7"):
        Lease.acquire(locked, "second")
    between_polls.clear()
    with Lease.acquire(locked, "second") as held:
        assert read_holder(locked) == held.holder


def test_a_holder_has_a_heartbeat_before_it_leads(tmp_path, monkeypatch):
    monkeypatch.setattr(lease, "BEAT_S", 0.01)
    path = tmp_path / "lock"
    with Lease.acquire(path, "first"):
        path.write_bytes(msgspec.json.encode(ELSEWHERE))
        with pytest.raises(LeaseHeld):
            Lease.acquire(path, "second")


@pytest.mark.parametrize("number", lease.NO_LOCKS)
def test_without_locks_a_process_of_this_machine_keeps_the_lease(tmp_path, monkeypatch, number):
    remove_locks(monkeypatch, number)
    path = tmp_path / "lock"
    with Lease.acquire(path, "first"):
        path.write_bytes(msgspec.json.encode(LeaseHolder("first", "here", identify(os.getppid()), 0.0)))
        with pytest.raises(LeaseHeld, match="it is running"):
            Lease.acquire(path, "second")
    Lease.acquire(path, "second").release()
