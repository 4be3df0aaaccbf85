"""Lets a requeue or a new node run the script as the job's first launch has decided.

A launcher reads the script to choose an adapter. But the job runs its kept code, while the script may have been deleted
since, or be in the middle of an edit.
"""

import argparse
import hashlib
import os
from collections.abc import Mapping
from pathlib import Path

from ...controller.journal.counts import continued_edition
from ...protocol.reports.kept_code import Launch
from . import torchrun_options
from .framework_option import RankCommand, attached


def describe_command(args: argparse.Namespace) -> str:
    """Describe the program and its arguments as the user has given them, before any launcher's options are applied."""
    # In another working directory, the same words name another program.
    words = [os.path.abspath(word) if word.endswith((".py", ".sh")) else word for word in args.program]
    module_root = os.getcwd() if args.module or "-m" in words else ""
    return repr((words, module_root, args.no_python, args.run_path, args.framework, args.plain))


def digest_of(command: str, save: str | None) -> str:
    """Identify a launch. With another `save`, the same command begins another training."""
    return hashlib.sha256(os.fsencode(repr((command, save)))).hexdigest()[:16]


def find(run_dir: Path, digest: str) -> Launch | None:
    """Return the earlier launch of this command, if this one continues its edition."""
    edition = continued_edition(run_dir)
    return None if edition is None else edition.launch_with(digest)


def repeat(launch: Launch, command: list[str], environ: Mapping[str, str]) -> RankCommand:
    """Return the command of a rank as in `launch`."""
    if command[0].endswith(".py") and not os.path.exists(command[0]):
        command = [*torchrun_options.python_of(environ), *command]
    if launch.framework:
        command = attached(launch.framework, command, environ)
    return RankCommand(command, launch.is_unmodified, launch.is_framework_detected)
