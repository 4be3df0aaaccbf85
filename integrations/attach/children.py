"""Finds the command to use instead of a program that leaves its training to a child process.

No adapter reaches a child. It also cannot create a process group on MASTER_PORT, where its parent serves the round's
store, so it fails in every round. But a child that needs no such group does train, and may fail for a reason that a
restart cures. The job therefore ends only if the agent has seen torch's error about that port.
"""

import os
import re
import shlex
import subprocess
from contextlib import suppress

from ...protocol.patching.patches import Call, Patches
from ...worker_runtime.training.job_requests import refuse_command
from .torchrun_commands import parse_torchrun, rank_command

_MAY_TRAIN = re.compile(r"python|torchrun|accelerate|deepspeed|swift|llamafactory|axolotl|\btrl\b|\.(py|sh)\b")
"""Distinguishes a trainer's command from those of tools such as git."""


class Children:
    """Remembers the last command that a rank's program has started, and that may train."""

    def __init__(self) -> None:
        self._port: str | None = None
        self._command: str | None = None

    def watch(self, patches: Patches) -> None:
        self._port = os.environ.get("MASTER_PORT")
        patches.intercept(subprocess.Popen, "__init__", self._note_popen)
        patches.intercept(os, "system", lambda call: self._note(str(call.get(0, "command"))))

    def _note_popen(self, call: Call) -> None:
        command: list[object] | tuple[object, ...] | str = call.get(1, "args")
        if isinstance(command, list | tuple):
            command = shlex.join(map(str, command))
        self._note(str(command))

    def _note(self, command: str) -> None:
        if _MAY_TRAIN.search(command):
            self._command = command

    def refuse_port_conflict(self) -> None:
        """End the job if a child has failed to listen on the round's port."""
        command = self._command
        if command is None:
            return
        with suppress(ValueError, SystemExit):
            if options := parse_torchrun(shlex.split(command)):
                command = shlex.join(rank_command(options))
        reason = (
            "the script trains in a child process, which perdure cannot protect, and which cannot use the rank's "
            f"MASTER_PORT: give perdure the child's command instead, with any variables that it needs: {command}"
        )
        refuse_command(reason, if_printed=rf"(?i)\b{self._port}\b.*address already in use")
