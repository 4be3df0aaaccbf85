"""`perdure checkpoints copy`: a verified copy of a checkpoint, or nothing."""

import random
import shutil
import signal
import subprocess
import sys
import tracemalloc
from pathlib import Path

import msgspec
import pytest

from perdure.checkpoint_io.directory.commit import commit
from perdure.checkpoint_io.format.directory_key import make_key, path_of, read_keys
from perdure.checkpoint_io.format.marks import KEEP, mark_bad
from perdure.checkpoint_io.format.names import data_name, saving_name
from perdure.checkpoint_io.format.sidecar import CHUNK, Item, checkpoint_digest
from perdure.cli.checkpoints.copying import CopyError, copy, open_source, take_key
from perdure.protocol.checkpoints import CommitOrder

from ...checkpoint_io.sample_checkpoints import flip_bit, write_shard
from ..checkpoint_directories import call, objects, published, save_of, steps


def test_a_copy_is_a_valid_checkpoint(save: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    to = tmp_path / "archive" / "run-7"
    code, out, _ = call(capsys, "copy", "--save", save, "--step", 20, to)
    assert (code, out) == (0, f"copied step 20, 8.3 kB, every byte verified: {to / 'iter_0000020'}\n")
    assert steps(to) == ["iter_0000020"]
    source = save / "iter_0000020"
    assert {path.name: path.read_bytes() for path in (to / "iter_0000020").iterdir()} == {
        path.name: path.read_bytes() for path in source.iterdir()
    }
    shutil.rmtree(save)
    (only,) = objects(capsys, "verify", "--save", to)
    assert (only["complete"], only["verified"]) == (True, True)
    code, _, err = call(capsys, "copy", "--save", to, "--step", 20, to)
    assert code == 1
    assert "already exists" in err


def test_a_copy_of_a_kept_checkpoint_is_kept(save: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    to = tmp_path / "to"
    (save / "iter_0000010" / KEEP).touch()
    for step in (10, 20, 30):
        assert call(capsys, "copy", "--save", save, "--step", step, to)[0] == 0
    assert call(capsys, "prune", "--save", to, "--keep", 1, "--yes")[0] == 0
    assert steps(to) == ["iter_0000010", "iter_0000030"]


def test_a_file_of_several_chunks_is_copied_without_new_memory_for_each(tmp_path: Path) -> None:
    data = random.Random(5).randbytes(2 * CHUNK + 5)
    item = Item("w", ("w",), (len(data),), (0,), (len(data),), "uint8", None, 0, 0, len(data), 0, len(data))
    digest = write_shard(tmp_path / saving_name(save_of(10)), save_of(10), 0, 1, [item], data)
    commit(tmp_path, CommitOrder(save_of(10), 1, checkpoint_digest([digest])), created=1.0)
    source = open_source(tmp_path / "iter_0000010")
    tracemalloc.start()
    try:
        final = copy(source, tmp_path / "to", lambda _: None)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert (final / data_name(0, 0)).read_bytes() == data
    assert peak < CHUNK


def test_the_key_is_copied_with_sealed_values(save: Path, tmp_path: Path) -> None:
    to = tmp_path / "to"
    source = open_source(save / "iter_0000020")
    copy(source, to, lambda _: None)
    make_key(save)
    assert take_key(source, to) == ""
    assert not path_of(to).exists(), "nothing is sealed"
    source.sidecars[0] = msgspec.structs.replace(source.sidecars[0], seal=b"a seal")
    assert take_key(source, to) == ""
    assert read_keys(to)[1:] == read_keys(save)
    path_of(save).unlink()
    assert "need trust=True in the copy" in take_key(source, to)


@pytest.mark.parametrize("name", [data_name(1, 0), ".metadata"])
def test_a_damaged_checkpoint_is_not_copied(
    save: Path, tmp_path: Path, name: str, capsys: pytest.CaptureFixture[str]
) -> None:
    flip_bit(save / "iter_0000020" / name, 99)
    code, out, err = call(capsys, "copy", "--save", save, "--step", 20, tmp_path / "to")
    assert (code, out) == (1, "")
    assert f"{name} is damaged" in err
    assert steps(tmp_path / "to") == []


def test_copy_errors_give_the_reason(save: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    mark_bad(save / "iter_0000030", "no good")
    assert "no good" in call(capsys, "copy", "--save", save, "--step", 30, tmp_path)[2]
    assert "complete steps: 10, 20\n" in call(capsys, "copy", "--save", save, "--step", 40, tmp_path)[2]
    assert "--save" in call(capsys, "copy", "--local", save, "--step", 10, tmp_path)[2]
    (tmp_path / "file").touch()
    assert "is not a directory" in call(capsys, "copy", "--save", save, "--step", 10, tmp_path / "file")[2]
    (tmp_path / saving_name(save_of(10))).mkdir()
    assert "is in the way" in call(capsys, "copy", "--save", save, "--step", 10, tmp_path)[2]
    assert not (tmp_path / "iter_0000010").exists()


def test_a_copy_that_fails_midway_leaves_nothing(save: Path, tmp_path: Path) -> None:
    to = tmp_path / "to"

    def lose(_count: int) -> None:
        raise OSError(28, "No space left on device")

    with pytest.raises(CopyError, match=r"failed and was deleted: .*No space left"):
        copy(open_source(save / "iter_0000020"), to, lose)
    assert steps(to) == []


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_copy_that_is_interrupted_leaves_nothing(tmp_path: Path, number: signal.Signals) -> None:
    save = tmp_path / "save"
    source = published(save, 10)
    # A sidecar is replaced by a FIFO after the source was validated, so the copy blocks on it.
    program = """
import os, sys
from perdure.cli import main
from perdure.cli.checkpoints import copying
whole = copying.CopySource.small_files
def small_files(source):
    os.unlink(source.directory / "__0.shard")
    os.mkfifo(source.directory / "__0.shard")
    print("waiting", flush=True)
    return whole(source)
copying.CopySource.small_files = small_files
sys.exit(main.main())
"""
    command = [
        sys.executable,
        "-c",
        program,
        "checkpoints",
        "copy",
        "--save",
        str(save),
        "--step",
        "10",
        str(tmp_path / "to"),
    ]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as copying:
        assert copying.stdout is not None
        assert copying.stdout.readline() == "waiting\n"
        copying.send_signal(number)
        assert copying.wait(30) == 128 + number
    assert steps(tmp_path / "to") == []
    assert source.exists()
