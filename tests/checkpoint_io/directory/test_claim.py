"""Claims on a checkpoint directory, against holders on this machine and on other hosts."""

import errno
import fcntl
import os
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from unittest.mock import Mock

import msgspec
import pytest

from perdure.checkpoint_io.directory import claim as claims
from perdure.checkpoint_io.directory.claim import ClaimRecord, DirectoryClaim, DirectoryInUse, live_owner
from perdure.protocol.checkpoints import JobIdentity
from perdure.protocol.host.process_id import ProcessId, this_process

STORED = (
    b'{"version":1,"job":{"token":"far","name":"llama","run_dir":"/runs/llama"},"host":"gpu7","since":1800000000.0,'
    b'"agent":["other-boot",41,5],"daemon":["other-boot",42,6],"pid_namespace":"pid:[4026531836]","uid":1000,'
    b'"locked_device":52}\n'
)
"""A claim of version 1, from another host."""

HOLDER = """
import sys
from pathlib import Path
from perdure.checkpoint_io.directory.claim import DirectoryClaim
from perdure.protocol.checkpoints import JobIdentity
from perdure.protocol.host.process_id import this_process
DirectoryClaim(Path(sys.argv[1]), JobIdentity("first", "train", "/runs/first"), this_process()).hold()
print("held", flush=True)
sys.stdin.read()
"""
NEVER_S = 3600.0


@pytest.fixture
def claim(monkeypatch):
    """Makes claims and releases them. No claim expires unless the test calls `expire_quickly`."""
    for name, seconds in {"PATIENCE_S": 0.3, "RACE_S": 0.3, "EXPIRY_S": NEVER_S, "WATCH_S": NEVER_S}.items():
        monkeypatch.setattr(claims, name, seconds)
    with ExitStack() as stack:

        def make(directory, token, agent=None, *, tidies=True):
            job = JobIdentity(token, "train", f"/runs/{token}")
            made = DirectoryClaim(directory, job, agent or this_process(), tidies=tidies)
            stack.callback(made.release)
            return made

        yield make


def expire_quickly(monkeypatch):
    monkeypatch.setattr(claims, "EXPIRY_S", 0.2)
    monkeypatch.setattr(claims, "WATCH_S", 0.1)


def remote_claim(directory, content=STORED):
    path = directory / ".perdure-owner-far-0"
    path.write_bytes(content)
    return path


def remote_agent(pid=1):
    return ProcessId("other-boot", pid, 1)


@contextmanager
def refreshed(path):
    done = threading.Event()

    def refresh():
        while not done.wait(0.02):
            os.utime(path)

    with ThreadPoolExecutor(1) as pool:
        pool.submit(refresh)
        try:
            yield
        finally:
            done.set()


def test_a_job_of_the_same_name_is_refused_through_a_symlink_until_the_owner_releases(claim, tmp_path):
    directory = tmp_path / "saves"
    directory.mkdir()
    (tmp_path / "link").symlink_to("saves")
    owner = claim(directory, "first")
    owner.hold()
    with pytest.raises(DirectoryInUse, match=r"job train \(host .+, since 2.+, run directory /runs/first\) owns"):
        claim(tmp_path / "link", "second").hold()
    owner.hold()
    assert "/runs/first" in live_owner(directory)
    owner.release()
    assert (os.listdir(directory), live_owner(directory)) == ([], None)
    claim(directory, "third").hold()


@pytest.mark.parametrize("repetition", range(3))
def test_exactly_one_of_the_jobs_that_start_together_wins(claim, tmp_path, monkeypatch, repetition):
    monkeypatch.setattr(claims, "PATIENCE_S", 1.0)
    monkeypatch.setattr(claims, "RACE_S", 1.0)
    contenders = [claim(tmp_path, f"job{number}") for number in range(6)]
    together, create, seen = threading.Barrier(len(contenders)), DirectoryClaim._create, set()

    def create_together(self):
        if self not in seen:  # all have seen an empty directory by now
            seen.add(self)
            together.wait(60)
        create(self)

    monkeypatch.setattr(DirectoryClaim, "_create", create_together)
    with ThreadPoolExecutor(len(contenders)) as pool:
        errors = [future.exception(60) for future in [pool.submit(each.hold) for each in contenders]]
    assert sorted(type(error).__name__ for error in errors) == ["DirectoryInUse"] * 5 + ["NoneType"]


