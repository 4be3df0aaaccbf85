"""The writer process on disks that are full, read-only, frozen or corrupting, across rounds, and over many saves."""

import fcntl
import gc
import os
import resource
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from perdure.checkpoint_io.format.names import local_name, saving_name
from perdure.checkpoint_io.saving import writer_client
from perdure.checkpoint_io.writer.messages import (
    BufferReleased,
    Damaged,
    Failed,
    Written,
)
from perdure.protocol.checkpoints import SaveId, Tier
from perdure.protocol.host.files import TRANSIENT

from ..writing import DEADLINE_S, SHARE, SIZE, VALUES, Image, Trainer, check_shard, children, names, tmpfs, training
from .frozen_disk import FREEZE, THAW, freezable


@pytest.fixture
def trainer(monkeypatch: pytest.MonkeyPatch) -> Iterator[Trainer]:
    monkeypatch.setattr(writer_client, "GRACE_S", 60.0)  # for the writer to answer, on a busy machine
    with training() as trainer:
        yield trainer


# ---- trouble with disks ---------------------------------------------------------------------------------------


def test_no_space_on_one_tier_does_not_spoil_the_other(trainer: Trainer, tmp_path: Path) -> None:
    data = trainer.buffers[0].fill()
    with tmpfs(tmp_path / "small", "1m") as small:
        trainer.write(1, small, tmp_path / "d")
        outcomes = trainer.finish(1)
        assert [type(each) for each in outcomes] == [Failed, BufferReleased, Written]
        assert isinstance(outcomes[0], Failed)
        assert all(part in outcomes[0].why for part in (str(small), "ENOSPC", str(SIZE)))
        assert names(small) == []
        check_shard(tmp_path / "d" / saving_name(SaveId(1, 9, 4)), data[:SHARE], values=0, extra=0)


def test_space_that_is_freed_in_time_saves_the_durable_copy(trainer: Trainer, tmp_path: Path) -> None:
    with tmpfs(tmp_path / "small", "3m") as small:
        (small / "other").write_bytes(bytes(2 << 20))
        trainer.write(1, None, small)
        trainer.until(lambda: trainer.notes)
        assert "ENOSPC" in trainer.notes[0]
        (small / "other").unlink()
        assert [type(each) for each in trainer.finish(1)] == [BufferReleased, Written]


def test_a_retry_gives_way_to_a_newer_checkpoint(trainer: Trainer, tmp_path: Path) -> None:
    with tmpfs(tmp_path / "small", "3m") as small:
        subprocess.run(["mount", "-o", "remount,ro", small], check=True, timeout=300)
        trainer.write(1, None, small)
        trainer.until(lambda: trainer.notes)
        trainer.write(2, None, tmp_path / "d", 1)
        trainer.finish(2)
        failed = trainer.of(1)[0]
        assert isinstance(failed, Failed)
        assert "EROFS" in failed.why
        assert "superseded by step 2" in failed.why
        assert isinstance(trainer.of(2)[-1], Written)


STOPPED_CLOCK = """
import sys, threading, time
now = time.monotonic()
time.monotonic = lambda: now

def wait_for(self, predicate, timeout=None, original=threading.Condition.wait_for):
    global now
    if sys._getframe(1).f_code.co_name == "_wait_to_retry":
        now += timeout
    return original(self, predicate, timeout)

threading.Condition.wait_for = wait_for
"""
"""Startup code for a writer whose clock only counts the pauses between tries. `threading` keeps the real one."""


@pytest.mark.cold
def test_the_deadline_ends_the_retries(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "sitecustomize.py").write_text(STOPPED_CLOCK)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setattr(writer_client, "GRACE_S", DEADLINE_S)
    with training() as trainer, tmpfs(tmp_path / "small", "1m") as small:
        trainer.warm_up(tmp_path / "warm")
        # After the first pause, less than a second is left.
        trainer.write(1, None, small, deadline_s=1.5)
        failed = trainer.finish(1)[0]
        assert isinstance(failed, Failed)
        assert all(part in failed.why for part in ("2 tries", "1.5 s", "ENOSPC"))


