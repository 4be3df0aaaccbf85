"""The check that a directory is writable, and its timeout."""

import errno
import os
import threading
from pathlib import Path

import pytest

from perdure.checkpoint_io.directory.prune import sweep
from perdure.protocol.host.directory_trial import MAX_ATTEMPTS, check_writable, within


def test_a_writable_directory_is_created_and_left_empty(tmp_path: Path) -> None:
    folder = tmp_path / "a" / "b"
    assert check_writable(folder) == ""
    assert list(folder.iterdir()) == []


def test_the_error_names_the_failed_operation(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    assert check_writable(tmp_path / "file" / "x") == f"cannot make {tmp_path}/file/x: Not a directory"
    assert check_writable(Path("/proc/self")).startswith("cannot write into /proc/self: ")
    assert check_writable(Path("/proc/nothing")).startswith("cannot make /proc/nothing: ")


def test_the_check_is_retried_after_a_concurrent_cleanup(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """All nodes check a shared directory while one of them cleans it up."""
    sync, swept, max_sweeps = os.fsync, 0, 3

    def sync_and_sweep(descriptor: int) -> None:
        nonlocal swept
        sync(descriptor)
        if swept < max_sweeps and os.listdir(tmp_path):
            swept += 1
            assert sweep(tmp_path) == []

    monkeypatch.setattr(os, "fsync", sync_and_sweep)
    assert check_writable(tmp_path) == ""
    assert swept == max_sweeps
    assert list(tmp_path.iterdir()) == []
    swept, max_sweeps = 0, 1000
    assert check_writable(tmp_path) == f"cannot keep a file in {tmp_path}: another process keeps deleting it"
    assert swept == MAX_ATTEMPTS


def test_a_check_that_hangs_is_abandoned() -> None:
    release = threading.Event()
    assert within(0.01, lambda: "" if release.wait(60) else "never", "late") == "late"
    release.set()
    assert within(60.0, lambda: "result", "late") == "result"


def test_a_mount_without_renames_gets_the_advice_to_use_a_url(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def rename(old: Path, new: Path) -> None:
        raise OSError(errno.ENOSYS, "Function not implemented")

    monkeypatch.setattr(os, "rename", rename)
    assert "s3://" in check_writable(tmp_path)
    assert "s3://" not in check_writable(tmp_path, commits=False)


def test_a_mount_that_renames_only_files_takes_no_checkpoints(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def rename(old: Path, new: Path) -> None:
        if old.is_dir() and os.listdir(old):
            raise OSError(errno.EMFILE, "Too many open files")
        os.replace(old, new)

    monkeypatch.setattr(os, "rename", rename)
    assert "rename a directory" in check_writable(tmp_path)
    assert "s3://" in check_writable(tmp_path)
    assert check_writable(tmp_path, commits=False) == ""
    assert list(tmp_path.iterdir()) == []
