"""The file that lists the changes after a rank's checkpoints."""

import shutil
from pathlib import Path

import pytest

from perdure.protocol.checkpoints import SaveId
from perdure.worker_runtime.own_loop import skipped_changes
from perdure.worker_runtime.own_loop.skipped_changes import Change, ChangesFile

CHANGE = Change("scheduler.last_epoch", "schedule", 1, 2, is_after_loop=True)


def test_format_1_is_read(tmp_path):
    file = ChangesFile(str(tmp_path), 0, 0)
    file.path.parent.mkdir()
    shutil.copy(Path(__file__).parents[2] / "stored" / "skipped-changes-1.json", file.path)
    assert file.read() == {SaveId(3, 7, 0): [CHANGE]}


def test_only_the_latest_checkpoints_are_listed(tmp_path, monkeypatch):
    monkeypatch.setattr(skipped_changes, "CHECKPOINTS_LISTED", 2)
    file = ChangesFile(str(tmp_path), 0, 0)
    for step in range(3):
        file.write(SaveId(step, 7, 0), [CHANGE])
    assert [each.step for each in file.read()] == [1, 2]


def test_an_old_checkpoint_stays_listed_while_it_exists(tmp_path, monkeypatch):
    monkeypatch.setattr(skipped_changes, "CHECKPOINTS_LISTED", 2)
    (tmp_path / "iter_0000001").mkdir()
    file = ChangesFile(str(tmp_path), 0, 0)
    for step in range(6):
        file.write(SaveId(step, 7, 0), [CHANGE])
    assert [each.step for each in file.read()] == [1, 4, 5]


def test_a_failed_write_is_known_to_later_rounds_and_is_retried(tmp_path):
    file = ChangesFile(str(tmp_path), 0, 0)
    obstacle = file.path.with_suffix(".new")
    obstacle.mkdir(parents=True)
    with pytest.raises(IsADirectoryError):
        file.write(SaveId(3, 7, 0), [CHANGE])
    assert ChangesFile(str(tmp_path), 0, 0).read() == {SaveId(3, 7, 0): [CHANGE]}
    obstacle.rmdir()
    file.flush()
    assert CHANGE.name in file.path.read_text()


def test_a_directory_that_cannot_be_written_is_no_evidence_of_an_exact_resume(tmp_path):
    (tmp_path / ".perdure-changes").touch()
    with pytest.raises(PermissionError, match="not a writable directory"):
        ChangesFile(str(tmp_path), 0, 0).read()
