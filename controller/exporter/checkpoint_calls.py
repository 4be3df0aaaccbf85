"""Runs `notify_command` once for each committed checkpoint, in order, and without a rate limit.

Rules:
1. The core lists its latest commits, and each new exporter receives all of them. So a failover loses none.
2. An exporter *takes* a call by creating a file in the run directory, which only one process can do. So none is
   repeated, also if it fails.
3. A call that waits has a file too. If the job ends first, the next attempt makes the call.
4. If the run directory cannot be written, the calls are made all the same.
"""

import os
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from math import inf
from pathlib import Path

import msgspec

from ...protocol.checkpoints import NOTICES_LIMIT, CommitNotice
from ...protocol.config.monitoring import COMMAND_TIMEOUT_S, LAST_CALLS_S
from ...protocol.host.background import start_thread
from ...protocol.host.files import remove_file, write_atomic
from ...protocol.host.limited_reads import read_limited
from .notifications import checkpoint_message
from .senders import NotifyCommand
from .task import ExportTask, NotDelivered

DIRECTORY_NAME = "checkpoint-calls"
WAITING, TAKEN = ".json", ".taken"
TAKEN_LIMIT = 3 * NOTICES_LIMIT
"""Beyond this many files of taken calls, the oldest third is removed. No controller lists those any more."""


class CallFiles:
    """The files of the waiting and the taken calls. No method raises OSError."""

    def __init__(self, run_dir: Path) -> None:
        self._directory = run_dir / DIRECTORY_NAME

    def waiting(self) -> list[CommitNotice]:
        """Return the calls that earlier exporters have left, oldest first."""
        notices: list[CommitNotice] = []
        with suppress(OSError):
            for path in self._directory.glob(f"*{WAITING}"):
                with suppress(OSError, msgspec.DecodeError):
                    notices.append(msgspec.json.decode(read_limited(path), type=CommitNotice))
        return sorted(notices, key=lambda notice: (notice.save.attempt_id, notice.number))

    def store(self, notice: CommitNotice) -> bool:
        """Note that a call waits. Return False if it is taken already."""
        with suppress(OSError):
            if self._path(notice, TAKEN).exists():
                remove_file(self._path(notice, WAITING))
                return False
            self._directory.mkdir(exist_ok=True)
            write_atomic(self._path(notice, WAITING), msgspec.json.encode(notice))
        return True

    def take(self, notice: CommitNotice) -> bool:
        """Return whether this process must make the call."""
        is_first = True
        try:
            self._path(notice, TAKEN).touch(exist_ok=False)
        except OSError as error:
            is_first = not isinstance(error, FileExistsError)
        remove_file(self._path(notice, WAITING))
        with suppress(OSError):
            self._remove_old()
        return is_first

    def _remove_old(self) -> None:
        taken = list(self._directory.glob(f"*{TAKEN}"))
        if len(taken) > TAKEN_LIMIT:
            for path in sorted(taken, key=os.path.getmtime)[:NOTICES_LIMIT]:
                remove_file(path)

    def _path(self, notice: CommitNotice, suffix: str) -> Path:
        save = notice.save
        return self._directory / f"{save.step}-{save.attempt_id:x}-{save.round}{suffix}"


class CheckpointCalls:
    """The queue of calls, and the thread that makes them. Only that thread uses the file system."""

    def __init__(self, command: str, task: ExportTask, log: Callable[[str, str], None]) -> None:
        """`log` takes a text and a level."""
        self._command = NotifyCommand(command, task.run_dir)
        self._task = task
        self._files = CallFiles(Path(task.run_dir))
        self._log = log
        self._changed = threading.Condition()
        self._received: list[CommitNotice] = []
        self._last_call_at = inf
        """The monotonic time after which no call begins."""
        self._has_successor = False
        self._thread = start_thread("checkpoint calls", self._run)

    def add(self, notice: CommitNotice) -> None:
        with self._changed:
            self._received.append(notice)
            if len(self._received) > NOTICES_LIMIT:
                self._log_overflow(self._received.pop(0))
            self._changed.notify()

    def stop(self, *, has_successor: bool) -> None:
        """Begin the waiting calls for LAST_CALLS_S more seconds, or leave them to a newer exporter."""
        begin_s = 0.0 if has_successor else LAST_CALLS_S
        with self._changed:
            self._has_successor = has_successor
            self._last_call_at = time.monotonic() + begin_s
            self._changed.notify()

    def wait(self) -> None:
        """After `stop`, wait for the last call."""
        self._thread.join(self._last_call_at + COMMAND_TIMEOUT_S + 1.0 - time.monotonic())
        self._command.kill()

    def _run(self) -> None:
        waiting = {notice.save: notice for notice in self._files.waiting()}
        while True:
            with self._changed:
                self._changed.wait_for(lambda: waiting or self._received or self._last_call_at < inf)
                received, self._received = self._received, []
                is_finishing = self._last_call_at < inf
            for notice in received:
                if notice.save not in waiting and self._files.store(notice):
                    waiting[notice.save] = notice
            while len(waiting) > NOTICES_LIMIT:
                oldest = waiting.pop(next(iter(waiting)))
                if self._files.take(oldest):
                    self._log_overflow(oldest)
            if is_finishing and (not waiting or time.monotonic() >= self._last_call_at):
                break
            if waiting:
                self._call(waiting.pop(next(iter(waiting))))
        if waiting and not self._has_successor:
            steps = [save.step for save in waiting]
            text = f"no time is left for the checkpoints of the steps {steps[0]} to {steps[-1]}"
            self._log(f"notify_command: {text}; the next controller in this run directory makes those calls", "warning")

    def _call(self, notice: CommitNotice) -> None:
        if not self._files.take(notice):
            return
        step = notice.save.step
        variables = {"NOTIFY_STEP": str(step), "NOTIFY_PATH": notice.path}
        content = checkpoint_message(notice, self._task.job, self._task.attempt, time.time())
        try:
            self._command.run(content, variables)
        except NotDelivered as error:
            text = f"the call for the checkpoint of step {step} has failed, and is not repeated: {error}"
            self._log(f"notify_command: {text}", "warning")
        else:
            self._log(f"notify_command: delivered a notification of the checkpoint of step {step}", "debug")

    def _log_overflow(self, notice: CommitNotice) -> None:
        text = f"the checkpoint of step {notice.save.step} gets no call, because {NOTICES_LIMIT:,} later ones wait"
        self._log(f"notify_command: {text}; let the command submit its work instead of doing it", "warning")
