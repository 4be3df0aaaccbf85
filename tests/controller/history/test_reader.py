"""A line of the history that exceeds the limit is reported instead of loaded."""

import msgspec
import pytest

from perdure.controller.history import reader
from perdure.controller.history.reader import HistoryReader
from perdure.controller.history.records import VERSION, HistoryError, HistoryHeader, LoggedLine, RankFailure
from perdure.controller.history.writer import HistoryWriter, segment_paths


@pytest.fixture
def segment(tmp_path, monkeypatch):
    monkeypatch.setattr(reader, "CHUNK_BYTES", 200)
    monkeypatch.setattr(reader, "LINE_LIMIT", 1000)
    writer = HistoryWriter(tmp_path, print)
    writer.append([HistoryHeader(100.0, VERSION, "llama", 1, 1, {})])
    writer.close(20)
    (path,) = segment_paths(tmp_path / "history")
    return path


def line(length):
    return msgspec.json.encode(LoggedLine(101.0, "agent", "x" * length)) + b"\n"


def test_a_long_line_is_reported_and_the_others_are_read(segment, tmp_path):
    following = HistoryReader(tmp_path)
    with segment.open("ab", buffering=0) as file:
        file.write(line(1) + line(900) + line(2000).rstrip())
        assert "limit of 1,000 bytes" in following.read()[0].damage
        file.write(b"\n" + line(2))
    (history,) = following.read()
    assert [len(logged.text) for logged in history.forming.lines] == [1, 900, 2]
    assert len(history.gaps) == 1


@pytest.mark.parametrize("name", ["verdict.json", "history/1.live.json"])
def test_an_oversized_status_is_reported(segment, tmp_path, name):
    with open(tmp_path / name, "wb") as file:
        file.truncate(600_000_000)
    assert f"{name} has 600,000,000 bytes" in HistoryReader(tmp_path).read()[0].damage


def test_a_long_header_is_refused(segment, tmp_path):
    segment.write_bytes(bytes(2000))
    with pytest.raises(HistoryError, match="limit of 1,000 bytes"):
        HistoryReader(tmp_path).read()


def test_the_limit_admits_a_round_in_which_100_000_ranks_fail():
    host = "h" * 64
    failure = RankFailure(99_999, 1e9, host, host, 4_000_000, host, 1, 1, "exception", "m" * 4000, place="p" * 300)
    assert 100_000 * len(msgspec.json.encode(failure)) < reader.LINE_LIMIT
