"""Verification finds a flipped bit in any file of any tier, and passes intact checkpoints."""

import os
import random
import tracemalloc
from pathlib import Path

import pytest

from perdure.checkpoint_io.directory.commit import commit
from perdure.checkpoint_io.directory.verify import verify_save, verify_shard
from perdure.checkpoint_io.format.names import DCP_METADATA, saving_name
from perdure.checkpoint_io.format.sidecar import CHUNK, BadFormat, Item, checkpoint_digest, decode_sidecar
from perdure.protocol.checkpoints import CommitOrder, SaveId

from ..sample_checkpoints import flip_bit, local_save_of, small_shard, write_shard, written_save

A = SaveId(100, 5, 1)


def problems(folder: Path) -> list[str]:
    return [each.problem for each in verify_save(folder) if each.problem]


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    commit(tmp_path, written_save(tmp_path, A), created=1234.5)
    return tmp_path / "iter_0000100"


def test_a_flipped_bit_anywhere_is_found(folder: Path) -> None:
    chance = random.Random(3)
    files = sorted(folder.iterdir())
    assert len(files) == 9
    for path in files:
        bits = path.stat().st_size * 8
        for position in {0, bits - 1, *(chance.randrange(bits) for _ in range(30))}:
            flip_bit(path, position)
            reported = problems(folder)
            assert reported, f"bit {position} of {path.name}"
            flip_bit(path, position)
    assert problems(folder) == []


def test_a_flipped_bit_in_a_local_shard_is_found(tmp_path: Path) -> None:
    local = local_save_of(tmp_path, "n0", A, ranks=[0, 1])
    chance = random.Random(4)
    for path in sorted(local.iterdir()):
        rank = int(path.name[2])
        bits = path.stat().st_size * 8
        for position in {0, bits - 1, *(chance.randrange(bits) for _ in range(30))}:
            flip_bit(path, position)
            assert verify_shard(local, rank), f"bit {position} of {path.name}"
            assert verify_shard(local, 1 - rank) == []
            flip_bit(path, position)
    assert verify_shard(local, 0) == verify_shard(local, 1) == []


def test_every_bit_of_a_sidecar_counts(tmp_path: Path) -> None:
    small_shard(tmp_path, A, 0, 2)
    data = (tmp_path / "__0.shard").read_bytes()
    for position in range(len(data) * 8):
        flipped = bytearray(data)
        flipped[position // 8] ^= 1 << position % 8
        with pytest.raises(BadFormat):
            decode_sidecar(bytes(flipped))
    for end in range(len(data)):
        with pytest.raises(BadFormat):
            decode_sidecar(data[:end])


@pytest.mark.parametrize(
    "name", ["__1.shard", "__1_0.distcp", "__0_1.distcp", ".metadata", "metadata.json", "manifest.json"]
)
@pytest.mark.parametrize("harm", ["lost", "longer", "shorter", "empty"])
def test_a_missing_or_resized_file_is_named(folder: Path, name: str, harm: str) -> None:
    path = folder / name
    if harm == "lost":
        path.unlink()
    else:
        size = path.stat().st_size
        os.truncate(path, {"longer": size + 1, "shorter": size - 1, "empty": 0}[harm])
    reported = problems(folder)
    assert reported
    assert any(name in each or (name == "__1.shard" and each.startswith("rank 1: ")) for each in reported)


def test_intact_files_of_another_checkpoint_are_found(folder: Path, tmp_path: Path) -> None:
    """Each file is valid by itself, but belongs to another checkpoint."""
    small_shard(folder, SaveId(100, 5, 2), 1, 2)
    reported = problems(folder)
    assert "the sidecars do not match manifest.json" in reported
    assert "rank 1: its shard belongs to step 100 (round 2), world size 2" in reported


def test_a_renamed_checkpoint_is_found(folder: Path, tmp_path: Path) -> None:
    folder.rename(tmp_path / "iter_0000200")
    assert problems(tmp_path / "iter_0000200") == ["iter_0000200 has the manifest.json of step 100"]


def test_a_directory_that_is_not_a_checkpoint(tmp_path: Path) -> None:
    assert "manifest.json" in problems(tmp_path)[0]
    assert "__3.shard" in verify_shard(tmp_path, 3)[0]


def test_files_of_several_chunks(tmp_path: Path) -> None:
    ours = tmp_path / saving_name(A)
    size = 2 * CHUNK + 5
    item = Item("w", ("w",), (size,), (0,), (size,), "uint8", None, 0, 0, size, 0, size)
    data = random.Random(5).randbytes(4096) * (size // 4096) + b"tail!"
    assert len(data) == size
    digest = write_shard(ours, A, 0, 1, [item], data)
    commit(tmp_path, CommitOrder(A, 1, checkpoint_digest([digest])), created=1.0)
    folder = tmp_path / "iter_0000100"
    steps = list(verify_save(folder))
    assert [each.done for each in steps] == [0, CHUNK, 2 * CHUNK, size, size]
    assert {each.total for each in steps} == {size}
    assert not any(each.problem for each in steps)
    flip_bit(folder / "__0_0.distcp", (CHUNK + 7) * 8)
    assert problems(folder) == [f"__0_0.distcp: bytes {CHUNK} to {2 * CHUNK} are corrupt: their digest differs"]
    flip_bit(folder / "__0_0.distcp", (size - 1) * 8)
    assert len(problems(folder)) == 2
    assert len(verify_shard(folder, 0)) == 2


def test_a_large_metadata_file_is_not_held_in_memory(folder: Path) -> None:
    os.truncate(folder / DCP_METADATA, 3 * CHUNK)
    tracemalloc.start()
    try:
        assert problems(folder) == [f"{DCP_METADATA} is corrupt: its digest differs"]
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 2 * CHUNK
    os.truncate(folder / DCP_METADATA, 1 << 40)
    [problem] = problems(folder)
    assert "the limit is" in problem


def test_verification_can_be_abandoned(folder: Path) -> None:
    steps = verify_save(folder)
    next(steps)
    steps.close()
