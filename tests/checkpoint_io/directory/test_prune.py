"""Pruning deletes the named checkpoint and the leftovers of crashes, and nothing else."""

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from perdure.checkpoint_io.directory import prune as pruning
from perdure.checkpoint_io.directory.commit import commit
from perdure.checkpoint_io.directory.prune import sweep
from perdure.checkpoint_io.format.marks import mark_bad
from perdure.checkpoint_io.format.names import committed_name, local_name
from perdure.checkpoint_io.storage.commits.tracker import read_tracker
from perdure.protocol.checkpoints import SaveId, Tier
from perdure.protocol.host.files import delete_tree

from ..sample_checkpoints import local_save_of, written_save

A = SaveId(100, 5, 1)
B = SaveId(100, 6, 0)
TRACKER = "latest_checkpointed_iteration.txt"


def names(folder: Path) -> list[str]:
    return sorted(os.listdir(folder))


def prune(root: Path, save: SaveId, tier: Tier, node: str = "") -> list[str]:
    """Prune, and return all errors and warnings."""
    warnings: list[str] = []
    return pruning.prune(root, save, tier, node, warn=warnings.append) + warnings


def test_a_committed_checkpoint_is_deleted_with_its_related_directories(tmp_path: Path) -> None:
    for step in (80, 100):
        commit(tmp_path, written_save(tmp_path, SaveId(step, 5, 1)), created=1.0)
    written_save(tmp_path, A)
    assert prune(tmp_path, A, Tier.DURABLE) == []
    assert names(tmp_path) == ["iter_0000080", TRACKER]
    assert read_tracker(tmp_path) == 80
    assert prune(tmp_path, A, Tier.DURABLE) == []


def test_only_the_named_checkpoint_is_deleted(tmp_path: Path) -> None:
    commit(tmp_path, written_save(tmp_path, A), created=1.0)
    written_save(tmp_path, B)
    assert prune(tmp_path, SaveId(100, 5, 2), Tier.DURABLE) == []
    assert prune(tmp_path, B, Tier.DURABLE) == []
    assert names(tmp_path) == ["iter_0000100", TRACKER]
    mark_bad(tmp_path / "iter_0000100", "bad")
    commit(tmp_path, written_save(tmp_path, B), created=1.0)
    assert prune(tmp_path, A, Tier.DURABLE) == []
    assert names(tmp_path) == ["iter_0000100", TRACKER]


def test_an_unidentified_directory_is_kept(tmp_path: Path) -> None:
    (tmp_path / "iter_0000100").mkdir()
    (tmp_path / "iter_0000100" / ".metadata").write_bytes(b"of dcp.save")
    assert prune(tmp_path, A, Tier.DURABLE) == []
    assert names(tmp_path / "iter_0000100") == [".metadata"]


def test_an_unidentifiable_perdure_checkpoint_is_reported(tmp_path: Path) -> None:
    commit(tmp_path, written_save(tmp_path, A), created=1.0)
    for name in ("manifest.json", "__0.shard", "__1.shard"):
        os.truncate(tmp_path / "iter_0000100" / name, 5)
    (reported,) = prune(tmp_path, A, Tier.DURABLE)
    assert "iter_0000100 was not deleted: cannot determine which checkpoint it is (manifest.json: " in reported


def test_a_checkpoint_without_a_manifest_is_still_identified(tmp_path: Path) -> None:
    commit(tmp_path, written_save(tmp_path, A), created=1.0)
    (tmp_path / "iter_0000100" / "manifest.json").unlink()
    assert prune(tmp_path, A, Tier.DURABLE) == []
    assert names(tmp_path) == [TRACKER]


def test_the_local_tier_of_one_node(tmp_path: Path) -> None:
    for node in ("n0", "n1"):
        local_save_of(tmp_path, node, A, ranks=[0, 1])
        local_save_of(tmp_path, node, B, ranks=[0, 1])
    assert prune(tmp_path, A, Tier.LOCAL, "n0") == []
    assert (names(tmp_path / "n0"), names(tmp_path / "n1")) == (
        ["iter_0000100.6-0"],
        ["iter_0000100.5-1", "iter_0000100.6-0"],
    )
    assert prune(tmp_path, A, Tier.LOCAL, "n7") == []


