"""The guess whether a program replaces itself."""

import sys

import pytest

from perdure.integrations.attach.launchers import may_exec
from perdure.integrations.attach.program import Program

TOOLS = """
import os

def relaunch():
    os.execvpe("python", [], {})

def setup():
    relaunch()

def other():
    pass

if __name__ == "__main__":
    relaunch()
"""


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("import os\nif 'A' not in os.environ:\n    os.execv('python', [])", True),
        ("from os import execlp as start\nstart('sh')", True),
        ("def main():\n    from own_tools import setup\n    setup()\nmain()", True),
        ("import own_tools\nown_tools.other()", False),
        ("import os\nos.execv('python', [])\nimport transformers", True),
        ("import os\nfrom transformers import Trainer\nos.execv('upload', [])", False),
        ("'os.execv'  # os.execv", False),
        ("os.execv(", False),
    ],
)
def test_only_a_call_that_the_program_can_reach_counts(source, expected, tmp_path, monkeypatch):
    (tmp_path / "own_tools.py").write_text(TOOLS)
    (tmp_path / "train.py").write_text(source)
    for name in ("path", "argv", "orig_argv"):
        monkeypatch.setattr(sys, name, list(getattr(sys, name)))
    monkeypatch.chdir(tmp_path)
    sys.path.insert(0, str(tmp_path))
    assert may_exec(Program(["train.py"]), "huggingface") == expected
