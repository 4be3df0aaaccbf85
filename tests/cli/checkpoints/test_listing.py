"""`perdure checkpoints` shows standby and extra checkpoints, and verifies the standbys. Its other actions skip them."""

import tarfile

import pytest

from perdure.checkpoint_io.format.marks import EXTRA
from perdure.checkpoint_io.format.names import data_name
from perdure.cli.checkpoints import listing

from ...checkpoint_io.sample_checkpoints import flip_bit
from ...mentions import Mentions
from ...tree import ROOT
from ..checkpoint_directories import aged, call, objects, published


@pytest.fixture
def standby(tmp_path):
    """A standby checkpoint of step 7 in `tmp_path`."""
    with tarfile.open(ROOT / "tests" / "stored" / "megatron-standby-1.tar.xz") as archive:
        archive.extractall(tmp_path, filter="data")
    (directory,) = tmp_path.glob("standby_*")
    return aged(directory)


def test_a_standby_is_listed_before_the_first_checkpoint(tmp_path, standby, capsys):
    _, line = call(capsys, "--save", tmp_path)[1].splitlines()
    assert line == Mentions("yes, standby")
    assert line.split()[-1] == standby.name
    assert objects(capsys, "--save", tmp_path) == []


def test_a_standby_gets_no_line_of_json(tmp_path, standby, capsys):
    published(tmp_path, 5)
    (line,) = objects(capsys, "--save", tmp_path)
    assert line["step"] == 5
    assert [(each["step"], each["folders"]) for each in line["standbys"]] == [(7, [str(standby)])]


def test_only_the_list_of_all_steps_trusts_the_manifest_of_a_large_checkpoint(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(listing, "CHECKED_RANKS", 0)
    older = published(tmp_path, 5)
    (published(tmp_path, 6) / data_name(0, 0)).unlink()
    assert [line["complete"] for line in objects(capsys, "--save", tmp_path)] == [True, True]
    assert [line["complete"] for line in objects(capsys, "list", "--save", tmp_path, "--step", 6)] == [False]
    call(capsys, "prune", "--save", tmp_path, "--keep", 1, "--yes")
    assert older.exists()


def test_no_other_action_selects_a_standby(tmp_path, standby, capsys):
    regular = published(tmp_path, 5)
    assert call(capsys, "prune", "--save", tmp_path, "--keep", 1, "--yes")[0] == 0
    assert call(capsys, "prune", "--save", tmp_path, "--step", 7, "--yes")[0] == 1
    assert call(capsys, "copy", "--save", tmp_path, "--step", 7, tmp_path / "copy")[0] == 1
    assert call(capsys, "list", "--save", tmp_path, "--step", 7) == (1, "", Mentions("only a standby"))
    assert "exporting step 5" in call(capsys, "export", "--save", tmp_path, tmp_path / "model")[1]
    assert regular.exists()
    assert standby.exists()


def test_a_standby_is_verified_with_or_without_other_checkpoints(tmp_path, standby, capsys):
    assert [line["verified"] for line in objects(capsys, "verify", tmp_path)] == [True]
    published(tmp_path, 5)
    flip_bit(standby / data_name(0, 0), 8000)
    assert call(capsys, "verify", tmp_path) == (1, Mentions("NO"), Mentions(standby.name, "corrupt"))
    assert [call(capsys, "verify", tmp_path, "--step", step)[0] for step in (5, 7)] == [0, 1]


def test_a_damaged_standby_does_not_fail_the_listing(tmp_path, standby, capsys):
    (standby / data_name(0, 0)).unlink()
    assert call(capsys, "--save", tmp_path) == (0, Mentions("BAD", standby.name), "")


def test_an_extra_checkpoint_is_marked(tmp_path, capsys):
    published(tmp_path, 5)
    (published(tmp_path, 6) / EXTRA).write_text("rescue\n")
    assert [line["extra"] for line in objects(capsys, "--save", tmp_path)] == [False, True]
    assert call(capsys, "--save", tmp_path)[1].count("yes, extra") == 1
