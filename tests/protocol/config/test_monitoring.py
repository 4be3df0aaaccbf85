"""The settings for metrics and notifications, and that no error message repeats a webhook's URL."""

import argparse

import pytest

from perdure.cli.configuration import add_arguments, load
from perdure.cli.main import main
from perdure.protocol.config.rules import ConfigurationError

URL = "https://hooks.invalid/services/s3cret"


def read(folder, toml):
    add_arguments(parser := argparse.ArgumentParser())
    (folder / "perdure.toml").write_text(toml)
    return load(parser.parse_args([]), {"HOOK": URL}, folder).settings


def test_values_are_normalized(tmp_path):
    toml = 'metrics_port = 0\nmetrics_host = "[::0]"\nnotify_webhook = "hook"\nnotify_on = ["Failed", "stalled"]'
    found = read(tmp_path, toml)
    assert (found.metrics_host, found.notify_on, found.notify_webhook) == ("::", "failed,stalled", f"{tmp_path}/hook")


@pytest.mark.parametrize(
    ("toml", "expected"),
    [
        (f'notify_webhook = "{URL}"', "must not contain a URL"),
        ('notify_webhook = "$HOOK"', "must not contain a URL"),
        (f'notify_webhook = "env:{URL}"', "must name one variable"),
        (f"notify_webhook = {URL}", "perdure.toml"),
        (f'notify_command = "curl -d @- {URL}"', "must not contain a URL"),
        (f'notify_url = "{URL}"', "unknown setting"),
        ('notify_command = "true"\nnotify_on = "staled"', 'notify_on = "stalled"'),
        ('notify_command = "echo \\u001b[2J"', r"without control characters, but contains '\\x1b'"),
        ('notify_webhook = "hook"\nnotify_on = "all,checkpoint"', "checkpoint needs notify_command"),
        ('notify_on = "failed"', "needs notify_webhook or notify_command"),
        ('metrics_host = "0.0.0.0"', "needs metrics_port"),
        ("metrics_port = 70000", "at most 65535"),
    ],
)
def test_mistakes_are_refused_without_the_url(tmp_path, toml, expected):
    with pytest.raises(ConfigurationError, match=expected) as caught:
        read(tmp_path, toml)
    assert "s3cret" not in str(caught.value)


@pytest.mark.parametrize("command", ["echo \U0001f469\u200d\U0001f4bb", "echo 5\u00a0%"])
def test_a_command_may_contain_any_text(tmp_path, command):
    assert read(tmp_path, f'notify_command = "{command}"').notify_command == command


def test_a_batch_script_names_only_the_variable(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", "")  # no Slurm
    monkeypatch.setenv("HOOK", URL)
    assert main(["slurm", "--notify-webhook=env:HOOK", "--", "python", "train.py"]) == 0
    assert "export PERDURE_NOTIFY_WEBHOOK=env:HOOK\n" in (script := capsys.readouterr().out)
    monkeypatch.setenv("PERDURE_NOTIFY_WEBHOOK", URL)
    assert main(["slurm", "--", "python", "train.py"]) == 78
    assert "s3cret" not in script + "".join(capsys.readouterr())
