"""Each place that deletes or replaces files meets a file of the user's, which must survive."""

import os

import pytest
from msgspec.structs import replace

from perdure.checkpoint_io.directory.commit import commit
from perdure.checkpoint_io.directory.prune import prune, sweep
from perdure.checkpoint_io.format.marks import mark_bad
from perdure.checkpoint_io.format.names import TRACKER, bad_name
from perdure.checkpoint_io.storage.commits.stores import checkpoint_store
from perdure.checkpoint_io.storage.interface import unguarded
from perdure.checkpoint_io.storage.location import storage
from perdure.cli.selftest.shared_directory import LeaderOrder, SharedDirectory
from perdure.controller.journal.run_directory import RunDirectory
from perdure.controller.log.rotation import HISTORY_NAME, Rotation
from perdure.protocol.checkpoints import Tier
from perdure.worker_runtime.training.boundary import files

from .checkpoint_io.sample_checkpoints import written_save
from .cli.checkpoint_directories import call, published, save_of


def put(directory, *names):
    paths = [directory / name for name in names]
    for path in paths:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("mine")
    return paths


def mine_in(directory):
    paths = (path for path in directory.rglob("*") if path.is_file() and path.read_bytes() == b"mine")
    return sorted(str(path.relative_to(directory)) for path in paths)


def test_retention_moves_the_users_files_out_of_a_checkpoint(tmp_path):
    published(tmp_path, 20)
    for _ in range(2):  # as after a rollback
        checkpoint = published(tmp_path, 10)
        put(checkpoint, "scores.json", "hf/config.json")
        for own in ("CERTIFIED", "changes-1.json", "initial-random-v1-0.zip", ".__1.shard.tmp"):
            (checkpoint / own).touch()
        assert prune(tmp_path, save_of(10), Tier.DURABLE, warn=pytest.fail) == []
    moved = ["files_from_iter_0000010", "files_from_iter_0000010.2"]
    assert sorted(os.listdir(tmp_path)) == [*moved, "iter_0000020", TRACKER]
    assert [sorted(os.listdir(tmp_path / name)) for name in moved] == [["hf", "scores.json"]] * 2


def test_a_checkpoint_in_megatrons_format_is_deleted_whole_as_by_megatron(tmp_path):
    put(published(tmp_path, 10), "common.pt", "tokenizer/vocab.json")
    published(tmp_path, 20)
    prune(tmp_path, save_of(10), Tier.DURABLE, warn=pytest.fail)
    assert sorted(os.listdir(tmp_path)) == ["iter_0000020", TRACKER]


def test_prune_keeps_the_users_files_in_and_beside_checkpoints(tmp_path, capsys):
    put(published(tmp_path, 10), "scores.json")
    put(published(tmp_path, 15).rename(tmp_path / bad_name(save_of(15))), "why.txt")
    published(tmp_path, 20)
    put(tmp_path, "iter_0000005/notes.txt", "iter_0000010.txt")
    for selection in (("--keep", 1), ("--step", 15)):
        assert call(capsys, "prune", "--save", tmp_path, *selection, "--yes")[0] == 0
    moved = ["files_from_iter_0000010/scores.json", "files_from_iter_0000015/why.txt"]
    assert mine_in(tmp_path) == [*moved, "iter_0000005/notes.txt", "iter_0000010.txt"]


def test_the_limit_on_quarantined_checkpoints_keeps_the_users_files(tmp_path):
    for step in (10, 20, 30):
        checkpoint = published(tmp_path, step)
        put(checkpoint, "why.txt")
        mark_bad(checkpoint, "damaged")
        order = written_save(tmp_path, save_of(step, round=2))
        commit(tmp_path, replace(order, quarantined=True), created=0.0)
    assert len(list(tmp_path.glob("bad_*"))) == 2
    assert len(mine_in(tmp_path)) == 3