def test_sweeping(tmp_path: Path) -> None:
    commit(tmp_path, written_save(tmp_path, SaveId(80, 5, 1)), created=1.0)
    for save in (A, B):
        written_save(tmp_path, save)
    deep = tmp_path / ".trash-0000000a-iter_0000001" / "a" / "b"
    deep.mkdir(parents=True)
    (deep / "file").touch()
    os.symlink(tmp_path / "iter_0000080", deep / "link")
    (tmp_path / f".new-0000000c-{TRACKER}").touch()
    (tmp_path / "notes").mkdir()
    assert sweep(tmp_path) == []
    saving = ["saving_0000100.5-1", "saving_0000100.6-0"]
    kept = ["iter_0000080", TRACKER, "notes", *saving]
    assert names(tmp_path) == kept
    assert len(names(tmp_path / "iter_0000080")) == 9, "a link in what is deleted is not followed"
    assert sweep(tmp_path / "nowhere") == []


@pytest.fixture
def busy(tmp_path: Path) -> Iterator[Path]:
    """A local checkpoint whose subdirectory `x` cannot be deleted, because it is a mount point."""
    if os.geteuid() != 0:
        pytest.skip("mounting needs root")
    folder = local_save_of(tmp_path, "n0", A, ranks=[0, 1])
    (folder / "x").mkdir()
    command = ["mount", "-t", "tmpfs", "-o", "size=64k", "tmpfs", folder / "x"]
    if subprocess.run(command, check=False, timeout=300).returncode != 0:
        pytest.skip("this machine does not allow to mount a file system")
    yield folder
    for mounted in tmp_path.rglob("x"):
        if mounted.is_mount():
            subprocess.run(["umount", mounted], check=True, timeout=300)


def test_a_failed_deletion_is_reported_and_swept_later(tmp_path: Path, busy: Path) -> None:
    reported = prune(tmp_path, A, Tier.LOCAL, "n0")
    assert any("/x cannot be deleted" in each and "busy" in each for each in reported)
    assert not busy.exists(), "its name is gone: nobody takes it for a save"
    (left,) = names(tmp_path / "n0")
    assert left.startswith(".trash-")
    assert sweep(tmp_path / "n0") != []
    subprocess.run(["umount", tmp_path / "n0" / left / "x"], check=True, timeout=300)
    assert sweep(tmp_path / "n0") == []
    assert names(tmp_path / "n0") == []


def test_a_checkpoint_that_is_a_mount_point(busy: Path) -> None:
    (reported,) = delete_tree(busy / "x")
    assert "busy" in reported
    assert (busy / "x").is_mount()


def test_concurrent_deletions(tmp_path: Path) -> None:
    for number in range(300):
        (tmp_path / ".trash-0000000a-iter_0000001" / str(number)).mkdir(parents=True)
    code = "import sys, pathlib as l, perdure.checkpoint_io.directory.prune as p\n"
    code += "sys.exit(len(p.sweep(l.Path(sys.argv[1]))))"
    both = [subprocess.Popen([sys.executable, "-c", code, tmp_path]) for _ in range(2)]
    assert [each.wait(120) for each in both] == [0, 0]
    assert names(tmp_path) == []


@pytest.mark.parametrize("tier", [Tier.DURABLE, Tier.LOCAL])
def test_a_second_try_deletes_what_the_first_has_only_renamed(tmp_path: Path, tier: Tier) -> None:
    """For example, the disk was briefly read-only. The order is done only when the space is free."""
    save, local = SaveId(10, 1, 0), tier is Tier.LOCAL
    folder = tmp_path / "n0" if local else tmp_path
    (folder / f".trash-0000000a-{local_name(save) if local else committed_name(10)}" / "shard").mkdir(parents=True)
    (folder / f".trash-0000000b-{committed_name(20)}").mkdir()
    assert prune(tmp_path, save, tier, "n0") == []
    assert os.listdir(folder) == [f".trash-0000000b-{committed_name(20)}"]
