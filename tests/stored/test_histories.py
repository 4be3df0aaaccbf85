"""`perdure inspect --json` shows each stored run directory as the release that wrote it did."""

import json
import shutil
from pathlib import Path

import pytest

from perdure.cli.main import main

from .comparing import differences

SAMPLES = Path(__file__).parent / "finished"


def inspect(capsys, *arguments):
    code = main(["inspect", *map(str, arguments)])
    return code, *capsys.readouterr()


@pytest.mark.parametrize("release", ["dce0f70", "782fc1d", "b299275b", "history-1", "328f39a"])
def test_a_finished_job_has_the_history_that_its_release_printed(release, capsys):
    code, out, err = inspect(capsys, SAMPLES / release, "--json")
    assert (code, err) == (0, "")
    printed = [json.loads(line) for line in (SAMPLES / release / "inspect.jsonl").read_text().splitlines()]
    rounds = [json.loads(line) for line in out.splitlines()]
    for each, present in zip(printed, rounds, strict=True):
        (each.get("incident") or {}).pop("action", None)  # advice is not history
        if each.get("advice"):
            assert present["advice"]
            del each["advice"]
    assert list(differences(printed, rounds)) == []
    assert all("plan_ms" in each["phases"] and "life" in each["cause"] for each in rounds[:2])
    code, out, _ = inspect(capsys, SAMPLES / release, "--details")
    assert (code, out.count("\nROUND "), out.count("\n2 incidents\n")) == (0, 3, 1)


def test_a_finished_job_has_the_status_that_its_release_printed(capsys):
    assert main(["status", str(SAMPLES / "328f39a"), "--json"]) == 0
    printed = json.loads((SAMPLES / "328f39a" / "status.json").read_text())
    changed = differences(printed, json.loads(capsys.readouterr().out))
    varying = (".time", ".since_progress_s", ".age_s", ".action")
    assert [path for path, old, new in changed if not path.endswith(varying) and new != pytest.approx(old)] == []


@pytest.mark.parametrize("release", ["dce0f70", "782fc1d", "b299275b"])
def test_an_unfinished_job_shows_its_rounds(release, capsys):
    code, out, _ = inspect(capsys, SAMPLES.parent / "unfinished" / release, "--json")
    assert (code, [json.loads(line)["outcome"] for line in out.splitlines()]) == (0, ["fault", "fault", "open"])


def test_an_early_release_with_a_damaged_journal_still_shows_its_rounds(tmp_path, capsys):
    run = shutil.copytree(SAMPLES / "782fc1d", tmp_path / "run")
    content = bytearray((run / "journal").read_bytes())
    content[len(content) // 3] ^= 0xFF
    (run / "journal").write_bytes(content)
    code, out, err = inspect(capsys, run, "--json")
    assert (code, [json.loads(line)["outcome"] for line in out.splitlines()]) == (1, ["fault", "fault", "completed"])
    assert "is damaged at offset" in err


def test_a_newer_history_format_is_refused(tmp_path, capsys):
    first = shutil.copytree(SAMPLES / "history-1", tmp_path / "run") / "history" / "1.jsonl"
    first.write_text(first.read_text().replace('"version":1', '"version":2').replace('"job":', '"renamed":'))
    code, out, err = inspect(capsys, tmp_path / "run")
    assert (code, out) == (1, "")
    assert "has history format 2, and this perdure reads formats up to 1" in err
