"""The lease has one holder, and is released as soon as that holder dies."""

import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from perdure.controller.journal.lease import Condition, Lease, LeaseError, LeaseHeld, LeaseHolder, read_holder
from perdure.protocol.host.process_id import ProcessId, boot_id, start_time, this_process

HOLD = """
import sys
from pathlib import Path
from perdure.controller.journal.lease import Lease
lease = Lease.acquire(Path(sys.argv[1]), "controller 1 of job llama")
child = 0
{then}
print("held", flush=True)
print(child, flush=True)
sys.stdin.read()
"""

SPAWN = """
import subprocess
child = subprocess.Popen(["sleep", "60"], stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL).pid
"""

FORK = """
import os, signal
reading, writing = os.pipe()
child = os.fork()
if child == 0:
    os.write(writing, b"x")
    signal.pause()
os.read(reading, 1)
"""


class HolderProcess:
    """A real process that holds the lease."""

    def __init__(self, path: Path, then: str = "") -> None:
        program = HOLD.replace("{then}", then)
        self.process = subprocess.Popen(
            [sys.executable, "-c", program, str(path)], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )
        assert self.process.stdout is not None
        assert self.process.stdout.readline() == "held\n"
        self.pid = self.process.pid

    def kill(self) -> None:
        self.process.kill()
        self.process.wait(120)

    def close(self) -> None:
        self.kill()
        for pipe in (self.process.stdin, self.process.stdout):
            assert pipe is not None
            pipe.close()


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "lock"


@pytest.fixture
def holder_process(path: Path) -> Iterator[HolderProcess]:
    holder_process = HolderProcess(path)
    yield holder_process
    holder_process.close()


def refusal(path: Path) -> LeaseHeld:
    with pytest.raises(LeaseHeld) as caught:
        Lease.acquire(path, "second")
    return caught.value


def test_the_refusal_names_the_holder(path: Path, holder_process: HolderProcess) -> None:
    held = refusal(path)
    assert held.holder is not None
    assert held.holder.process == ProcessId(boot_id(), holder_process.pid, start_time(holder_process.pid) or 0)
    assert held.condition is Condition.ALIVE
    assert f"controller 1 of job llama, pid {holder_process.pid} on {os.uname().nodename}, since 20" in str(held)
    assert "it is running" in str(held)


def test_the_lease_of_a_killed_holder_is_free_immediately(path: Path, holder_process: HolderProcess) -> None:
    os.kill(holder_process.pid, signal.SIGKILL)
    os.waitid(os.P_PID, holder_process.pid, os.WEXITED | os.WNOWAIT)  # dead, but not yet reaped
    with Lease.acquire(path, "second"):
        holder = read_holder(path)
        assert holder is not None
        assert (holder.who, holder.process) == ("second", this_process())


def test_a_stopped_holder_keeps_the_lease_and_is_reported_as_stopped(path: Path, holder_process: HolderProcess) -> None:
    os.kill(holder_process.pid, signal.SIGSTOP)
    os.waitid(os.P_PID, holder_process.pid, os.WSTOPPED | os.WNOWAIT)
    held = refusal(path)
    assert held.condition is Condition.STOPPED
    assert "SIGSTOP" in str(held)
    assert "kill -CONT" in str(held)
    os.kill(holder_process.pid, signal.SIGCONT)
    os.waitid(os.P_PID, holder_process.pid, os.WCONTINUED | os.WNOWAIT)
    assert refusal(path).condition is Condition.ALIVE
    holder_process.kill()
    Lease.acquire(path, "second").release()


@pytest.mark.parametrize("then", [SPAWN, FORK], ids=["program", "fork"])
def test_a_child_does_not_keep_the_lease_of_a_killed_holder(path: Path, then: str) -> None:
    holder_process = HolderProcess(path, then)
    assert holder_process.process.stdout is not None
    child = int(holder_process.process.stdout.readline())
    try:
        holder_process.kill()
        assert start_time(child) is not None, "the child outlives the holder"
        Lease.acquire(path, "second").release()
    finally:
        os.kill(child, signal.SIGKILL)
        holder_process.close()


def test_release_frees_the_lease_and_clears_the_holder(path: Path) -> None:
    lease = Lease.acquire(path, "first")
    lease.release()
    lease.release()
    assert read_holder(path) is None
    Lease.acquire(path, "second").release()
    assert path.exists()


def test_the_holder_cannot_acquire_twice_and_keeps_the_lease_after_reading_the_file(path: Path) -> None:
    with Lease.acquire(path, "first"):
        assert path.read_bytes()
        assert refusal(path).condition is Condition.ALIVE
        done = subprocess.run(
            [sys.executable, "-c", HOLD.replace("{then}", ""), str(path)], capture_output=True, text=True
        )
        assert "LeaseHeld" in done.stderr


def test_the_condition_of_a_holder_follows_its_process_state(path: Path) -> None:
    child = subprocess.Popen(["true"])
    os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
    zombie = ProcessId(boot_id(), child.pid, start_time(child.pid) or 0)
    assert LeaseHolder("x", "here", zombie, 0.0).condition() is Condition.ZOMBIE
    child.wait()
    assert LeaseHolder("x", "here", zombie, 0.0).condition() is Condition.GONE
    me = this_process()
    assert LeaseHolder("x", "here", me, 0.0).condition() is Condition.ALIVE
    assert LeaseHolder("x", "here", ProcessId(me.boot, me.pid, me.start - 1), 0.0).condition() is Condition.GONE
    assert (
        LeaseHolder("x", "there", ProcessId("another boot", me.pid, me.start), 0.0).condition() is Condition.ELSEWHERE
    )


def test_the_lease_is_held_even_if_its_file_is_unreadable(path: Path) -> None:
    with Lease.acquire(path, "first"):
        path.write_bytes(b"\xff garbage")
        held = refusal(path)
        assert (held.holder, held.condition) == (None, None)
        assert "by an unidentified process" in str(held)


def test_an_unusable_path_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(LeaseError, match=r"cannot open the lease .*No such file or directory"):
        Lease.acquire(tmp_path / "nowhere" / "lock", "first")
    os.mkfifo(tmp_path / "lock")
    with pytest.raises(LeaseError, match="not a regular file"):
        Lease.acquire(tmp_path / "lock", "first")


def test_the_lease_can_be_acquired_on_a_full_disk(small_disk: Path, fill: Callable[[Path], Path]) -> None:
    (small_disk / "lock").touch()
    fill(small_disk)
    with Lease.acquire(small_disk / "lock", "first"):
        assert "unidentified" in str(refusal(small_disk / "lock"))
