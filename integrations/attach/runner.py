"""Runs an unedited program with a framework's adapter. Importing this module imports no framework, and not torch."""

import os
import sys
import zlib
from contextlib import suppress
from importlib import import_module
from typing import NoReturn

from ...protocol.frameworks import FRAMEWORKS
from .early_imports import EarlyImports
from .execs import ExecCarrier, Handover, is_rank, take_handover
from .launchers import may_exec, run_as_launcher
from .program import Program, read_source

USAGE = "(SCRIPT | -m MODULE | -c SOURCE) [ARGUMENT ...]"


def refuse(text: str) -> NoReturn:
    """Exit as the interpreter does for a wrong command line."""
    print(text, file=sys.stderr)
    raise SystemExit(2)


def _exists(script: str) -> bool:
    """Whether the script exists, or the job has kept it."""
    with suppress(OSError):
        read_source(os.path.abspath(script))
        return True
    return os.path.exists(script)


def run(framework: str, arguments: list[str], command: str) -> None:
    """Run the program that `arguments` name. command: the words between `python -m` and them, for error messages."""
    has_option = arguments[:1] in (["-m"], ["-c"])
    if len(arguments) <= has_option or arguments[has_option].startswith("-"):
        refuse(f"usage: python -m {command} {USAGE}")
    if not has_option and not _exists(arguments[0]):
        refuse(f"python -m {command}: {arguments[0]} does not exist")
    program = Program(arguments)
    previous = take_handover()
    carrier = ExecCarrier(Handover(framework, os.getpid(), zlib.crc32(program.source())))
    carrier.install()
    spec = FRAMEWORKS[framework]
    if spec.has_resilient_function:  # such as Megatron's `pretrain`, so the script runs once
        import_module(f"..{framework}", __package__).enable()
        program.run()
        return
    has_replaced_itself = previous == carrier.handover
    if not has_replaced_itself and may_exec(program, framework) and is_rank():
        run_as_launcher(program, arguments, carrier)
        return
    EarlyImports(program).run(spec.modules)
    from .rounds import run_as_round  # imports torch

    run_as_round(framework, program, carrier)
