"""The run directory contains only the current attempt's files, each written atomically."""

import contextlib
import os
import select
import signal
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from perdure.controller.journal.journal import Journal, read_header
from perdure.controller.journal.run_directory import RunDirectory, RunDirectoryError
from perdure.protocol.host.directory_trial import TRIAL
from perdure.protocol.run_files.verdict import JobEnd

from ...suites import in_release

FILES = {"journal", "endpoint.json", "keys.json", "lock", "verdict.json", "perdure.log", "perdure.jsonl"}


def run_an_attempt(path: Path, number: int) -> RunDirectory:
    run = RunDirectory(path)
    Journal.open(run.journal, "llama", number).close()
    for file in (run.endpoint, run.keys, run.log, run.log_json):
        run.write_file(file, b"attempt %d\n" % number)
    run.lock.touch()
    return run


@pytest.mark.parametrize(("umask", "mode"), [(0o077, 0o700), (0o027, 0o750), (0o002, 0o755)])
def test_the_umask_decides_who_may_read_the_directory(tmp_path: Path, umask: int, mode: int) -> None:
    former = os.umask(umask)
    try:
        run = RunDirectory(tmp_path / "runs" / "llama")
        archived = run_an_attempt(tmp_path / "other", 1)
        archived.write_exit_status(0, "completed")
        archived.rotate_finished()
    finally:
        os.umask(former)
    assert run.path.stat().st_mode & 0o7777 == mode
    assert (archived.path / "attempt-1").stat().st_mode & 0o7777 == mode
    for name, expected in (("journal", 0o600), ("verdict.json", mode & 0o666)):
        assert (archived.path / "attempt-1" / name).stat().st_mode & 0o7777 == expected
    assert os.listdir(run.path) == []
    RunDirectory(run.path)
    paths = (run.journal, run.endpoint, run.keys, run.lock, run.verdict, run.log, run.log_json)
    assert {path.name for path in paths} == FILES


