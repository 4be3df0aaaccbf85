"""Runs the recipes of docs/training.md, so that tests do what the page says.

Each block of bash runs as one script under `bash -e`. The programs in its PATH only pass their arguments to the test,
which gives them a warm start (`warm.py`) and returns their exit code. Nothing waits between two lines.

To add a block to the page, call `recipes.run(TITLE, TEXT)` in a test, with literal strings: the title of its section,
and a text that no other block there has. `test_training_recipes.py` names the blocks that lack such a call.
"""

import os
import re
import shlex
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

from .faults.harness import PERDURE
from .tree import ROOT
from .warm import DEADLINE_S, run_warm

PAGE = (ROOT / "docs" / "training.md").read_text()
SECTIONS = dict(re.findall(r"^## (.*?)\n(.*?)(?=^## |\Z)", PAGE, re.DOTALL | re.MULTILINE))
MEGATRON, LOOP = "# Megatron", "# perdure's loop"
"""The comments that mark the lines of a block as alternatives."""
PROGRAM = """#!/bin/bash
echo "$(printf '%q ' "${0##*/}" "$@")" >&0
read -r code
exit "$code"
"""


def blocks(title, language):
    return re.findall(rf"^```{language}\n(.*?)^```", SECTIONS[title], re.DOTALL | re.MULTILINE)


def find_block(title, having, language="bash"):
    """Return the section's only block that contains the text `having`."""
    found = [block for block in blocks(title, language) if having in block]
    assert len(found) == 1, f"{len(found)} blocks of {title!r} contain {having!r}"
    return found[0]


class Recipes:
    """The page's code for one kind of trainer, MEGATRON or LOOP.

    replacements: Each key is replaced with its value, in that order.
    """

    def __init__(self, trainer, replacements):
        assert [text for text in replacements if text not in PAGE] == []
        self._other_trainer = LOOP if trainer == MEGATRON else MEGATRON
        self._replacements = replacements

    def _replaced(self, code):
        for text, replacement in self._replacements.items():
            code = code.replace(text, str(replacement))
        return code

    def python(self, title, having=""):
        return self._replaced(find_block(title, having, "python"))

    def run(self, title, having, job=None, **handlers):
        """Run a block in the current directory, and return the output of its commands. job: the job that JOB names.

        A handler replaces a program or a command of perdure, such as `torchrun` or `run`. It gets the remaining words,
        and fails the test by itself.
        """
        lines = find_block(title, having).splitlines()
        script = self._replaced("\n".join(line for line in lines if not line.endswith(self._other_trainer)))
        if job is not None:
            job.wait_running()
            script = script.replace("JOB", shlex.quote(str(job.run_dir)))
        outputs = []
        ours, theirs = socket.socketpair()
        ours.settimeout(DEADLINE_S)
        with tempfile.TemporaryDirectory() as programs, ours, theirs, ours.makefile() as requests:
            for name in ("perdure", "python", "torchrun"):
                Path(programs, name).write_text(PROGRAM)
                Path(programs, name).chmod(0o755)
            env = os.environ | {"PATH": f"{programs}:{os.environ['PATH']}"}
            # With a socket as its input, bash may read ~/.bashrc, which can change PATH.
            with subprocess.Popen(["bash", "--norc", "-e", "-c", script], stdin=theirs, env=env) as bash:
                theirs.close()
                try:
                    for request in requests:
                        ours.sendall(b"%d\n" % _execute(shlex.split(request), handlers, outputs))
                finally:
                    ours.shutdown(socket.SHUT_RDWR)  # after an error, this fails the waiting line
        assert bash.returncode == 0, "\n".join([script, *outputs])
        return "".join(outputs)


def _execute(words, handlers, outputs):
    program, *arguments = words
    name, *rest = arguments if program == "perdure" else words
    if name in handlers:
        handlers[name](rest)
        return 0
    is_perdure = program == "perdure"
    done = run_warm([PERDURE if is_perdure else sys.executable, *arguments], torch=not is_perdure)
    outputs.append(done.stdout + done.stderr)
    return done.returncode
