"""Makes each rank run its Python program through a framework's adapter, for `--framework` or because of its source.

Megatron's adapter needs no option, because it does nothing until the script calls `pretrain()`. A command that is left
without an adapter here gets it at that call (`integrations/attach/calls.py`).
"""

import argparse
import os
import re
import shlex
import shutil
from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import dropwhile
from pathlib import Path
from typing import NamedTuple

from ...protocol.frameworks import FRAMEWORKS, LOOP, MEGATRON, PYTHON, RUNNER, split_python_command, with_runner
from .active_python import has_perdure
from .peer_options import ignoring, refusal
from .recognition import calls_loop, calls_resilient, framework_in, names_pretrain


def add_argument(parser: argparse.ArgumentParser) -> None:
    *others, last = sorted(FRAMEWORKS.keys() - {LOOP})
    text = f"Protect an unedited script that uses {', '.join(others)} or {last}. (default: megatron is detected)"
    parser.add_argument("--framework", choices=sorted(FRAMEWORKS), metavar="NAME", help=text)


class RankCommand(NamedTuple):
    """What each rank runs.

    is_framework_detected: `words` attach Megatron's adapter because of the script's source, and not of an option.
    notes: The lines to print.
    """

    words: list[str]
    is_unmodified: bool = False
    is_framework_detected: bool = False
    notes: Sequence[str] = ()


def apply(
    framework: str | None,
    command: list[str],
    environ: Mapping[str, str],
    *,
    is_unmodified: bool | None,
    obstacle: str | None = None,
) -> RankCommand:
    """Return a rank's command, with the adapter that the option or the script's source calls for.

    Args:
        is_unmodified: The value of `--plain`, if that is given.
        obstacle: Why this launch can run only unmodified scripts, if so.

    Raises:
        ConfigurationError: If the script does not exist, or the framework cannot be attached to `command`.
    """
    if framework and is_unmodified:
        raise refusal(f"--framework {framework} --plain", "--plain runs the script without an adapter", "leave out one")
    if command and command[0].endswith(".py"):
        _require_script(command[0], environ)
    if is_unmodified:
        return RankCommand(command, is_unmodified=True)
    if framework != LOOP and _is_resilient(command, environ):  # an imported module may have an unused decorator
        notes = [ignoring("--framework", "the script already uses perdure")] if framework else []
        return RankCommand(command, notes=notes)
    if not framework and _calls_loop(command, environ):
        framework = LOOP
    if framework and command and not with_interpreter(command, environ):
        _require_script(command[0], environ)
    if framework:
        return RankCommand(attached(framework, command, environ) if command else [])
    if trains_with_megatron(command, environ):
        return _with_megatron(command, environ, obstacle)
    if is_unmodified is None:
        return RankCommand(command, is_unmodified=True, notes=suggestion(command, environ))
    return RankCommand(command)


def _require_script(name: str, environ: Mapping[str, str]) -> None:
    if not os.path.exists(name) and not shutil.which(name, path=environ.get("PATH")):
        raise refusal(name, f"{name} does not exist", f"correct its path; the working directory is {os.getcwd()}")


def _split(command: Sequence[str], environ: Mapping[str, str]) -> tuple[list[str], list[str], list[str]]:
    """Return the wrapper, the interpreter with its options, and the Python program. All are empty without Python."""
    words = with_interpreter(command, environ)
    at = next((at for at, word in enumerate(words) if PYTHON.fullmatch(word)), len(words))
    return words[:at], *split_python_command(words[at:])


def trains_with_megatron(command: Sequence[str], environ: Mapping[str, str]) -> bool:
    """Return whether the program's sources name Megatron's `pretrain` or `finetune`."""
    _, _, program = _split(command, environ)
    return names_pretrain(program, Path.cwd(), environ)


def _with_megatron(command: list[str], environ: Mapping[str, str], obstacle: str | None) -> RankCommand:
    wrapper, interpreter, _ = _split(command, environ)
    if obstacle is None and not has_perdure(wrapper, interpreter, environ):
        obstacle = f"perdure is not installed for {interpreter[0]}"
    if obstacle is not None:
        note = f"the script runs unmodified, without the adapter for Megatron, because {obstacle}"
        return RankCommand(command, is_unmodified=True, notes=[note])
    return RankCommand(attached(MEGATRON, command, environ), is_framework_detected=True)


def check_batch_job(framework: str | None, command: list[str], environ: Mapping[str, str]) -> Sequence[str]:
    """Return the lines that `perdure slurm` prints. The program and its Python may exist only on the nodes.

    Raises:
        ConfigurationError: If `--framework` is given for a shell script.
    """
    if framework and command[0].endswith((".sh", "bash")):
        if _is_resilient(command, environ):
            return [ignoring("--framework", "the script already uses perdure")]
        attached(framework, command, environ)
    if framework or _is_resilient(command, environ) or _calls_loop(command, environ):
        return []
    if trains_with_megatron(command, environ):
        return []
    return suggestion(command, environ)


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
    wrapper, interpreter, program = _split(command, environ)
    if program[:1] in ([], ["-"]):
        fix = f"name the script itself, or start it in your shell script with `python -m {RUNNER} {framework} SCRIPT`"
        if "accelerate launch" in " ".join(command):
            fix = "move `perdure run ... --` into the shell's line, directly before `accelerate launch`"
        rule = "--framework needs a command that is a Python script, a module or a console script"
        raise refusal(shlex.join(command), rule, fix)
    return [*wrapper, *with_runner(framework, interpreter, program)]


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
