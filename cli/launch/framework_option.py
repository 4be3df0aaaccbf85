"""The option `--framework`, which makes each rank run its Python program through a framework's adapter."""

import argparse
import os
import re
import shlex
import shutil
from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import dropwhile
from pathlib import Path

from ...protocol.frameworks import FRAMEWORKS, LOOP, PYTHON, RUNNER, split_python_command, with_runner
from .peer_options import ignoring, refusal
from .recognition import calls_loop, calls_resilient, framework_in


def add_argument(parser: argparse.ArgumentParser) -> None:
    *others, last = sorted(FRAMEWORKS.keys() - {LOOP})
    text = f"Protect an unedited script that uses {', '.join(others)} or {last}."
    parser.add_argument("--framework", choices=sorted(FRAMEWORKS), metavar="NAME", help=text)


def apply(
    framework: str | None, command: list[str], environ: Mapping[str, str], *, is_unmodified: bool | None
) -> tuple[list[str], bool, list[str]]:
    """Return a rank's command, whether it is an unmodified script, and the lines to print.

    is_unmodified: the value of `--plain`, if that is given.

    Raises:
        ConfigurationError: If the framework cannot be attached to `command`.
    """
    if framework and is_unmodified:
        raise refusal(f"--framework {framework} --plain", "--plain runs the script without an adapter", "leave out one")
    if is_unmodified:
        return command, True, []
    if framework != LOOP and _is_resilient(command, environ):  # an imported module may have an unused decorator
        return command, False, [ignoring("--framework", "the script already uses perdure")] if framework else []
    if not framework and _calls_loop(command, environ):
        framework = LOOP
    if framework:
        return attached(framework, command, environ) if command else [], False, []
    if is_unmodified is None:
        return command, True, suggestion(command, environ)
    return command, False, []


def has_script_loop(command: Sequence[str], environ: Mapping[str, str]) -> bool:
    """Return whether the program uses `perdure.steps` or `perdure.epochs` without a decorator."""
    return _calls_loop(command, environ) and not _is_resilient(command, environ)


def _calls_loop(command: Sequence[str], environ: Mapping[str, str]) -> bool:
    return calls_loop(with_interpreter(command, environ), Path.cwd(), environ)


def _is_resilient(command: Sequence[str], environ: Mapping[str, str]) -> bool:
    return calls_resilient(with_interpreter(command, environ) or command, Path.cwd(), environ)


def suggestion(command: Sequence[str], environ: Mapping[str, str]) -> list[str]:
    """Return the line that recommends `--framework` for an unmodified script, if it uses a known framework."""
    words = with_interpreter(command, environ)
    if not words:
        return []
    name = framework_in(words, Path.cwd(), environ)
    return [recommendation(name)] if name else []


def recommendation(framework: str) -> str:
    gain = "checkpoints, an exact resume and hang detection"
    return f"add --framework {framework} to give this script {gain}, without editing it"


def attached(framework: str, command: Sequence[str], environ: Mapping[str, str]) -> list[str]:
    """Return `command` with the runner before its script. Raises ConfigurationError if it names no Python program."""
    words = with_interpreter(command, environ)
    at = next((at for at, word in enumerate(words) if PYTHON.fullmatch(word)), len(words))
    interpreter, program = split_python_command(words[at:])
    if program[:1] in ([], ["-"]):
        fix = f"name the script itself, or start it in your shell script with `python -m {RUNNER} {framework} SCRIPT`"
        if "accelerate launch" in " ".join(command):
            fix = "move `perdure run ... --` into the shell's line, directly before `accelerate launch`"
        rule = "--framework needs a command that is a Python script, a module or a console script"
        raise refusal(shlex.join(command), rule, fix)
    return [*words[:at], *with_runner(framework, interpreter, program)]


def with_interpreter(command: Sequence[str], environ: Mapping[str, str]) -> list[str]:
    """Return `command` with an explicit interpreter, or nothing if it runs no Python. Wrappers such as `env` stay."""
    for at, word in enumerate(command):
        if PYTHON.fullmatch(word):
            return list(command)
        if word.endswith(".sh") or re.fullmatch(r"(?:.*/)?(?:ba|da|k|z)?sh", word):
            break
        is_after_uv = "run" in command[:at] and "uv" in map(os.path.basename, command[:at])
        if is_after_uv and (word == "-m" or word.endswith(".py")):  # `uv run` adds the interpreter by itself
            return [*command[:at], "python", *command[at:]]
        path = shutil.which(word, path=environ.get("PATH"))
        if path and (interpreter := _interpreter_of(path)):
            return [*command[:at], *interpreter, path, *command[at + 1 :]]
    return []


def _interpreter_of(path: str) -> list[str]:
    """Return the Python command in the `#!` line of a file, or in the shell line that pip writes for a long path."""
    with suppress(OSError, ValueError), open(path, "rb") as file:
        first, second = (os.fsdecode(file.readline(4096)) for _ in range(2))
        words = shlex.split(second)[1:2] if second.startswith("'''exec'") else first[2:].split()
        if first.startswith("#!"):
            return list(dropwhile(lambda word: not PYTHON.fullmatch(word), words))
    return []