def test_a_path_that_is_not_a_directory_is_refused(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(RunDirectoryError, match=r"/file is a file"):
        RunDirectory(tmp_path / "file")
    with pytest.raises(RunDirectoryError, match=r"/file is a file|/file/run is no directory"):
        RunDirectory(tmp_path / "file" / "run")


def test_a_directory_that_others_may_write_into_is_refused(tmp_path: Path) -> None:
    tmp_path.chmod(0o770)
    with pytest.raises(RunDirectoryError, match=rf"mode 0770.*run: chmod go-w {tmp_path}"):
        RunDirectory(tmp_path)
    tmp_path.chmod(0o755)
    RunDirectory(tmp_path)


@pytest.mark.skipif(os.geteuid() != 0, reason="chown needs root")
def test_the_directory_of_another_user_is_refused(tmp_path: Path) -> None:
    (tmp_path / "run").mkdir(mode=0o700)
    os.chown(tmp_path / "run", 12345, -1)
    with pytest.raises(RunDirectoryError, match=r"belongs to user 12345 .* you must own the directory"):
        RunDirectory(tmp_path / "run")


def test_a_read_only_file_system_is_refused(read_only_disk: Path) -> None:
    with pytest.raises(RunDirectoryError, match=r"cannot write into .* Read-only file system"):
        RunDirectory(read_only_disk)
    with pytest.raises(RunDirectoryError, match=r"cannot create the run directory .* Read-only file system"):
        RunDirectory(read_only_disk / "run")


@pytest.fixture
def open_path() -> Iterator[Path]:
    """A temporary directory that other users can enter, unlike pytest's."""
    with tempfile.TemporaryDirectory() as name:
        os.chmod(name, 0o755)
        yield Path(name)


@pytest.mark.skipif(os.geteuid() != 0, reason="becoming another user needs root")
def test_a_permission_error_is_reported(open_path: Path) -> None:
    place = open_path / "closed"
    place.mkdir(mode=0o500)
    os.chown(place, 12345, -1)
    reading, writing = os.pipe()
    pid = os.fork()
    if pid == 0:
        try:
            os.seteuid(12345)
            for path in (place, place / "run"):
                try:
                    RunDirectory(path)
                except RunDirectoryError as error:
                    os.write(writing, f"{error}\n".encode())
        finally:
            os._exit(0)
    os.close(writing)
    os.waitpid(pid, 0)
    with open(reading) as answers:
        lines = answers.read().splitlines()
    assert len(lines) == 2
    assert all("Permission denied" in line and "choose another" in line for line in lines)


def test_the_exit_status_round_trips(tmp_path: Path) -> None:
    run = RunDirectory(tmp_path / "run")
    assert JobEnd.read(run.verdict) is None
    written = run.write_exit_status(90, "max_iterations=3 used up", "rank 3 (n2/1):\nkilled by SIGKILL")
    assert JobEnd.read(run.verdict) == written
    assert (written.code, written.reason) == (90, "max_iterations=3 used up")
    assert os.listdir(run.path) == ["verdict.json"]


@pytest.mark.slow
@pytest.mark.parametrize("stride", [4, in_release(1)])
def test_a_kill_at_any_point_leaves_no_partial_exit_status(tmp_path: Path, stride: int) -> None:
    run = RunDirectory(tmp_path / "run")
    for turn in range(0, 50, stride):
        reading, writing = os.pipe()
        pid = os.fork()
        if pid == 0:
            try:
                os.write(writing, b"x")
                for count in range(100_000):
                    run.write_exit_status(turn, f"reason {count}", "c" * (count * 977 % 50_000))
            finally:
                os._exit(1)
        os.close(writing)
        assert os.read(reading, 1) == b"x"
        select.select([], [], [], turn * 0.0003)  # kill at a different time in each iteration
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
        os.close(reading)
        verdict = JobEnd.read(run.verdict)
        assert verdict is None or verdict.reason.startswith("reason ")
    assert set(os.listdir(run.path)) <= {"verdict.json", ".verdict.json.tmp"}


def test_a_full_disk_keeps_the_older_file(small_disk: Path, fill: Callable[[Path], Path]) -> None:
    run = RunDirectory(small_disk)
    first = run.write_exit_status(0, "completed")
    fill(small_disk)
    with pytest.raises(RunDirectoryError, match="No space left"):
        run.write_exit_status(1, "failed", "x" * 10_000)
    assert JobEnd.read(run.verdict) == first
    assert set(os.listdir(small_disk)) == {"verdict.json", "filler"}


def test_the_first_attempt_has_nothing_to_archive(tmp_path: Path) -> None:
    assert RunDirectory(tmp_path / "run").rotate_finished() == 1


def test_a_finished_attempt_is_archived(tmp_path: Path) -> None:
    for number in (1, 2, 3):
        run = RunDirectory(tmp_path / "run")
        assert run.rotate_finished() == number
        assert JobEnd.read(run.verdict) is None
        assert set(os.listdir(run.path)) - {"lock"} == {f"attempt-{n}" for n in range(1, number)}
        run_an_attempt(run.path, number).write_exit_status(number, "done")
    assert RunDirectory(tmp_path / "run").rotate_finished() == 4
    old = RunDirectory(tmp_path / "run" / "attempt-2")
    assert set(os.listdir(old.path)) == FILES - {"lock", "keys.json"}
    assert read_header(old.journal).attempt == 2
    assert old.log.read_bytes() == b"attempt 2\n"
    verdict = JobEnd.read(old.verdict)
    assert verdict is not None
    assert verdict.code == 2


def test_an_attempt_is_archived_under_the_number_in_its_journal(tmp_path: Path) -> None:
    """A scheduler also counts attempts that ended before they created a run directory."""
    run = run_an_attempt(tmp_path / "run", 4)
    run.write_exit_status(75, "preempted")
    assert run.rotate_finished() == 5
    assert read_header(run.path / "attempt-4" / "journal").attempt == 4


def test_leftovers_of_a_killed_write_check_are_deleted(tmp_path: Path) -> None:
    run = RunDirectory(tmp_path)
    (tmp_path / f"{TRIAL}1").write_bytes(b"")
    (tmp_path / "notes.txt").write_text("the user's")
    assert run.rotate_finished() == 1
    assert os.listdir(tmp_path) == ["notes.txt"]


def test_the_journal_of_a_crashed_controller_stays(tmp_path: Path) -> None:
    run = run_an_attempt(tmp_path / "run", 1)
    before = set(os.listdir(run.path))
    assert run.rotate_finished() == 1
    assert set(os.listdir(run.path)) == before


@pytest.mark.parametrize("crash_at", range(12))
def test_archiving_can_be_interrupted_at_any_point(
    tmp_path: Path, crash_at: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = run_an_attempt(tmp_path / "run", 1)
    run.write_exit_status(0, "completed")
    rename, count = os.rename, 0

    def rename_or_crash(source: Path, target: Path) -> None:
        nonlocal count
        if count == crash_at:
            raise KeyboardInterrupt
        count += 1
        rename(source, target)

    with monkeypatch.context() as patch:
        patch.setattr(os, "rename", rename_or_crash)
        with contextlib.suppress(KeyboardInterrupt):
            assert run.rotate_finished() == 2
    assert count < 11, "the last case must run to the end"
    assert RunDirectory(run.path).rotate_finished() == 2
    assert set(os.listdir(run.path)) == {"lock", "attempt-1"}
    assert set(os.listdir(run.path / "attempt-1")) == FILES - {"lock", "keys.json"}
