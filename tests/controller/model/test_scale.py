"""A view of a long history does work in proportion to its faults, and keeps no list of ranks for each of them."""

import itertools
import sys

import pytest

from perdure.cli.main import main
from perdure.controller.history.reader import HistoryReader
from perdure.controller.model.build import build_model
from perdure.controller.views.json_lines import encode_round

from ...benchmarks.running import imported


@pytest.fixture
def made_up(monkeypatch):
    with imported("growth_histories", monkeypatch) as module:
        yield module


def lines_run(function, *arguments) -> int:
    lines = itertools.count()
    former = sys.gettrace()

    def count(*_):
        next(lines)
        return count

    sys.settrace(count)
    try:
        function(*arguments)
    finally:
        sys.settrace(former)
    return next(lines)


@pytest.mark.parametrize("setback", ["EXCEPTION", "REJECTED_RESULT", "SKIPPED_RESULT", "ROLLBACK", "SILENT_EXCEPTION"])
def test_the_model_takes_the_same_work_for_each_fault(made_up, tmp_path, setback):
    def lines_per_fault(faults):
        history = made_up.History(ranks=2, faults=faults, steps=1, setback=made_up.Setback[setback])
        attempts = HistoryReader(history.write(tmp_path / str(faults))).read()
        return lines_run(build_model, attempts, 0.0) / faults

    assert lines_per_fault(100) < 1.1 * lines_per_fault(10)


def test_a_round_is_encoded_without_a_search_for_it(made_up, tmp_path):
    class Unsearchable(list):
        def index(self, *_):
            raise AssertionError("a search for each round takes quadratic time")

    (attempt,) = HistoryReader(made_up.History().write(tmp_path)).read()
    lines = [encode_round(attempt, round) for round in attempt.rounds]
    attempt.rounds = Unsearchable(attempt.rounds)
    assert [encode_round(attempt, round) for round in attempt.rounds] == lines


def test_the_model_is_the_same_without_the_victims(made_up, tmp_path):
    made_up.History(attempts=2).write(tmp_path)
    model = build_model(HistoryReader(tmp_path, keeps_victims=False).read(), 0.0)
    assert model == build_model(HistoryReader(tmp_path).read(), 0.0)
    assert [incident.others for incident in model.incidents] == [0, 63] * 4


@pytest.mark.parametrize("command", ["status", "inspect", "report", "jobs"])
def test_a_summary_keeps_no_victims_in_memory(made_up, tmp_path, monkeypatch, command):
    kept = []
    read = HistoryReader.read

    def counting_read(reader):
        attempts = read(reader)
        kept.extend(len(round.failure.victims) for each in attempts for round in each.rounds if round.failure)
        return attempts

    monkeypatch.setattr(HistoryReader, "read", counting_read)
    monkeypatch.chdir(tmp_path)
    assert main([command, str(made_up.History(attempts=2).write(tmp_path / "run"))]) == 0
    assert kept == [0] * 8


def test_a_running_job_keeps_only_the_victims_of_its_last_fault(made_up, tmp_path):
    segment = made_up.History(faults=6).write(tmp_path) / "history" / "1.jsonl"
    *before_the_end, _ = segment.read_bytes().splitlines(keepends=True)
    segment.write_bytes(b"".join(before_the_end))
    (attempt,) = HistoryReader(tmp_path, keeps_victims=False).read()
    assert [len(round.failure.victims) for round in attempt.rounds[:-1]] == [0, 0, 0, 0, 0, 63]


@pytest.mark.parametrize("option", ["--details", "--all-frames", "--round=1", "--json"])
def test_the_details_name_the_victims_of_every_round(made_up, tmp_path, capsys, option):
    assert main(["inspect", str(made_up.History().write(tmp_path)), option]) == 0
    assert "connection closed by peer" in capsys.readouterr().out
