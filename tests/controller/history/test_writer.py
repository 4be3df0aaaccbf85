"""The history's writer never blocks its caller, loses nothing that fits in memory, and admits what it has lost."""

import os
import shutil
import threading
import time

import pytest

from perdure.controller.history import writer as module
from perdure.controller.history.reader import HistoryReader
from perdure.controller.history.records import VERSION, HistoryHeader, LoggedLine
from perdure.controller.history.writer import HistoryWriter

HEADER = HistoryHeader(100.0, VERSION, "llama", 1, 1, {})


def until(condition):
    deadline = time.monotonic() + 20
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.005)


def lines(first, last, size=1):
    return [LoggedLine(100.0 + number, "agent", "x" * size, rank=number) for number in range(first, last)]


def read(folder):
    (history,) = HistoryReader(folder).read()
    return [line.rank for line in history.forming.lines], history.gaps


@pytest.fixture
def start(monkeypatch):
    monkeypatch.setattr(module, "CHECK_S", 0.01)
    writers = []

    def start(folder):
        warnings = []
        writers.append(HistoryWriter(folder, warnings.append))
        writers[-1].append([HEADER, *lines(0, 3)])
        assert writers[-1].wait(20)
        return writers[-1], warnings

    yield start
    for each in writers:
        each.close(20)


def test_a_full_disk_delays_records_and_loses_none(start, small_disk, fill):
    writer, warnings = start(small_disk)
    filler = fill(small_disk)
    writer.append(lines(3, 50, size=1000))
    until(lambda: warnings)
    assert not writer.wait(20)
    assert "No space left on device" in warnings[0]
    assert len(read(small_disk)[0]) < 50
    filler.unlink()
    until(lambda: len(warnings) == 2)
    assert read(small_disk) == (list(range(50)), [])


def test_a_frozen_disk_needs_bounded_memory_and_leaves_a_gap(start, tmp_path, monkeypatch):
    monkeypatch.setattr(module, "QUEUE_LIMIT", 2500)
    writer, _ = start(tmp_path)
    thaw, pwrite = threading.Event(), os.pwrite
    monkeypatch.setattr(os, "pwrite", lambda *arguments: thaw.wait(20) and pwrite(*arguments))
    for line in lines(3, 100, size=1000):
        writer.append([line])
    assert not writer.end_gap(200.0)
    thaw.set()
    until(lambda: writer.end_gap(200.0))
    writer.append(lines(100, 101))
    assert writer.wait(20)
    ranks, (gap,) = read(tmp_path)
    assert (ranks, gap.at, gap.until) == ([0, 1, 2, 3, 4, 5, 100], 106.0, 200.0)


def test_a_removed_history_is_written_again(start, tmp_path):
    writer, warnings = start(tmp_path)
    reader = HistoryReader(tmp_path)
    reader.read()
    # Rename it first, because the writer may restore the file before `rmtree` removes the directory.
    shutil.rmtree((tmp_path / "history").rename(tmp_path / "removed"))
    writer.append(lines(3, 5))
    until(lambda: warnings)
    assert writer.wait(20)
    assert read(tmp_path) == ([0, 1, 2, 3, 4], [])
    assert len(reader.read()[0].forming.lines) == 5


def test_a_history_whose_content_is_gone_has_a_gap(start, tmp_path):
    writer, warnings = start(tmp_path)
    os.truncate(tmp_path / "history" / "1.jsonl", 0)
    until(lambda: warnings)
    writer.append(lines(3, 5))
    assert writer.wait(20)
    ranks, (gap,) = read(tmp_path)
    assert (ranks, gap.why) == ([3, 4], "the file was removed")


def test_an_archived_history_is_not_copied_into_the_next_attempt(start, tmp_path):
    writer, _ = start(tmp_path)
    (tmp_path / "attempt-1").mkdir()
    (tmp_path / "history").rename(tmp_path / "attempt-1" / "history")
    writer.close(20)
    assert os.listdir(tmp_path) == ["attempt-1"]
