"""The ranges of `perdure rollback --skip`."""

import argparse
from unittest.mock import Mock

import pytest

from perdure.cli.control import live_job, rollback_command
from perdure.protocol.skips import SkipRange


def parse(*words):
    parser = argparse.ArgumentParser()
    rollback_command.add_arguments(parser)
    return parser.parse_args(words)


def test_the_ranges_are_sorted_and_merged(monkeypatch):
    monkeypatch.setattr(live_job, "request", Mock())
    rollback_command.main(parse("10", "JOB", "--skip", "40", "--skip", "15-30", "--skip", "11-20"))
    assert live_job.request.call_args.kwargs == {"step": 10, "skip_ranges": (SkipRange(11, 30), SkipRange(40, 40))}


@pytest.mark.parametrize(
    ("text", "reason"),
    [("20-11", "ends before it begins"), ("11-", "not a range"), ("11,12", "not a range"), ("9" * 19, "not a range")],
)
def test_anything_else_is_a_usage_error(text, reason, capsys):
    with pytest.raises(SystemExit):
        parse("10", "--skip", text)
    assert reason in capsys.readouterr().err