@pytest.mark.parametrize("evidence", ["pid", "lock"])
def test_a_killed_owner_on_this_machine_is_replaced_without_waiting(claim, tmp_path, monkeypatch, evidence):
    if evidence == "lock":
        monkeypatch.setattr(claims, "_pid_namespace", lambda: "that of another container")
    command = [sys.executable, "-c", HOLDER, str(tmp_path)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout.readline() == b"held\n"
        with pytest.raises(DirectoryInUse):
            claim(tmp_path, "second").hold()
        holder.kill()
    claim(tmp_path, "third").hold()
    assert "/runs/third" in live_owner(tmp_path)


def test_ownership_needs_no_file_locks(claim, tmp_path, monkeypatch):
    def unsupported(*_):
        raise OSError(errno.ENOLCK, "No locks available")

    monkeypatch.setattr(fcntl, "fcntl", unsupported)
    claim(tmp_path, "first").hold()
    with pytest.raises(DirectoryInUse):
        claim(tmp_path, "second").hold()


@pytest.mark.parametrize(
    ("content", "named"),
    [
        (STORED, r"job llama \(host gpu7, pid 41, since 2027-01-1.+, run directory /runs/llama\)"),
        (STORED.replace(b'"version":1', b'"version":2'), "another job"),
        (b"", "another job"),
    ],
)
def test_a_claim_that_another_host_refreshes_is_respected(claim, tmp_path, content, named):
    with refreshed(remote_claim(tmp_path, content)), pytest.raises(DirectoryInUse, match=named):
        claim(tmp_path, "second").hold()


def test_a_live_owner_whose_clock_is_behind_is_not_evicted(tmp_path, monkeypatch):
    monkeypatch.setattr(claims, "WATCH_S", NEVER_S)
    record = msgspec.json.decode(STORED, type=ClaimRecord)
    found = claims.FoundClaim(tmp_path, record, time.time() - 600, claims.Liveness.UNKNOWN)
    watch = claims.ClaimWatch()
    watch.update([found])
    assert not watch.is_over(found)
    assert watch.is_alive(claims.FoundClaim(tmp_path, record, found.refreshed + 2, found.liveness))


def test_a_requeued_job_does_not_wait_for_its_own_claims(claim, tmp_path):
    remote_claim(tmp_path)
    claim(tmp_path, "far").hold()
    assert "/runs/far" in live_owner(tmp_path)


def test_only_a_daemon_that_tidies_reads_the_claims_of_its_own_job(claim, tmp_path, monkeypatch):
    leftover = remote_claim(tmp_path)
    monkeypatch.setattr(claims, "EXPIRY_S", 3600)
    os.utime(leftover, (0, 0))
    reads = Mock(wraps=claims._read_claim)
    monkeypatch.setattr(claims, "_read_claim", reads)
    for node in range(20):
        claim(tmp_path, "far", remote_agent(pid=100 + node), tidies=False).hold()
    assert reads.call_count == 20, "each looks only for its own eviction notice"
    claim(tmp_path, "far").hold()
    assert not leftover.exists()
    assert len(list(tmp_path.iterdir())) == 21


def test_a_very_old_claim_is_taken_over_without_waiting(claim, tmp_path):
    path = remote_claim(tmp_path)
    os.utime(path, (0, 0))
    claim(tmp_path, "second").hold()
    assert not path.exists()


def test_an_evicted_owner_stops_even_after_the_new_owner_has_finished(claim, tmp_path, monkeypatch):
    suspended = claim(tmp_path, "first", remote_agent())
    suspended.hold()
    expire_quickly(monkeypatch)
    successor = claim(tmp_path, "second")
    successor.hold()
    successor.release()
    for daemon in (suspended, claim(tmp_path, "first", remote_agent())):  # the second replaces a dead one
        with pytest.raises(DirectoryInUse, match=r"/runs/second\) took over"):
            daemon.hold()
    claim(tmp_path, "first", remote_agent(pid=2)).hold()  # a later attempt has new agents


def test_one_silent_node_of_a_live_job_is_not_evicted(claim, tmp_path, monkeypatch):
    silent, active = claim(tmp_path, "first", remote_agent()), claim(tmp_path, "first")
    silent.hold()
    active.hold()
    expire_quickly(monkeypatch)
    with pytest.raises(DirectoryInUse):
        claim(tmp_path, "second").hold()
    silent.hold()


def test_a_claim_that_was_deleted_by_hand_is_made_again(claim, tmp_path):
    owner = claim(tmp_path, "first")
    owner.hold()
    (path,) = tmp_path.iterdir()
    path.unlink()
    owner.hold()
    assert list(tmp_path.iterdir()) == [path]


def test_a_released_claim_does_not_authorize_a_change(claim, tmp_path):
    owner = claim(tmp_path, "first")
    owner.hold()
    owner.release()
    with pytest.raises(OSError, match="has released"):
        owner.hold()
    assert os.listdir(tmp_path) == []


def test_a_claim_whose_search_for_rivals_fails_is_withdrawn(claim, tmp_path, monkeypatch):
    first = claim(tmp_path, "first")
    list_claims = claims._claim_names

    def fail_once_claimed(directory):
        if list_claims(directory):
            raise OSError(errno.EIO, "the file server does not answer")
        return []

    with monkeypatch.context() as patch:
        patch.setattr(claims, "_claim_names", fail_once_claimed)
        with pytest.raises(OSError, match="does not answer"):
            first.hold()
    claim(tmp_path, "second").hold()
    with pytest.raises(DirectoryInUse, match="/runs/second"):
        first.hold()


def test_a_stall_of_the_storage_does_not_expire_a_claim(tmp_path, monkeypatch):
    clock = Mock(wraps=time)
    monkeypatch.setattr(claims, "time", clock)
    record = msgspec.json.decode(STORED, type=ClaimRecord)
    found = claims.FoundClaim(tmp_path, record, time.time() - 480, claims.Liveness.UNKNOWN)
    clock.monotonic.return_value = 0.0
    watch = claims.ClaimWatch()
    watch.update([found])
    clock.monotonic.return_value = 480.0
    watch.update([found])
    assert not watch.is_over(found), "the holder has had no chance to refresh its claim"
    for _ in range(round(claims.WATCH_S / 0.25)):
        clock.monotonic.return_value += 0.25
        watch.update([found])
    assert watch.is_over(found)