def test_a_disk_that_is_too_slow_fails_the_save_and_not_the_process(trainer: Trainer, tmp_path: Path) -> None:
    pid = trainer.pid()
    trainer.write(1, tmp_path / "l", tmp_path / "d", deadline_s=0.0)
    assert [type(each) for each in trainer.finish(1)] == [Failed, Failed, BufferReleased]
    assert "not written within 0 s" in trainer.why(1)
    assert names(tmp_path) == []
    assert trainer.pid() == pid


def test_a_local_copy_that_was_damaged_is_not_passed_on(trainer: Trainer, tmp_path: Path) -> None:
    """The local disk returns corrupt bytes, which the copy to the durable tier detects."""
    with tmpfs(tmp_path / "small", "3m") as small:
        subprocess.run(["mount", "-o", "remount,ro", small], check=True, timeout=300)
        trainer.write(1, tmp_path / "l", small)
        trainer.until(lambda: trainer.notes)
        with open(tmp_path / "l" / local_name(SaveId(1, 9, 4)) / "__2_0.distcp", "r+b") as file:
            file.write(b"\xff\x00\xff")
        subprocess.run(["mount", "-o", "remount,rw", small], check=True, timeout=300)
        outcomes = trainer.finish(1)
        assert [type(each) for each in outcomes] == [BufferReleased, Written, Damaged, Failed]
        assert isinstance(outcomes[2], Damaged)
        assert outcomes[2].tier is Tier.LOCAL
        assert names(small) == []


def test_which_errors_are_transient() -> None:
    import errno

    assert {errno.ENOSPC, errno.EIO, errno.ESTALE, errno.EROFS} < TRANSIENT


def test_a_process_that_does_not_answer_is_replaced_after_the_deadline(trainer: Trainer, tmp_path: Path) -> None:
    first = trainer.pid()
    os.kill(first, signal.SIGSTOP)
    trainer.write(1, tmp_path / "l", tmp_path / "d")
    trainer.write(2, tmp_path / "l", buffer_id=1, deadline_s=100 * DEADLINE_S)
    trainer.pass_deadlines()
    trainer.until(lambda: trainer.is_free(1) and trainer.is_free(2))
    failed = trainer.of(1)[0]
    assert isinstance(failed, Failed)
    assert f"no answer from {tmp_path / 'l'}" in failed.why
    assert isinstance(trainer.of(2)[0], Failed)
    assert first not in children()
    trainer.write(3, tmp_path / "l", tmp_path / "d")
    assert [type(each) for each in trainer.finish(3)] == [BufferReleased, Written, Written]


def is_blocked_in_a_system_call(thread: Path) -> bool:
    state = (thread / "stat").read_text().rpartition(")")[2].split()[0]
    return state == "D" and (thread / "syscall").read_text().split()[0].isdecimal()


def save_and_be_stuck(trainer: Trainer, folder: Path) -> None:
    """Save step 1 to a frozen disk, and wait until the process is abandoned.

    The deadline passes only once the process has reached the disk, because one that is killed earlier dies.
    """
    trainer.write(1, None, folder)
    end = time.monotonic() + DEADLINE_S
    while not any(map(is_blocked_in_a_system_call, Path(f"/proc/{trainer.pid()}/task").iterdir())):
        assert time.monotonic() < end
        time.sleep(0.01)
    trainer.pass_deadlines()
    trainer.until(lambda: trainer.of(1))


def test_a_frozen_file_system(trainer: Trainer, tmp_path: Path) -> None:
    """The process is stuck in the kernel and cannot be killed. Its buffer stays untouched, and the other one works."""
    trainer.warm_up(tmp_path / "warm")
    with freezable(tmp_path / "net") as disk:
        stuck = Path(f"/proc/{trainer.pid()}")
        fcntl.ioctl(disk, FREEZE, 0)
        try:
            save_and_be_stuck(trainer, tmp_path / "net")
            failed = trainer.of(1)[0]
            assert isinstance(failed, Failed)
            assert f"no answer from {tmp_path / 'net'}" in failed.why
            trainer.write(2, tmp_path / "l", buffer_id=1)
            trainer.until(lambda: len(trainer.of(2)) == 2)
            assert [type(each) for each in trainer.of(2)] == [BufferReleased, Written]
            assert not trainer.is_free(1)
            assert stuck.exists()
        finally:
            fcntl.ioctl(disk, THAW, 0)
        trainer.until(lambda: trainer.is_free(1))
        trainer.write(3, None, tmp_path / "net")
        assert isinstance(trainer.finish(3)[-1], Written)


