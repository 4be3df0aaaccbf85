"""The log files have a bounded total size, follow the umask, and come back when they are removed."""

import json
import os
import time

from perdure.controller.journal.run_directory import RunDirectory
from perdure.controller.log import outputs
from perdure.controller.log.logbook import Logbook
from perdure.controller.log.rotation import Rotation
from perdure.protocol.log_events.processes import RankEvent

SMALL = Rotation(file_bytes=2000, backups=2)


def write(folder, count):
    book = Logbook(folder, "llama", "head", rotation=SMALL)
    for number in range(count):
        book.line(RankEvent(str(number)))
    book.close(20)


def until(condition):
    deadline = time.monotonic() + 20
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.005)


def test_the_newest_lines_are_kept_whole_and_in_order(tmp_path):
    write(tmp_path, 300)
    assert sorted(os.listdir(tmp_path)) == [f"perdure.{kind}{n}" for kind in ("jsonl", "log") for n in ("", ".1", ".2")]
    assert max(path.stat().st_size for path in tmp_path.iterdir()) <= SMALL.file_bytes
    lines = "".join((tmp_path / f"perdure.jsonl{suffix}").read_text() for suffix in (".2", ".1", "")).splitlines()
    assert [int(json.loads(line)["text"]) for line in lines] == list(range(300 - len(lines), 300))


def test_many_attempts_have_a_bounded_total_and_an_early_release_keeps_its_log(tmp_path):
    directory = RunDirectory(tmp_path / "run")
    for attempt in range(8):
        write(directory.path, 100)
        if attempt:
            (directory.path / "history").mkdir()
        directory.write_exit_status(75, "requeue")
        directory.rotate_finished()
    assert not list(directory.path.glob("perdure.*")), "rotated logs are archived too"
    write(directory.path, 100)
    kept = {path.parent.name for path in directory.path.glob("attempt-*/perdure.jsonl*")}
    assert {"attempt-1", "attempt-8"} <= kept <= {"attempt-1", "attempt-7", "attempt-8"}


def test_log_files_follow_the_umask(tmp_path):
    before = os.umask(0o027)
    try:
        write(tmp_path, 1)
    finally:
        os.umask(before)
    assert {path.stat().st_mode & 0o777 for path in tmp_path.iterdir()} == {0o640}


def test_a_removed_log_is_created_again_even_while_the_job_is_quiet(tmp_path, monkeypatch):
    monkeypatch.setattr(outputs, "CHECK_S", 0.01)
    book, log = Logbook(tmp_path, "llama", "head"), tmp_path / "perdure.jsonl"
    book.line(RankEvent("before"))
    until(lambda: log.exists() and log.stat().st_size)
    log.unlink()
    until(log.exists)
    book.line(RankEvent("after"))
    book.close(20)
    assert [json.loads(line)["event"] for line in log.read_text().splitlines()] == ["log_gap", "rank"]
