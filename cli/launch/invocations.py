"""Finds a known program in a command, behind Python, a wrapper such as `env` or `uv run`, or `bash -c`."""

import os
import re
import shlex
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from ...protocol.frameworks import PYTHON, split_python_command

WRAPPERS = ("env", "numactl", "taskset", "nice", "nohup", "time", "stdbuf", "uv")
"""Programs that run the rest of their command line."""
ACTIVATORS = ("conda", "mamba", "micromamba", "poetry", "pixi", "pdm", "pipenv")
"""Wrappers that only set the variables of an environment."""
NAMING_OPTIONS = ("--with", "--python", "--extra", "--group", "--package", "--name", "--prefix", "-w", "-p", "-n", "-e")
"""The options of `uv run` and the activators whose value may look like a program."""

Programs = Mapping[str, Sequence[str]]
"""Maps the name of each program to the ways in which its command begins."""


class Invocation(NamedTuple):
    """The parts of a command that runs a known program.

    wrapper: The words before Python or the console script, such as `env A=1`.
    interpreter: Python and its options, if the command names them.
    program: The console script, or `-m` and the module, and all words after that.
    arguments: The words after the program's name and subcommand.
    shell: For `bash -c LINE`, that command with `"$@"` in LINE, in place of the interpreter. The shell has not
        expanded the words of the other fields.
    """

    name: str
    wrapper: list[str]
    interpreter: list[str]
    program: list[str]
    arguments: list[str]
    shell: list[str] | None = None


def shell_line(command: Sequence[str]) -> str | None:
    """Return the LINE of `bash -c LINE`."""
    if len(command) == 3 and re.fullmatch(r"(.*/)?(ba|da|k|z)?sh -l?c", " ".join(command[:2])):
        return command[2]
    return None


def find_invocation(command: Sequence[str], programs: Programs, wrappers: Collection[str]) -> Invocation | None:
    """Split `command` if it runs one of `programs`, directly or behind one of `wrappers`."""
    at = 0
    if command and os.path.basename(command[0]) in wrappers:
        at = _length_of_wrapper(command, programs)
    words = list(command[at:])
    interpreter: list[str] = []
    if words and PYTHON.fullmatch(words[0]):
        interpreter, words = split_python_command(words)
    named = list(words)
    if named[:1] == ["-m"]:
        del named[0]
    named[:1] = map(os.path.basename, named[:1])
    for name, aliases in programs.items():
        for start in (alias.split() for alias in aliases):
            if named[: len(start)] == start:
                return Invocation(name, list(command[:at]), interpreter, words, named[len(start) :])
    return None


def _length_of_wrapper(command: Sequence[str], programs: Programs) -> int:
    starts = {alias.split()[0] for aliases in programs.values() for alias in aliases}
    for at, word in enumerate(command[1:], start=1):
        before = command[at - 1]
        if "=" in word or (before in NAMING_OPTIONS and "run" in command[:at]):
            continue
        if PYTHON.fullmatch(word) or os.path.basename(word) in starts:
            if before == "-m":  # `uv run -m MODULE`
                return at - 1
            return at
    return 0


def find_in_shell_line(command: Sequence[str], programs: Programs) -> Invocation | None:
    """Split `bash -c LINE` if LINE is a single command that runs one of `programs`."""
    line = command[2].replace("\\\n", "").strip()
    if re.search(r"[;&|<>\n]", line):
        return None
    typed: list[str] = re.findall(r"""(?:\\.|"(?:\\.|[^"\\])*"|'[^']*'|\S)+""", line)
    try:
        words = ["".join(shlex.split(word)) for word in typed]
    except ValueError:
        return None
    first = 0
    while first < len(words) and re.match(r"\w+=|exec$|env$", words[first]):
        first += 1
    found = find_invocation(words[first:], programs, (*WRAPPERS, *ACTIVATORS))
    if found is None or re.search(r"[$`~*?{\[]", " ".join([*found.wrapper, *found.interpreter])):
        return None
    program = [shlex.quote(found.program[0]), *typed[len(typed) - len(found.program) + 1 :]]
    rewritten = " ".join([*typed[: first + len(found.wrapper)], '"$@"', *program])
    return found._replace(shell=[*command[:2], rewritten, command[0]])
