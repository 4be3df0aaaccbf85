"""Atomic writes, directory syncs and preallocation, including on file systems that lack the system calls."""

import errno
import os
from pathlib import Path

import pytest

from perdure.checkpoint_io.directory.prune import sweep
from perdure.protocol.host.files import delete_tree, new_file, remove_file, reserve, sync_directory, write_atomic


class FakeFsync:
    """Replaces os.fsync. Records the synced paths, or fails with the error number `code`."""

    def __init__(self, code: int = 0) -> None:
        self.code = code
        self.synced: list[str] = []

    def __call__(self, fd: int) -> None:
        if self.code:
            raise OSError(self.code, os.strerror(self.code))
        self.synced.append(os.readlink(f"/proc/self/fd/{fd}"))


def test_a_directory_is_synced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    fake_fsync = FakeFsync()
    monkeypatch.setattr(os, "fsync", fake_fsync)
    sync_directory(tmp_path)
    sync_directory(str(tmp_path))
    assert fake_fsync.synced == [str(tmp_path)] * 2
    with pytest.raises(FileNotFoundError):
        sync_directory(tmp_path / "none")


@pytest.mark.parametrize("code", [errno.EINVAL, errno.EOPNOTSUPP, errno.ENOSYS])
def test_unsupported_directory_fsync_is_ignored(code: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "fsync", FakeFsync(code))
    sync_directory(tmp_path)


def test_a_failing_disk_is_an_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "fsync", FakeFsync(errno.EIO))
    before = os.listdir("/proc/self/fd")
    with pytest.raises(OSError, match="Input/output"):
        sync_directory(tmp_path)
    assert len(os.listdir("/proc/self/fd")) == len(before)


def test_a_file_is_written_whole_or_not_at_all(tmp_path: Path) -> None:
    write_atomic(tmp_path / "f", b"old")
    with pytest.raises(TypeError):
        write_atomic(tmp_path / "f", "text")  # type: ignore[arg-type]
    with pytest.raises(FileNotFoundError):
        write_atomic(tmp_path / "none" / "f", b"new")
    assert os.listdir(tmp_path) == ["f"]
    assert (tmp_path / "f").read_bytes() == b"old"
    write_atomic(tmp_path / "f", b"new" * 1000)
    assert (tmp_path / "f").read_bytes() == b"new" * 1000


def test_an_exception_in_the_block_keeps_the_old_file(tmp_path: Path) -> None:
    path = tmp_path / "f"
    write_atomic(path, b"old")
    with pytest.raises(TypeError), new_file(path) as file:
        file.writelines([b"new", "text"])  # type: ignore[list-item]
    assert path.read_bytes() == b"old"
    assert os.listdir(tmp_path) == ["f"]


@pytest.mark.parametrize("has_links", [True, False])
def test_replace_false_keeps_an_existing_file(has_links: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise PermissionError(errno.EPERM, "this file system has no links")

    if not has_links:
        monkeypatch.setattr(os, "link", refuse)
    write_atomic(tmp_path / "f", b"first", 0o600, replace=False)
    with pytest.raises(FileExistsError):
        write_atomic(tmp_path / "f", b"second", 0o600, replace=False)
    assert (tmp_path / "f").read_bytes() == b"first"
    assert (tmp_path / "f").stat().st_mode & 0o777 == 0o600
    assert os.listdir(tmp_path) == ["f"]


def test_a_sole_writer_replaces_the_temporary_file_of_a_killed_writer(tmp_path: Path) -> None:
    temporary = tmp_path / ".f.tmp"
    temporary.write_bytes(b"half of the fi")
    with new_file(tmp_path / "f", alone=True) as file:
        assert temporary.read_bytes() == b""
        file.write(b"whole")
    assert (tmp_path / "f").read_bytes() == b"whole"
    assert os.listdir(tmp_path) == ["f"]


def test_a_tree_is_deleted_and_a_missing_path_is_ignored(tmp_path: Path) -> None:
    (tmp_path / "a" / "b").mkdir(parents=True)
    (tmp_path / "a" / "b" / "f").write_bytes(b"")
    (tmp_path / "a" / "link").symlink_to(tmp_path)
    assert delete_tree(tmp_path / "a") == delete_tree(tmp_path / "a") == []
    remove_file(tmp_path / "a")
    assert os.listdir(tmp_path) == []


@pytest.mark.parametrize("grow", [True, False])
def test_space_is_preallocated_with_or_without_growing_the_file(grow: bool, tmp_path: Path) -> None:
    with open(tmp_path / "f", "wb") as file:
        if not reserve(file.fileno(), 0, 1 << 20, grow=grow):
            pytest.skip("this file system cannot reserve")
        status = os.fstat(file.fileno())
        assert status.st_size == (1 << 20 if grow else 0)
        assert status.st_blocks * 512 >= 1 << 20
        assert not reserve(file.fileno(), 0, 0), "an empty range does not raise"


def test_the_write_is_retried_if_a_cleanup_deletes_the_temporary_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another node's checkpoint daemon cleans up the same directory."""
    sync, swept = os.fsync, [False, False]

    def sync_and_sweep(fd: int) -> None:
        sync(fd)
        if False in swept:
            swept[swept.index(False)] = sweep(tmp_path) == []

    monkeypatch.setattr(os, "fsync", sync_and_sweep)
    write_atomic(tmp_path / "f", b"new")
    assert (tmp_path / "f").read_bytes() == b"new"
    assert swept == [True, True]
