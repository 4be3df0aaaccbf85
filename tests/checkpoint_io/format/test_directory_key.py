"""A user's key for a directory is created once, even concurrently, and is used only by its owner."""

import errno
import os
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

from perdure.checkpoint_io.format import directory_key
from perdure.checkpoint_io.format.directory_key import (
    NoKey,
    add_keys,
    contents,
    is_seal,
    make_key,
    path_of,
    read_keys,
    seal,
)
from perdure.checkpoint_io.format.sidecar import Item
from perdure.protocol.checkpoints import SaveId

SAVE = SaveId(5, 1, 0)


def value(fqn: str, digest: bytes) -> Item:
    return Item(fqn, (fqn,), (), None, (), "", None, 1, 0, 1, 0, 1, digest)


def test_the_key_is_created_once_and_is_private(tmp_path: Path) -> None:
    with pytest.raises(NoKey, match="does not exist"):
        read_keys(tmp_path)
    key = make_key(tmp_path)
    assert make_key(tmp_path) == key
    assert read_keys(tmp_path) == (key,)
    assert path_of(tmp_path).stat().st_mode & 0o777 == 0o600
    assert sorted(os.listdir(tmp_path)) == [".gitignore", path_of(tmp_path).name]
    assert len(key) == 32


MAKE = """
import sys
from pathlib import Path
from perdure.checkpoint_io.format.directory_key import make_key
sys.stdin.readline()
print(make_key(Path(sys.argv[1])).hex())
"""


def test_concurrent_creators_get_the_same_key(tmp_path: Path) -> None:
    command = [sys.executable, "-c", MAKE, str(tmp_path)]
    processes = [subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) for _ in range(6)]
    for process in processes:
        assert process.stdin is not None
        process.stdin.write("\n")
        process.stdin.flush()
    assert len({process.communicate(timeout=300)[0] for process in processes}) == 1
    assert sorted(os.listdir(tmp_path)) == [".gitignore", path_of(tmp_path).name]


def test_without_hard_links_the_key_file_is_renamed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def none(*_: object) -> None:
        raise PermissionError(1, "no links here")

    monkeypatch.setattr(os, "link", none)
    assert make_key(tmp_path) == make_key(tmp_path)


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    make_key(tmp_path)
    return tmp_path


def spoil(folder: Path, how: str) -> None:
    path = path_of(folder)
    data = path.read_bytes()
    if how == "mode":
        path.chmod(0o640)
    elif how == "owner":
        os.chown(path, 1234, -1)
    elif how == "cut":
        path.write_bytes(data[:-9])
    elif how == "empty":
        path.write_bytes(b"")
    else:
        path.unlink()
        if how == "link":
            (folder / "other").write_bytes(data)
            (folder / "other").chmod(0o600)
            path.symlink_to("other")
        elif how == "pipe":
            os.mkfifo(path, 0o600)
        elif how == "folder":
            path.mkdir(0o700)


WORDS = {
    "mode": "has the mode 640",
    "owner": "belongs to user 1234",
    "cut": "is damaged",
    "empty": "is damaged",
    "link": "cannot be read",
    "pipe": "is not a regular file",
    "folder": "is not a regular file",
}


@pytest.mark.parametrize("how", WORDS)
def test_an_invalid_key_file_is_neither_used_nor_replaced(folder: Path, how: str) -> None:
    if how == "owner" and os.geteuid() != 0:
        pytest.skip("only root gives files away")
    spoil(folder, how)
    for use in (read_keys, make_key):
        with pytest.raises(NoKey, match=WORDS[how]):
            use(folder)


def test_an_unwritable_directory(tmp_path: Path) -> None:
    with pytest.raises(NoKey, match="cannot be created"):
        make_key(tmp_path / "is not there")


def test_a_seal_covers_one_shard_and_its_values(folder: Path) -> None:
    key = read_keys(folder)[0]
    about = contents(SAVE, 1, 2, [value("x", b"1"), value("y", b"2")])
    given = seal(key, about)
    assert is_seal([bytes(32), key], about, given)
    assert not is_seal([bytes(32)], about, given)
    assert not is_seal([key], about, b"")
    others = [
        contents(SAVE, 0, 2, [value("x", b"1"), value("y", b"2")]),
        contents(SaveId(6, 1, 0), 1, 2, [value("x", b"1"), value("y", b"2")]),
        contents(SAVE, 1, 2, [value("x", b"2"), value("y", b"1")]),
        contents(SAVE, 1, 2, [value("x", b"1")]),
    ]
    assert not any(is_seal([key], other, given) for other in others)


def test_keys_of_other_directories_are_accepted(folder: Path, tmp_path: Path) -> None:
    own = read_keys(folder)
    add_keys(folder, [b"k" * 32, *own])
    assert read_keys(folder) == (*own, b"k" * 32)
    assert path_of(folder).stat().st_mode & 0o777 == 0o600
    assert make_key(folder) == own[0]


def test_a_key_that_the_user_made_under_another_uid_is_trusted_only_if_private(tmp_path: Path) -> None:
    key = make_key(tmp_path)
    remapped = path_of(tmp_path).rename(tmp_path / f".perdure-key-{os.geteuid() + 1}")
    assert read_keys(tmp_path) == (key,)
    remapped.chmod(0o644)
    assert make_key(tmp_path) != key
    assert key not in read_keys(tmp_path)


def test_the_signing_key_seals_and_never_reaches_a_file(folder, monkeypatch):
    (stored,) = read_keys(folder)
    monkeypatch.setenv("PERDURE_SIGNING_KEY", "the key of all pods")
    given = make_key(folder)
    assert read_keys(folder) == (given, stored)

    (copy := folder / "copy").mkdir()
    add_keys(copy, [given])
    assert os.listdir(copy) == []
    add_keys(copy, read_keys(folder))
    assert given.hex() not in path_of(copy).read_text()
    monkeypatch.delenv("PERDURE_SIGNING_KEY")
    assert read_keys(copy)[1:] == (stored,)


@pytest.mark.parametrize("how", ["mode", "owner"])
def test_a_pod_trusts_no_key_file_that_others_may_have_written(folder, how, monkeypatch):
    if how == "owner" and os.geteuid() != 0:
        pytest.skip("only root gives files away")
    (planted,) = read_keys(folder)
    spoil(folder, how)
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
    with pytest.raises(NoKey, match="PERDURE_SIGNING_KEY is not set"):
        read_keys(folder)
    monkeypatch.setenv("PERDURE_SIGNING_KEY", "the key of all pods")
    assert planted not in read_keys(folder)


def test_a_volume_without_modes_keeps_its_key_when_it_is_full(tmp_path, monkeypatch):
    monkeypatch.setattr(directory_key, "state_directory", lambda: tmp_path / "state")
    exposed = make_key(tmp_path)
    path_of(tmp_path).chmod(0o777)
    monkeypatch.setattr(directory_key, "private_file_status", lambda _: path_of(tmp_path).stat())
    private = make_key(tmp_path)
    assert private != exposed
    monkeypatch.setattr(directory_key, "private_file_status", Mock(side_effect=OSError(errno.ENOSPC, "full")))
    assert read_keys(tmp_path) == (private,)
