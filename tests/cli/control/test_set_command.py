"""`perdure set` parses its values as `perdure run` does, and the file that passes them on stays readable."""

import math
import shutil
from pathlib import Path

import pytest

from perdure.cli.control import live_job
from perdure.cli.main import main
from perdure.protocol.config.rules import ConfigurationError
from perdure.protocol.run_files.changed_settings import NAME, ChangedSetting, encode_changed, read_changed

SAMPLE = Path(__file__).parents[2] / "stored" / "settings-1.json"
CHANGED = {
    "save": ChangedSetting("/new/$1 x", "/old"),
    "soft_timeout": ChangedSetting(math.inf, 60.0),
    "save_interval": ChangedSetting("auto", None),
    "rank_section_timeouts": ChangedSetting("step=off", "setup=1,step=2,checkpointing=3"),
}


@pytest.fixture
def sent(tmp_path, monkeypatch):
    requests = []

    async def ask(where, request):
        requests.append((where, request.values))
        return "done"

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(live_job, "ask", ask)
    (tmp_path / "run").mkdir()
    return requests


@pytest.mark.parametrize("job", [["run"], ["--run-dir", "run"]])
def test_values_are_parsed_and_the_job_may_be_named_anywhere(sent, tmp_path, job):
    words = ["soft-timeout=10m", "save=new", "most_recent_k=off", "rank_section_timeouts=step=1m"]
    assert main(["set", *words, *job]) == main(["set", *job, *words]) == 0
    values = {"soft_timeout": 600, "save": f"{tmp_path}/new", "most_recent_k": None, "rank_section_timeouts": "step=60"}
    assert [(where.absolute(), each) for where, each in sent] == [(tmp_path / "run", values)] * 2


@pytest.mark.parametrize(
    ("words", "error"),
    [
        ("granularity=rank", "a running job cannot change granularity"),
        ("soft_timeuot=1", "there is no setting soft_timeuot"),
        ("soft_timeout 10m", "soft_timeout has no value"),
        ("save_interval=often", "save_interval=often: save_interval must be"),
        ("exit_timeout=1 exit_timeout=2", "exit_timeout is given twice"),
        pytest.param("save=" + "x" * 100_000, "must not be longer than 4096 characters", id="long"),
        ("", "run is not of the form NAME=VALUE"),
    ],
)
def test_a_wrong_command_line_sends_nothing(sent, capsys, words, error):
    assert main(["set", *words.split(), "run"]) == 78
    printed = capsys.readouterr().err
    assert error in printed
    assert len(printed) < 1000
    assert not sent


@pytest.mark.parametrize("target", ["n[0-3", "n[3-1]", "n[1-99999999]", ""])
def test_a_malformed_host_list_is_a_wrong_command_line(sent, capsys, target):
    assert main(["drain", target, "--run-dir", "run"]) == 78
    assert "is not a usable host list" in capsys.readouterr().err
    assert not sent


def test_the_stored_settings_keep_opening(tmp_path):
    shutil.copy(SAMPLE, tmp_path / NAME)
    assert read_changed(tmp_path) == CHANGED
    (tmp_path / NAME).write_bytes(encode_changed(CHANGED))
    assert read_changed(tmp_path) == CHANGED


@pytest.mark.parametrize("text", ["{", '{"version": 2}', '{"settings": {"save": {"value": "x", "replaces": "off"}}}'])
def test_an_unreadable_file_is_refused_because_it_may_name_the_checkpoint_directory(tmp_path, text):
    (tmp_path / NAME).write_text(text)
    with pytest.raises(ConfigurationError, match=r"settings\.json.*repair the file"):
        read_changed(tmp_path)


def test_a_later_attempt_knows_that_a_section_was_set_to_its_default(tmp_path):
    changed = {"rank_section_timeouts": ChangedSetting("step=180", "setup=600,step=180,checkpointing=420")}
    (tmp_path / NAME).write_bytes(encode_changed(changed))
    assert read_changed(tmp_path) == changed
