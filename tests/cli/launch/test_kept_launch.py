"""Which launches count as the same command, so that the later one runs the kept code."""

import argparse

import pytest

from perdure.cli.launch import run_command
from perdure.cli.launch.kept_launch import describe_command


@pytest.mark.parametrize(
    ("words", "is_same"),
    [("train.py", False), ("bash job.sh", False), ("-m train", False), ("python -m train", False), ("/train.py", True)],
)
def test_the_working_directory_counts_if_it_decides_the_program(tmp_path, monkeypatch, words, is_same):
    parser = argparse.ArgumentParser()
    run_command.add_arguments(parser)
    descriptions = []
    for name in ("first", "second"):
        (tmp_path / name).mkdir()
        monkeypatch.chdir(tmp_path / name)
        descriptions.append(describe_command(parser.parse_args(words.split())))
    assert (descriptions[0] == descriptions[1]) is is_same
