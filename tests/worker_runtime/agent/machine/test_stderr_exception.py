"""Parsing the uncaught exception from the stderr of real interpreters."""

import subprocess
import sys
from pathlib import Path

import pytest

from perdure.worker_runtime.agent.machine.stderr_exception import LastException, exception_of

PROGRAMS = {
    "def f():\n    raise ValueError('boom')\nf()": ("ValueError", "ValueError: boom", 2),
    "import no_such": ("ModuleNotFoundError", "ModuleNotFoundError: No module named 'no_such'", 1),
    "import json\n\njson.loads('{')": ("JSONDecodeError", None, 3),
    "x = 1\ny = (": ("SyntaxError", "SyntaxError: '(' was never closed", 2),
    "import sys\nprint('loss: 1', file=sys.stderr)\nassert False": ("AssertionError", "AssertionError", 3),
    "try:\n    1 / 0\nexcept OSError:\n    pass": ("ZeroDivisionError", "ZeroDivisionError: division by zero", 2),
}


@pytest.mark.parametrize("source", PROGRAMS)
def test_an_uncaught_exception(source: str, tmp_path: Path) -> None:
    script = tmp_path / "train.py"
    script.write_text(source)
    ended = subprocess.run([sys.executable, "-I", str(script)], stderr=subprocess.PIPE, text=True, check=False)
    found = exception_of(ended.stderr)
    error, message, line = PROGRAMS[source]
    assert found is not None
    assert (found.error, found.place, found.peer_error) == (error, f"{script}:{line}", False)
    assert message in (None, found.message)


def test_a_missing_module() -> None:
    command = [sys.executable, "-S", "-m", "no_such"]
    ended = subprocess.run(command, stderr=subprocess.PIPE, text=True, check=False)
    found = exception_of(ended.stderr.strip())
    assert found is not None
    assert found.message == "ModuleNotFoundError: No module named no_such"


def test_an_error_that_follows_a_lost_peer_is_a_peer_error() -> None:
    text = """[rank1]: Traceback (most recent call last):
[rank1]:   File "/home/me/train.py", line 7, in step
[rank1]: RuntimeError: Connection reset by peer

[rank1]: During handling of the above exception, another exception occurred:

[rank1]: Traceback (most recent call last):
[rank1]:   File "/home/me/train.py", line 9, in step
[rank1]:   File "/venv/lib/python3.11/site-packages/torch/x.py", line 3, in wait
[rank1]: my.TrainingFailed: at step 3
some library says goodbye"""
    assert exception_of(text) == LastException(
        "TrainingFailed", "TrainingFailed: at step 3", "/home/me/train.py:9", peer_error=True
    )


def test_output_without_an_exception() -> None:
    assert exception_of("epoch 3\nloss: 0.5\nWarning: slow") is None
