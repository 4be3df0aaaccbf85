"""`notify_command` runs once for each checkpoint, whichever exporters hear of it."""

import json
import os

import pytest

from perdure.controller.exporter import checkpoint_calls
from perdure.controller.exporter.checkpoint_calls import DIRECTORY_NAME, CallFiles, CheckpointCalls
from perdure.controller.exporter.task import ExportTask
from perdure.protocol.checkpoints import CommitNotice, SaveId

from ...mentions import Mentions

RECORD = 'echo "$NOTIFY_STEP" >>"$PERDURE_RUN_DIR/calls"'


def notice(step, path="/save/iter"):
    return CommitNotice(step, SaveId(step, 7, 0), path)


class Calls(CheckpointCalls):
    def __init__(self, run_dir, command=RECORD, steps=()):
        self.warnings = []
        super().__init__(command, ExportTask(str(run_dir), 1, 1, 0.0, is_first=True, settings={}, job="j"), self.note)
        for step in steps:
            self.add(notice(step))

    def finish(self):
        self.stop(has_successor=False)
        self.wait()

    def note(self, text, level):
        if level == "warning":
            self.warnings.append(text)


def called(run_dir):
    return [int(line) for line in (run_dir / "calls").read_text().split()]


@pytest.fixture
def blocking(tmp_path):
    """A command whose first call waits until the test has opened the file `fifo` for writing, and closed it."""
    os.mkfifo(tmp_path / "fifo")
    return f'{RECORD}; [ "$NOTIFY_STEP" != 1 ] || cat "$PERDURE_RUN_DIR/fifo"'


def test_a_burst_is_neither_coalesced_nor_reordered(tmp_path):
    Calls(tmp_path, steps=range(1, 31)).finish()
    assert called(tmp_path) == list(range(1, 31))


def test_the_path_stays_text(tmp_path):
    path = f"/a b/$(touch {tmp_path}/run)'\""
    calls = Calls(tmp_path, f'cat >{tmp_path}/json; printf %s "$NOTIFY_PATH" >{tmp_path}/path')
    calls.add(notice(4, path))
    calls.finish()
    content = json.loads((tmp_path / "json").read_text())
    assert (content["job"], content["step"], content["path"]) == ("j", 4, path)
    assert [event["event"] for event in content["events"]] == ["checkpoint"]
    assert (tmp_path / "path").read_text() == path
    assert not (tmp_path / "run").exists()


def test_two_exporters_share_the_calls(tmp_path):
    both = [Calls(tmp_path, steps=range(1, 21)) for _ in range(2)]
    for calls in both:
        calls.finish()
    assert sorted(called(tmp_path)) == list(range(1, 21))


def test_a_failed_call_is_logged_and_not_repeated(tmp_path):
    first = Calls(tmp_path, f"{RECORD}; exit 3", steps=[1])
    first.finish()
    Calls(tmp_path, steps=[1, 2]).finish()
    assert called(tmp_path) == [1, 2]
    assert first.warnings == [Mentions("step 1", "not repeated", "code 3")]


def test_the_next_attempt_makes_the_calls_for_which_no_time_was_left(tmp_path, blocking, monkeypatch):
    monkeypatch.setattr(checkpoint_calls, "LAST_CALLS_S", 0.0)
    first = Calls(tmp_path, blocking, steps=[1])
    with open(tmp_path / "fifo", "w"):
        first.add(notice(2))
        first.add(notice(3))
        first.stop(has_successor=False)
    first.wait()
    assert first.warnings == [Mentions("steps 2 to 3", "next controller")]
    monkeypatch.undo()
    Calls(tmp_path).finish()
    assert called(tmp_path) == [1, 2, 3]


def test_an_overflow_is_logged(tmp_path, blocking, monkeypatch):
    monkeypatch.setattr(checkpoint_calls, "NOTICES_LIMIT", 2)
    calls = Calls(tmp_path, blocking, steps=[1])
    with open(tmp_path / "fifo", "w"):
        for step in (2, 3, 4):
            calls.add(notice(step))
    calls.finish()
    assert called(tmp_path) == [1, 3, 4]
    assert calls.warnings == [Mentions("step 2 gets no call")]


def test_the_calls_need_no_run_directory(tmp_path):
    (tmp_path / DIRECTORY_NAME).touch()
    Calls(tmp_path, steps=[1, 2]).finish()
    assert called(tmp_path) == [1, 2]


def test_the_files_are_bounded(tmp_path, monkeypatch):
    monkeypatch.setattr(checkpoint_calls, "NOTICES_LIMIT", 2)
    monkeypatch.setattr(checkpoint_calls, "TAKEN_LIMIT", 6)
    files = CallFiles(tmp_path)
    for step in range(20):
        assert files.store(notice(step))
        assert files.take(notice(step))
    assert len(os.listdir(tmp_path / DIRECTORY_NAME)) <= 6