def test_a_fresh_buffer_replaces_a_stuck_one(trainer: Trainer, tmp_path: Path) -> None:
    trainer.warm_up(tmp_path / "warm")
    with freezable(tmp_path / "net") as disk:
        fcntl.ioctl(disk, FREEZE, 0)
        fresh = Image()
        try:
            save_and_be_stuck(trainer, tmp_path / "net")
            data = fresh.fill()
            trainer.writer.use_buffer(0, fresh.fd, SIZE)
            trainer.write(2, tmp_path / "l")
            trainer.finish(2)
            check_shard(tmp_path / "l" / local_name(SaveId(2, 9, 4)), data, values=0, extra=1)
        finally:
            fcntl.ioctl(disk, THAW, 0)
            fresh.close()
    # No release is reported for the old buffer, because its number now means other memory.
    assert not trainer.is_free(1)


# ---- rounds ---------------------------------------------------------------------------------------------------


def test_abandon_drops_checkpoints_of_other_rounds(trainer: Trainer, tmp_path: Path) -> None:
    os.kill(trainer.pid(), signal.SIGSTOP)
    trainer.write(1, tmp_path / "l", tmp_path / "d")
    trainer.write(2, tmp_path / "l", tmp_path / "d", 1, round=5)
    trainer.writer.abandon(9, 5)
    # The process reads the dropped checkpoint's request first, and may finish the local tier by then.
    os.kill(trainer.pid(), signal.SIGCONT)
    trainer.finish(2)
    trainer.until(lambda: trainer.is_free(1))
    assert not [each for each in trainer.of(1) if isinstance(each, Failed)]
    assert sum(isinstance(each, Written) for each in trainer.of(2)) == 2
    assert not [name for name in names(tmp_path) if "tmp" in name]


def test_abandon_ends_the_retries_and_frees_the_buffer(trainer: Trainer, tmp_path: Path) -> None:
    with tmpfs(tmp_path / "small", "1m") as small:
        trainer.write(1, None, small)
        trainer.until(lambda: trainer.notes)
        trainer.writer.abandon(9, 5)
        trainer.until(lambda: trainer.is_free(1), 10)  # otherwise it is retried for 15 s
        assert [type(each) for each in trainer.of(1)] == [BufferReleased]


# ---- many -----------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_hundred_saves_leak_nothing(trainer: Trainer, memory: Path) -> None:
    def sizes() -> tuple[int, int, int, int]:
        # The writer closes the local file after its last report. A durable-only save follows that, and opens none.
        trainer.write(1000, durable=memory / "d")
        trainer.finish(1000)
        trainer.outcomes.clear()
        gc.collect()
        pid = trainer.pid()
        status = Path(f"/proc/{pid}/status").read_text()
        anonymous = next(int(row.split()[1]) for row in status.splitlines() if row.startswith("RssAnon"))
        own = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        return len(os.listdir("/proc/self/fd")), len(os.listdir(f"/proc/{pid}/fd")), anonymous, own

    def save(step: int) -> None:
        trainer.write(step, memory / "l", memory / "d", step % 2, values=VALUES)
        assert sum(isinstance(each, Written) for each in trainer.finish(step)) == 2
        trainer.outcomes.clear()
        shutil.rmtree(memory / "l")
        shutil.rmtree(memory / "d")

    for step in range(10):
        save(step)
    before = sizes()
    for step in range(10, 110):
        save(step)
    after = sizes()
    assert after[:2] == before[:2]
    assert after[2] - before[2] < 2_000
    assert after[3] - before[3] < 4_000


def test_writers_that_come_and_go_leave_no_descriptors() -> None:
    gc.collect()  # or it may close what earlier tests left, between the two counts
    before = sorted(os.listdir("/proc/self/fd"))
    for _ in range(3):
        with training():
            pass
    assert sorted(os.listdir("/proc/self/fd")) == before
