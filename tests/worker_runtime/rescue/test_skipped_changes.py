"""The file that lists the changes after a rank's checkpoints."""

from pathlib import Path

from perdure.protocol.checkpoints import SaveId
from perdure.worker_runtime.rescue import skipped_changes
from perdure.worker_runtime.rescue.skipped_changes import Change, ChangesFile

CHANGE = Change("scheduler.last_epoch", "schedule", 1, 2, is_after_loop=True)


def test_format_1_is_read():
    file = ChangesFile("", 0, 0)
    file.path = Path(__file__).parents[2] / "stored" / "skipped-changes-1.json"
    assert file.read() == {SaveId(3, 7, 0): [CHANGE]}


def test_only_the_latest_checkpoints_are_listed(tmp_path, monkeypatch):
    monkeypatch.setattr(skipped_changes, "CHECKPOINTS_LISTED", 2)
    file = ChangesFile(str(tmp_path), 0, 0)
    for step in range(3):
        file.write(SaveId(step, 7, 0), [CHANGE])
    assert [each.step for each in file.read()] == [1, 2]
