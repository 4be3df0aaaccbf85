"""`perdure inspect` wraps its lines, and keeps commands, paths and tracebacks whole."""

import re

import pytest

from perdure.cli.main import main
from perdure.controller.views.wrapping import PIPE_WIDTH, wrap

from ...mentions import unwrapped
from ..synthetic_history import running

MESSAGE = "ValueError: " + "this is a long message, " * 6 + "and its end"
SOURCE = "    values = function(" + "argument,  " * 20 + ")"


@pytest.mark.parametrize(("columns", "width"), [("", PIPE_WIDTH), ("80", 80)])
@pytest.mark.parametrize("options", [(), ("--details",), ("--round=0",)])
def test_only_commands_and_tracebacks_exceed_the_width(tmp_path, monkeypatch, capsys, columns, width, options):
    monkeypatch.setenv("COLUMNS", columns)
    monkeypatch.setattr("sys.__stdout__", None)  # pytest may run in a terminal
    past = running(tmp_path / ("a long name " * 12))
    past.trained(0, range(1, 8))
    past.recover(message=MESSAGE, detail=f"Traceback (most recent call last):\n{SOURCE}\n")
    past.trained(1, range(8, 12))
    past.complete(1)
    assert main(["inspect", str(past.path), *options]) == 0
    out = capsys.readouterr().out
    whole = f"{' ' * 14}| {SOURCE}" if options else f"perdure inspect '{past.path}' --details"
    assert [line for line in out.splitlines() if len(line) > width] == [whole]
    assert (MESSAGE if options else MESSAGE[:100]) in unwrapped(out)
    assert re.search(r"after (step 7|7 steps)", unwrapped(out))


@pytest.mark.parametrize(
    ("before", "whole"),
    [
        ("drain the node, which failed 3 times:", "perdure drain n0 --run-dir '/runs/of ann/llama with  spaces'"),
        ("3 faults in the last 80 s; see", "perdure inspect '/runs/of ann/llama with spaces'"),
        ("to see where the ranks are, run", "`perdure stacks --run-dir /runs/llama`"),
        ("the checkpoint is damaged in", "/lustre/projects/llama-3-70b/checkpoints/iter-0000100"),
    ],
)
def test_a_command_or_a_path_stays_on_one_line(before, whole):
    assert wrap(f"{before} {whole}", 40) == [before, whole]
