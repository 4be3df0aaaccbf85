"""Reads a command line of torchrun that a program has built, with torchrun's own parser."""

import argparse
import os
import sys
from collections.abc import Sequence
from importlib import import_module

from ...protocol.frameworks import split_python_command

TORCHRUN = "torch.distributed.run"


def parse_torchrun(command: Sequence[str]) -> argparse.Namespace | None:
    """Return torchrun's options, or None if `command` runs another program. Raises SystemExit if they are invalid."""
    _, program = split_python_command(command)
    if os.path.basename(command[0]) == "torchrun":
        arguments = command[1:]
    elif program[:2] == ["-m", TORCHRUN]:
        arguments = program[2:]
    else:
        return None
    return import_module(TORCHRUN).get_args_parser().parse_args(arguments)


def rank_command(options: argparse.Namespace) -> list[str]:
    """Return the command that torchrun gives each rank."""
    program: list[str] = [options.training_script, *options.training_script_args]
    if options.no_python:
        return program
    if options.module:
        program.insert(0, "-m")
    return [os.environ.get("PYTHON_EXEC", sys.executable), "-u", *program]