def test_a_sweep_takes_only_perdures_temporary_files(tmp_path):
    names = [".new-config", ".trash-1000/files/draft", "iter_0000010.saving/notes"]
    put(tmp_path, *names, ".new-0123abcd-manifest.json", ".trash-0123abcd-iter_0000010/shard")
    checkpoint_store(tmp_path).delete_uncommitted(lambda save: True, unguarded)
    assert sweep(tmp_path) == []
    assert mine_in(tmp_path) == names


def test_a_local_tier_loses_only_the_named_checkpoint(tmp_path):
    put(tmp_path, "n0/iter_0000010/data", "n0/cache.bin")
    assert prune(tmp_path, save_of(10), Tier.LOCAL, "n0", warn=pytest.fail) + sweep(tmp_path / "n0") == []
    assert len(mine_in(tmp_path)) == 2


def test_a_copy_and_an_export_refuse_a_target_with_files(tmp_path, capsys):
    published(tmp_path / "save", 10)
    put(tmp_path / "to", "iter_0000010/notes.txt")
    for action in ("copy", "export"):
        assert call(capsys, action, "--save", tmp_path / "save", "--step", 10, tmp_path / "to")[0] == 1
    assert mine_in(tmp_path / "to") == ["iter_0000010/notes.txt"]


@pytest.mark.parametrize("exists", [True, False])
def test_an_export_keeps_a_file_that_appears_in_its_target(tmp_path, exists):
    def export():
        with storage(tmp_path / "to").new_directory() as write:
            write("config.json", 2, [b"{}"])
            put(tmp_path / "to", "config.json")

    if exists:
        (tmp_path / "to").mkdir()
    with pytest.raises(OSError, match=r"another process|not empty"):
        export()
    assert mine_in(tmp_path) == ["to/config.json"]


def test_a_frameworks_save_replaces_only_the_files_that_it_has_written(tmp_path):
    put(tmp_path / "final", "global_step4/notes.txt", "global_step4/shard", "README.md")
    (tmp_path / "final" / "data").symlink_to("unmounted")
    (shard,) = put(tmp_path / "hidden", "global_step4/shard")
    shard.write_text("new")
    files.commit(tmp_path / "hidden", tmp_path / "final")
    assert mine_in(tmp_path) == ["final/README.md", "final/global_step4/notes.txt"]
    assert (tmp_path / "final/global_step4/shard").read_text() == "new"
    assert sorted(os.listdir(tmp_path / "final")) == ["README.md", "data", "global_step4"]


def test_a_frameworks_single_file_does_not_replace_a_directory(tmp_path):
    put(tmp_path, "out/results.csv")
    (tmp_path / "hidden").touch()
    with pytest.raises(IsADirectoryError):
        files.commit(tmp_path / "hidden", tmp_path / "out")
    assert mine_in(tmp_path) == ["out/results.csv"]


def test_the_limit_on_old_logs_keeps_the_users_copies(tmp_path):
    (tmp_path / "attempt-1" / HISTORY_NAME).mkdir(parents=True)
    put(tmp_path / "attempt-1", "perdure.log", "perdure.log.1", "perdure.log.annotated")
    Rotation(file_bytes=1, backups=1).make_room(tmp_path / "perdure.log", 0)
    assert mine_in(tmp_path) == ["attempt-1/perdure.log.annotated"]


def test_a_self_test_keeps_the_files_that_its_directory_had(tmp_path):
    put(tmp_path, "selftest/job-list.txt")
    directory = SharedDirectory(tmp_path / "selftest")
    directory.publish(LeaderOrder())
    put(directory.path, "job-0/perdure.log", "job-0.node-1.log")
    directory.clean(keep_logs=False)
    assert os.listdir(directory.path) == ["job-list.txt"]


def test_a_new_attempt_leaves_the_users_files_in_the_run_directory(tmp_path):
    directory = RunDirectory.open(tmp_path / "run")
    put(directory.path, "notes.txt", "attempt-notes/1.txt")
    directory.write_exit_status(75, "requeue")
    assert directory.rotate_finished() == 2
    assert mine_in(directory.path) == ["attempt-notes/1.txt", "notes.txt"]
