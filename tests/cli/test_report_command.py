"""`perdure report`: which files it writes, and how it fails."""

import json
import shutil
from pathlib import Path

import pytest

from perdure.cli.main import main

from ..controller.synthetic_history import Past, running

STORED = Path(__file__).parents[1] / "stored" / "finished"


@pytest.fixture(autouse=True)
def in_an_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("PERDURE_RUN_DIR", "PERDURE_JOB", "SLURM_JOB_ID"):
        monkeypatch.delenv(name, raising=False)


@pytest.mark.parametrize("name", sorted(path.name for path in STORED.iterdir() if (path / "verdict.json").exists()))
def test_every_stored_job_has_a_report_and_a_trace(name, tmp_path, capsys):
    assert main(["report", "--trace", str(STORED / name), "-o", "ticket.html"]) == 0
    assert capsys.readouterr().out.split() == [str(tmp_path / "ticket.html"), str(tmp_path / "ticket.trace.json")]
    assert 'id="incident-2"' in Path("ticket.html").read_text()
    assert json.loads(Path("ticket.trace.json").read_text())["traceEvents"]


def test_the_newest_job_is_found_and_its_name_cannot_choose_the_directory(tmp_path):
    past = Past(tmp_path / "perdure-runs" / "7", job="../a b")
    past.opened()  # no agent has joined, and no time has passed
    (past.path / "endpoint.json").touch()
    assert main(["report", "--trace=t.json"]) == 0
    assert sorted(path.name for path in tmp_path.iterdir()) == ["perdure-.._a_b.html", "perdure-runs", "t.json"]


def test_failures_have_exit_code_1_and_one_line(tmp_path, capsys):
    running(tmp_path / "run")
    shutil.copytree(tmp_path / "run", tmp_path / "damaged")
    with open(tmp_path / "damaged" / "history" / "1.jsonl", "a") as file:
        file.write("garbage\n")
    for words, expected in (
        (["nowhere"], "does not exist"),
        (["run", "-o", "missing/report.html"], "cannot write missing/report.html"),
        (["run", "-o", "same", "--trace", "same"], "cannot both be"),
        (["damaged"], "the report is incomplete"),
    ):
        assert main(["report", *words]) == 1
        (line,) = capsys.readouterr().err.splitlines()
        assert expected in line
    assert "1 gap in the history" in Path("perdure-llama.html").read_text()
